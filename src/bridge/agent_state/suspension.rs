//! The short periods in which an admitted agent gets no offers.

use std::time::{Duration, Instant};

use opamp::messages::{AgentToServer, ComponentHealth};
use opamp_operator_api::agent::AgentTransport;

/// How long another replica may need to report that its agent has answered a ping.
const PONG_REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long another replica may need to report that its agent has polled again.
const POLL_REPORT_TIMEOUT: Duration = Duration::from_secs(40);
/// Maximum time that offers wait for a supervisor to finish its start.
const START_PERIOD: Duration = Duration::from_secs(1);

/// Why an agent gets no offers for now.
#[derive(Clone, Copy, Default)]
pub enum OfferSuspension {
    #[default]
    None,
    /// Another replica may still report that it serves the agent with this instance UID.
    OtherReplica { until: Instant },
    /// The agent has not finished its start.
    Starting { until: Instant },
}

/// What a message shows about the start of a supervisor.
#[derive(Clone, Copy)]
pub enum SupervisorPhase {
    /// Its first message has an empty health.
    Starting,
    /// It reports the health of its collector.
    Started,
    Unknown,
}

impl OfferSuspension {
    /// Gives another replica the time to hear from its agent over this transport, and to report that (AMB-14).
    pub fn for_other_replica(transport: AgentTransport, now: Instant) -> Self {
        let timeout = match transport {
            AgentTransport::WebSocket => PONG_REPORT_TIMEOUT,
            AgentTransport::Http => POLL_REPORT_TIMEOUT,
        };
        Self::OtherReplica { until: now + timeout }
    }

    pub fn is_active(self) -> bool {
        self.deadline().is_some()
    }

    pub fn waits_for_other_replica(self) -> bool {
        matches!(self, Self::OtherReplica { .. })
    }

    pub fn deadline(self) -> Option<Instant> {
        match self {
            Self::None => None,
            Self::OtherReplica { until } | Self::Starting { until } => Some(until),
        }
    }

    pub fn end_if_due(&mut self, now: Instant) {
        if self.deadline().is_some_and(|until| until <= now) {
            *self = Self::None;
        }
    }

    /// Suspends the offers while a supervisor starts. It connects before it has set up its initial configuration. On a
    /// busy machine, it then loses an offer of the first milliseconds, but still reports it as applied.
    pub fn follow_supervisor(&mut self, phase: SupervisorPhase, now: Instant) {
        match phase {
            SupervisorPhase::Starting if !self.is_active() => *self = Self::Starting { until: now + START_PERIOD },
            // An agent that polls would otherwise wait for a whole interval.
            SupervisorPhase::Started if matches!(self, Self::Starting { .. }) => *self = Self::None,
            SupervisorPhase::Starting | SupervisorPhase::Started | SupervisorPhase::Unknown => {}
        }
    }
}

impl SupervisorPhase {
    pub fn of(message: &AgentToServer) -> Self {
        match &message.health {
            Some(health) if *health != ComponentHealth::default() => Self::Started,
            Some(_) if message.sequence_num == 0 => Self::Starting,
            Some(_) | None => Self::Unknown,
        }
    }
}

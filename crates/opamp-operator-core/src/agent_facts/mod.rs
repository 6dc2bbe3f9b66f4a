//! What rollouts, counters and the live page know about an agent.
//!
//! The replica that serves an agent owns its [`AgentFacts`], and sends each change to the leader. Only for an agent that
//! no replica knows, the leader reads them from the Agent object.

mod continuation;
mod from_status;
pub mod gist;
mod news;
mod table_entry;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

use std::{sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};
use opamp::{
    InstanceUid,
    capabilities::CapabilitySet,
    messages::AgentCapabilities as Capability,
    offers::{OfferHash, OfferKind, PerKind},
    reports::Attributes,
    shares::ShareKey,
    text::shorten,
};
use opamp_operator_api::{condition::ConditionStatus, reasons::AgentReason, rollout::HealthBaseline};
use serde::{Deserialize, Serialize};

pub use self::{
    news::{Coverage, News},
    table_entry::{TableEntry, TableLine, WITHOUT_OBJECT_PATH},
};
use crate::{agent_summary::Interner, data_flow::FlowFacts, rollout::progress::OfferProgress};

/// The state of one agent. Replicas of different versions exchange it as JSON, so a new field needs a default.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct AgentFacts {
    /// The agent's instance UID.
    #[serde(with = "wire::uid")]
    pub uid: InstanceUid,
    /// The namespace of its fleet, or of its object if it has no fleet.
    #[serde(with = "wire::text")]
    pub namespace: Arc<str>,
    /// The fleet that selects the agent now.
    #[serde(with = "wire::optional_text")]
    pub fleet: Option<Arc<str>>,
    /// The [key of the agent's client](opamp_operator_api::identity::Identity::client_key). The limits apply to all
    /// agents of a client together.
    #[serde(with = "wire::optional_text")]
    pub client_key: Option<Arc<str>>,
    /// The share of the memory that pays for the agent.
    #[serde(default, with = "wire::share")]
    pub share: ShareKey,
    /// When the operator first saw the agent, in whole seconds. `None` if that is not known; the agent is then not new.
    pub joined: Option<Timestamp>,
    /// Why the agent is unknown, if it is. The other fields are then the last news. Only the leader sets this.
    #[serde(skip)]
    pub doubt: Option<Doubt>,
    /// Whether the leader has dropped the attributes, so that it cannot tell what the agent is offered.
    #[serde(skip)]
    pub lacks_attributes: bool,
    /// Whether a report may have been refused for lack of memory, and the replica has not got its content since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_report_refused: bool,
    /// Which attributes have chosen the fleet and the step.
    #[serde(default, skip_serializing_if = "SelectedBy::is_reported")]
    pub selected_by: SelectedBy,
    /// Whether the agent waits for a user's approval.
    pub is_pending: bool,
    /// The agent's current or last session.
    pub session: Option<SessionFacts>,
    /// Whether the agent is connected.
    pub connected: Option<ConditionFacts>,
    /// Whether the agent reports that it is healthy.
    pub healthy: Option<ConditionFacts>,
    /// Why the agent is unhealthy, in at most 500 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_error: Option<Box<str>>,
    /// Whether the agent uses the configuration that its fleet offers.
    pub config_applied: Option<ConditionFacts>,
    /// The reason of the condition of each prerequisite that the fleet offers.
    #[serde(with = "wire::prerequisites")]
    pub prerequisites: PerKind<Option<AgentReason>>,
    /// What the agent has done with the offers of its revision.
    pub progress: OfferProgress,
    /// The revision that the fleet offers to the agent.
    pub revision: Option<RevisionFacts>,
    /// When the agent's process started. An agent that is down reports no start time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Timestamp>,
    /// The agent's attributes, from which the leader computes its offers.
    #[serde(with = "wire::attributes")]
    pub attributes: Attributes,
    /// The capabilities of the agent.
    #[serde(with = "wire::capabilities")]
    pub capabilities: CapabilitySet,
    /// The state of its connection settings. `None` if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Box<SettingsFacts>>,
    /// The last configuration that has failed, even if the agent has moved on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<Box<FailedConfig>>,
    /// The name of the agent's pod, if a token has proven it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Box<str>>,
    /// What its counters say. `None` if it reports none, or if the facts come from its object.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "wire::flow")]
    pub flow: Option<Arc<FlowFacts>>,
}

/// Why an agent is unknown.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Doubt {
    /// Its replica is silent, or has not listed it yet.
    NoNews,
    /// The operator lacks the memory to serve it, to hear it, or to tell what it is offered.
    NoMemory,
}

/// Which attributes have chosen the fleet and the step of an agent.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum SelectedBy {
    /// Those that it reports.
    #[default]
    ReportedAttributes,
    /// Those from before the update that it tries. The update may be the reason for its new ones.
    FormerAttributes,
}

impl SelectedBy {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_reported(&self) -> bool {
        *self == Self::ReportedAttributes
    }
}

/// The time in which an agent uses one connection, or polls.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SessionFacts {
    /// When the session began.
    pub since: Timestamp,
    /// When the same process began its session at the previous replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub continued_from: Option<Timestamp>,
    /// When the agent last said something that has changed its facts. During the first step of a rollout, each poll
    /// of an agent with the update counts, too.
    pub heard_at: Timestamp,
    /// The longest time between two polls. `None` for an agent on a WebSocket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub poll_interval: Option<Duration>,
}

impl SessionFacts {
    /// The interval of an agent that has polled too few times to tell. Three of them are the limit of its silence.
    pub const UNKNOWN_POLL_INTERVAL: Duration = Duration::from_secs(opamp::session::SILENCE_LIMIT.as_secs() / 3);

    /// Returns since when the agent has been connected to any replica.
    #[must_use]
    pub fn connected_since(&self) -> Timestamp {
        self.continued_from.unwrap_or(self.since)
    }
}

/// A condition without its message.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ConditionFacts {
    /// The status of the condition.
    pub status: ConditionStatus,
    /// The reason. `None` if it comes from a newer version, and this one does not know it.
    #[serde(with = "wire::reason")]
    pub reason: Option<AgentReason>,
    /// When the status last changed.
    pub since: Timestamp,
}

impl ConditionFacts {
    /// Returns the condition that has this reason now.
    #[must_use]
    pub fn next(previous: Option<Self>, reason: AgentReason, now: Timestamp) -> Self {
        let status = reason.verdict();
        let since = previous.filter(|previous| previous.status == status).map_or(now, |previous| previous.since);
        Self { status, reason: Some(reason), since }
    }

    /// Returns whether the status is `True`.
    #[must_use]
    pub fn is_true(&self) -> bool {
        self.status == ConditionStatus::True
    }

    /// Returns whether the status is `False`. A condition whose status is `Unknown` is neither true nor false.
    #[must_use]
    pub fn is_false(&self) -> bool {
        self.status == ConditionStatus::False
    }
}

/// The revision that a fleet offers to an agent.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RevisionFacts {
    /// The first 10 hex digits of the revision's hash.
    #[serde(with = "wire::text")]
    pub hash: Arc<str>,
    /// The `metadata.uid` of the fleet. Rollout epochs of different fleets cannot be compared.
    #[serde(with = "wire::text")]
    pub fleet_uid: Arc<str>,
    /// The fleet's rollout epoch when it assigned the revision.
    pub rollout_epoch: i64,
    /// The assignment, or the last restart that a user has requested, or the release of withheld settings.
    pub since: Timestamp,
    /// The latest of these times: `since`, a late delivery, the last restart, and the last change of a prerequisite.
    pub undisturbed_since: Timestamp,
    /// Whether the revision has reached the agent.
    #[serde(default, skip_serializing_if = "Delivery::is_not_needed")]
    pub delivery: Delivery,
    /// The short hash of the revision that the agent had before in this fleet. Only its replica needs it.
    #[serde(skip)]
    pub previous: Option<Arc<str>>,
    /// How the agent did with the last good revision.
    #[serde(default)]
    pub baseline: HealthBaseline,
    /// The last progress of the downloads of its packages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download: Option<Download>,
    /// The number of recent restarts with the revision.
    pub restarts: i32,
    /// When the last of them was noticed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted_at: Option<Timestamp>,
    /// Whether a user has requested the next restart.
    pub expects_restart: bool,
}

/// Whether a replica has sent an agent the revision that it has assigned to it.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum Delivery {
    /// No offer has been sent, for example because the agent has not polled.
    Awaited,
    /// An offer has been sent, and the agent has not answered.
    Sent,
    /// The agent has answered, or had the content before. It is also the state that an Agent object implies.
    #[default]
    NotNeeded,
}

impl Delivery {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_not_needed(&self) -> bool {
        *self == Self::NotNeeded
    }
}

/// How far an agent has downloaded the packages of a revision.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Download {
    /// The average of all packages, from 1 to 100.
    pub percent: u8,
    /// When the agent reached it.
    pub at: Timestamp,
}

/// The state of an agent's connection settings.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct SettingsFacts {
    /// The offered settings. If the agent does not report their status, the settings that it has probably applied.
    #[serde(with = "wire::offer_hash")]
    pub offered: Option<OfferHash>,
    /// Whether the operator withholds the settings, or a part of them.
    pub is_withheld: bool,
}

/// A configuration that has failed on an agent.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct FailedConfig {
    /// The shortened error.
    pub error: Box<str>,
    /// When the agent reported it.
    pub at: Timestamp,
}

impl AgentFacts {
    /// The message for [`AgentReason::NotRunning`].
    pub const NOT_RUNNING: &str = "the agent reports the configuration as applied, but runs another one";

    /// Returns whether the facts may be out of date, or may show a fault of the operator as one of the agent.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        self.doubt.is_some()
    }

    /// Returns whether the agent is connected, according to the last news.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connected.as_ref().is_some_and(ConditionFacts::is_true)
    }

    /// Returns whether the agent polls, or did so last.
    #[must_use]
    pub fn polls(&self) -> bool {
        self.session.is_some_and(|session| session.poll_interval.is_some())
    }

    /// Returns whether the agent accepts remote configuration.
    #[must_use]
    pub fn accepts_remote_config(&self) -> bool {
        self.capabilities.has(Capability::AcceptsRemoteConfig)
    }

    /// Returns whether the agent's revision has packages, but the agent accepts none.
    #[must_use]
    pub fn lacks_packages(&self) -> bool {
        self.prerequisites[OfferKind::Packages].is_some() && !self.capabilities.has(Capability::AcceptsPackages)
    }

    /// Returns whether the agent tells both how an offer of files has ended, and whether it is healthy.
    #[must_use]
    pub fn reports_results(&self) -> bool {
        self.capabilities.has(Capability::ReportsRemoteConfig) && self.capabilities.has(Capability::ReportsHealth)
    }

    /// Returns the reason of the condition `ConfigApplied`.
    #[must_use]
    pub fn config_reason(&self) -> Option<AgentReason> {
        self.config_applied?.reason
    }

    /// Returns whether the agent accepts the section `opamp` of connection settings.
    #[must_use]
    pub fn accepts_connection_settings(&self) -> bool {
        self.capabilities.has(Capability::AcceptsOpAmpConnectionSettings)
    }

    /// Returns whether the operator withholds the agent's connection settings, or a part of them.
    #[must_use]
    pub fn lacks_settings(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.is_withheld)
    }

    /// Returns the progress of an agent that also needs the settings that the operator withholds.
    #[must_use]
    pub fn progress_with_settings(&self) -> &OfferProgress {
        match &self.progress {
            OfferProgress::Applied | OfferProgress::Unanswered if self.lacks_settings() => &OfferProgress::Connecting,
            progress => progress,
        }
    }

    /// Returns whether the agent has announced its disconnect, instead of losing its connection.
    #[must_use]
    pub fn said_goodbye(&self) -> bool {
        self.connected.is_some_and(|connected| connected.reason == Some(AgentReason::AgentDisconnected))
    }

    /// Returns whether the agent has lost its connection within this period, and so will probably return.
    #[must_use]
    pub fn is_reconnecting(&self, period: SignedDuration, now: Timestamp) -> bool {
        let Some(connected) = &self.connected else { return false };
        if connected.is_true() || self.said_goodbye() {
            return false;
        }
        now.duration_since(connected.since) < period
    }

    /// Returns whether the agent reports that it is unhealthy. One that reports nothing is not.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        self.healthy.as_ref().is_some_and(ConditionFacts::is_false)
    }

    /// Returns whether the agent does not run its revision, because an offer has failed or cannot be made.
    #[must_use]
    pub fn refuses(&self) -> bool {
        matches!(self.progress, OfferProgress::Refused(_))
    }

    /// Returns whether the agent refuses its revision, or is unhealthy.
    #[must_use]
    pub fn has_problem(&self) -> bool {
        self.refuses() || self.is_unhealthy()
    }

    /// Replaces the texts that many agents have in common with shared copies.
    pub fn share_texts(&mut self, interner: &mut Interner) {
        let mut share = |text: &mut Arc<str>| *text = interner.intern(text);
        share(&mut self.namespace);
        self.fleet.iter_mut().chain(&mut self.client_key).for_each(&mut share);
        if let Some(revision) = &mut self.revision {
            share(&mut revision.hash);
            share(&mut revision.fleet_uid);
        }
    }

    /// Returns an upper bound of the memory of the facts without their attributes, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        /// The facts, their settings, and an entry in a table.
        const FIXED_BYTES: usize = size_of::<AgentFacts>() + 200;
        const BYTES_PER_TEXT: usize = 100;
        let refusal = if let OfferProgress::Refused(refusal) = &self.progress { Some(&refusal.message) } else { None };
        let failure = self.failed.as_ref().map(|failed| &failed.error);
        let texts = [refusal, failure, self.health_error.as_ref(), self.pod.as_ref()];
        let flow = self.flow.as_deref().map_or(0, FlowFacts::memory_bytes);
        FIXED_BYTES + flow + texts.into_iter().flatten().map(|text| BYTES_PER_TEXT + text.len()).sum::<usize>()
    }

    /// Returns whether the attributes are no larger than those of usual agents.
    #[must_use]
    pub fn has_usual_attributes(&self) -> bool {
        const USUAL_BYTES: usize = 3 << 10;
        self.attributes.memory_bytes() <= USUAL_BYTES
    }

    /// Keeps only a few words of each error, and few counters, to save memory.
    pub fn shrink(&mut self) {
        /// Enough to recognise an error, and little beside the fixed size of the facts.
        const SHORT_BYTES: usize = 80;
        let refusal =
            if let OfferProgress::Refused(refusal) = &mut self.progress { Some(&mut refusal.message) } else { None };
        let failure = self.failed.as_mut().map(|failed| &mut failed.error);
        for error in [refusal, failure, self.health_error.as_mut()].into_iter().flatten() {
            *error = shorten(error, SHORT_BYTES).into();
        }
        if let Some(flow) = &mut self.flow {
            Arc::make_mut(flow).shrink();
        }
    }
}

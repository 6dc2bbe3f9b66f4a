//! Explains the state of a rollout to users, and to the RemoteConfigs of the fleet.

use kube_core::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::{AgentFailure, AgentFleet, AgentFleetStatus},
    condition::{ConditionType, find},
    freeze::FREEZE_ANNOTATION,
    reasons::{FleetReason, ReadinessReason as _},
    rollout::{ROLLOUT_ANNOTATION, RolloutCommand, RolloutCounts, RolloutPhase, RolloutStatus, RolloutVerb},
};

use super::verdict::LOST_MESSAGE;
use crate::revisions::compile::CompilationResult;

/// Returns the message for the reason that the planner has chosen.
#[must_use]
pub fn message(reason: FleetReason, fleet: &AgentFleet, status: &AgentFleetStatus) -> String {
    let (rollout, update) = (status.rollout.clone().unwrap_or_default(), status.update_revision.as_deref());
    let revision = format!("revision {}", status.with_commit(update.unwrap_or_default()));
    let run = |verb| {
        let (command, namespace) = (RolloutCommand { verb, attempt: rollout.attempt }, fleet.namespace());
        let (namespace, name) = (namespace.unwrap_or_default(), fleet.name_any());
        format!("kubectl -n {namespace} annotate fleet {name} --overwrite {ROLLOUT_ANNOTATION}={command}")
    };
    let RolloutCounts { affected, given, succeeded, pending, failed, .. } = rollout.agents;
    let counts =
        format!("{given} of {affected} agents have it, {succeeded} succeeded, {pending} pending, {failed} failed");
    let progress = format!("{revision}, step {}: {counts}", rollout.step.replace('/', " of "));
    match (rollout.phase, reason) {
        (_, FleetReason::Paused) => "a change is waiting; to roll it out, set spec.rollout.paused to false".into(),
        (_, FleetReason::Frozen) => {
            format!("a change is waiting; to roll it out now, remove annotation {FREEZE_ANNOTATION}")
        }
        (_, FleetReason::Progressing) => format!("{revision}: finding the agents whose offer changes"),
        (_, FleetReason::WaitingForAgents) => {
            let promote = run(RolloutVerb::Promote);
            format!("{progress}; waiting for agents to connect. If they will not, promote the revision: {promote}")
        }
        (phase, FleetReason::AgentsUnknown) => {
            let agents = status.agents.clone().unwrap_or_default();
            let unknown = match agents.unknown {
                Some(unknown) => format!("the state of {unknown} of {} agents is unknown", agents.matched),
                None if rollout.agents.lost > 0 => {
                    format!("{} agents of the step have not returned since the leader changed", rollout.agents.lost)
                }
                None => "the fleet may have agents whose state is unknown".into(),
            };
            if phase == RolloutPhase::Completed {
                unknown
            } else {
                format!("{unknown}, so the rollout waits; {progress}")
            }
        }
        (_, FleetReason::AwaitingContinue) => {
            format!("{progress}. To continue: {}", run(RolloutVerb::Continue(rollout.step_number())))
        }
        // Without a count, the text stays the same while more agents fail.
        (_, FleetReason::AgentsFailed) => format!("{revision} failed on agent {}", first_failure(status)),
        (RolloutPhase::Progressing, _) => progress,
        (RolloutPhase::Completed, _) => format!("{revision} is offered to all members"),
        (RolloutPhase::Halted | RolloutPhase::RolledBack, _) => {
            let (why, retry) = (stop_message(reason, status, &rollout), run(RolloutVerb::Retry));
            format!("{revision} {why}. Fix the configuration, or retry: {retry}")
        }
    }
}

fn stop_message(reason: FleetReason, status: &AgentFleetStatus, rollout: &RolloutStatus) -> String {
    let RolloutCounts { affected, given, failed, lost, .. } = rollout.agents;
    let cause = match rollout.step_number() {
        _ if reason == FleetReason::RolloutAborted => "was aborted".into(),
        step if failed == 0 => format!("reached no connected agent in step {step}"),
        0 => format!("cannot be offered to {failed} of {affected} agents ({})", first_failure(status)),
        _ if lost > 0 && status.failures.is_empty() => format!("failed on {failed} of {given} agents ({LOST_MESSAGE})"),
        _ => format!("failed on {failed} of {given} agents ({})", first_failure(status)),
    };
    match status.current_revision.as_ref().filter(|_| rollout.phase == RolloutPhase::RolledBack) {
        Some(current) => format!("{cause}; all agents return to {current}"),
        None => format!("{cause}; all agents keep what they have"),
    }
}

fn first_failure(status: &AgentFleetStatus) -> String {
    match status.failures.first() {
        Some(AgentFailure { agent, host: Some(host), message, .. }) => format!("{host} ({agent}): {message}"),
        Some(AgentFailure { agent, host: None, message, .. }) => format!("{agent}: {message}"),
        None => String::new(),
    }
}

/// How the members of a fleet respond to its current inputs.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum RolloutVerdict {
    /// The members apply them, or there is no member that could.
    #[default]
    Accepted,
    /// The response is not known yet. Contains what the fleet is waiting for.
    Pending(String),
    /// The rollout begins after a freeze. Contains the explanation.
    Frozen(String),
    /// Too many members reject them, or a user has aborted their rollout. Contains the explanation.
    Rejected(String),
}

impl RolloutVerdict {
    /// Reads the response from the fleet's status, which must already reflect `revision`.
    #[must_use]
    pub fn of(fleet: &AgentFleet, revision: &CompilationResult) -> Self {
        use FleetReason::{AgentsFailed, RolledBack, RolloutAborted, RolloutHalted};
        let Some(status) = fleet.status.as_ref().filter(|_| fleet.metadata.deletion_timestamp.is_none()) else {
            return Self::Accepted;
        };
        let hash = match revision {
            Ok(compiled) => Some(compiled.revision.hash().short()),
            Err(faults) => {
                return Self::Pending(faults.first().map(|(_, message)| message.clone()).unwrap_or_default());
            }
        };
        if hash != status.update_revision {
            return match find(&status.conditions, ConditionType::Ready) {
                Some(ready) if ready.reason == FleetReason::Frozen.declaration().name => {
                    Self::Frozen(ready.message.clone())
                }
                Some(_) | None => {
                    Self::Pending("a freeze, spec.rollout.paused or spec.revision prevents the rollout".into())
                }
            };
        }
        let stalled = find(&status.conditions, ConditionType::Stalled).map(|condition| &*condition.reason);
        let mut rejections = [AgentsFailed, RolledBack, RolloutAborted, RolloutHalted].into_iter();
        match rejections.find(|reason| Some(reason.declaration().name) == stalled) {
            Some(reason) => Self::Rejected(message(reason, fleet, status)),
            None if hash == status.current_revision => Self::Accepted,
            None => Self::Pending("the rollout is not completed yet".into()),
        }
    }
}

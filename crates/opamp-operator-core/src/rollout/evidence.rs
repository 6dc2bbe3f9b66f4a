//! Finds out whether a revision works, outside of the steps of a rollout.

use std::sync::Arc;

use jiff::Timestamp;
use opamp_operator_api::{agent_fleet::AgentFailure, reasons::AgentReason};

use super::{
    progress::OfferProgress,
    verdict::{Failure, is_crash_loop},
};
use crate::{agent_facts::AgentFacts, fleets::counters::add_failure};

/// What the members say about a revision.
pub(super) enum Evidence {
    /// This many connected members run it without a problem.
    RunBy(i64),
    /// None does. These examples have it, and are unhealthy, refuse it, or keep crashing.
    FailsOn(Vec<AgentFailure>),
    /// No member has answered it.
    Missing,
}

impl Evidence {
    /// Takes the short hash of the revision.
    pub fn for_revision(revision: Option<&str>, members: &[Arc<AgentFacts>], now: Timestamp) -> Self {
        let mut running = 0;
        let mut failures = Vec::new();
        for agent in members.iter().filter(|agent| agent.is_connected() && !agent.is_unknown()) {
            let Some(assigned) = agent.revision.as_ref().filter(|assigned| Some(&*assigned.hash) == revision) else {
                continue;
            };
            let failure = match &agent.progress {
                OfferProgress::Refused(refusal) => Failure::refusal(refusal),
                _ if is_crash_loop(assigned, now) => Failure::crash_loop(agent),
                OfferProgress::Applied if !takes_its_files(agent) => continue,
                OfferProgress::Applied if agent.is_unhealthy() => Failure::unhealthy(agent),
                OfferProgress::Applied => {
                    running += 1;
                    continue;
                }
                OfferProgress::Unanswered | OfferProgress::Applying | OfferProgress::Connecting => continue,
            };
            add_failure(&mut failures, agent, failure.reason, &failure.message);
        }
        if running > 0 {
            return Self::RunBy(running);
        }
        if failures.is_empty() { Self::Missing } else { Self::FailsOn(failures) }
    }
}

fn takes_its_files(agent: &AgentFacts) -> bool {
    !agent.is_pending && agent.config_reason() != Some(AgentReason::Unsupported)
}

//! Explains the state of a rollout to users. A message begins with the cause, and ends with what to do.

use kube_core::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::{AgentFailure, AgentFleet, AgentFleetStatus},
    data_check::{DataFlowResult, QueryResult, QueryStatus},
    freeze::FREEZE_ANNOTATION,
    reasons::FleetReason,
    rollout::{ROLLOUT_ANNOTATION, RolloutCounts, RolloutPhase, RolloutStatus, RolloutVerb},
};

use super::{readiness::failed_revision_aside, results::LOST_MESSAGE, shared_edit::Hold};

/// Returns the message for a reason that the planner has chosen.
#[must_use]
pub fn message(reason: FleetReason, fleet: &AgentFleet, status: &AgentFleetStatus) -> String {
    let story = Story::of(fleet, status);
    match reason {
        FleetReason::Paused => story.paused(),
        FleetReason::Frozen => {
            format!("a change is waiting; to roll it out now, remove annotation {FREEZE_ANNOTATION}")
        }
        FleetReason::Progressing => format!("{}: finding the agents whose offer changes", story.revision()),
        FleetReason::Untried => story.untried(),
        FleetReason::WaitingForAgents => format!(
            "waiting for agents to connect; {}. If they will not, promote the revision: {}",
            story.progress(),
            story.command(RolloutVerb::Promote)
        ),
        FleetReason::AgentsUnknown => story.unknown(),
        FleetReason::AwaitingContinue => {
            format!("{}. To continue: {}", story.progress(), story.command(RolloutVerb::Continue(story.rollout.step)))
        }
        FleetReason::DataChanged => format!(
            "{}; that may be intended, so {} waits in step {}. To accept it: {}",
            story.data_finding(),
            story.revision(),
            story.rollout.step,
            story.command(RolloutVerb::Continue(story.rollout.step))
        ),
        FleetReason::BackendDown => format!(
            "{}; nothing shows that {} is the cause, so it waits in step {} until data flows again. To go on now: {}",
            story.data_finding(),
            story.revision(),
            story.rollout.step,
            story.command(RolloutVerb::Continue(story.rollout.step))
        ),
        FleetReason::WaitingForMetrics => story.without_metrics(),
        // Without a count, the text stays the same while more agents fail.
        FleetReason::AgentsFailed => story.with_cause(|agent| format!("{} fails on {agent}", story.revision())),
        FleetReason::ConfigUnsupported => {
            "agents do not accept remote configuration, so they do not get the files of this fleet; enable \
             AcceptsRemoteConfig in them (accepts_remote_config in a supervisor), or exclude them with a selector"
                .into()
        }
        FleetReason::PackagesNotAccepted => {
            "agents do not accept packages, so they do not get those of this fleet; enable AcceptsPackages in them \
             (policy.package_keys in opamp-supervisor), or exclude them with a selector"
                .into()
        }
        FleetReason::RolledBack | FleetReason::RolloutHalted | FleetReason::RolloutAborted => story.stopped(reason),
        FleetReason::Completed => format!("{} is offered to all members{}", story.revision(), story.remark_on_data()),
        _ => story.progress(),
    }
}

/// Returns the message for a fleet that waits for others.
#[must_use]
pub fn hold_message(hold: &Hold, fleet: &AgentFleet, status: &AgentFleetStatus) -> String {
    let Hold { object, failed_in, tried_in } = hold;
    let cause = if !tried_in.is_empty() {
        format!("the edit of {object} must first succeed in one of the fleets that are trying it")
    } else if failed_in.is_empty() {
        format!("the edit of {object} has failed in other fleets, so this fleet does not try it")
    } else {
        format!("the edit of {object} has failed in fleets {}, so this fleet does not try it", failed_in.join(", "))
    };
    format!("{cause}. To start anyway: {}", Story::of(fleet, status).command(RolloutVerb::Continue(0)))
}

/// Returns the sentence about the Secrets in `status.waitingSecrets`, if there are any.
#[must_use]
pub fn waiting_secrets_message(fleet: &AgentFleet, status: &AgentFleetStatus) -> Option<String> {
    let subject = match status.waiting_secrets.as_slice() {
        [] => return None,
        [name] => format!("Secret {name} has a new value"),
        names => format!("Secrets {} have new values", names.join(", ")),
    };
    let command = Story::of(fleet, status).command(RolloutVerb::Rotate);
    Some(format!("{subject} that the agents do not get. To roll out only that: {command}"))
}

struct Story<'a> {
    fleet: &'a AgentFleet,
    status: &'a AgentFleetStatus,
    rollout: RolloutStatus,
}

impl<'a> Story<'a> {
    fn of(fleet: &'a AgentFleet, status: &'a AgentFleetStatus) -> Self {
        Self { fleet, status, rollout: status.rollout.clone().unwrap_or_default() }
    }

    fn revision(&self) -> String {
        format!("revision {}", self.status.with_commit(self.status.update_revision.as_deref().unwrap_or_default()))
    }

    fn command(&self, verb: RolloutVerb) -> String {
        let namespace = self.fleet.namespace().unwrap_or_default();
        let name = self.fleet.name_any();
        let command = self.rollout.command(verb);
        format!("kubectl -n {namespace} annotate fleet {name} --overwrite {ROLLOUT_ANNOTATION}={command}")
    }

    fn progress(&self) -> String {
        let RolloutCounts { affected, given, succeeded, pending, soaking, failed, .. } = self.rollout.agents;
        let RolloutStatus { step, steps, .. } = self.rollout;
        if step == 0 {
            return format!("no agent has {} yet", self.revision());
        }
        let parts = [
            (soaking, "running it without a problem until the soak ends"),
            (succeeded, "succeeded"),
            (pending - soaking, "not running it yet, or unhealthy"),
            (failed, "failed"),
        ];
        let mut text = format!("{}, step {step} of {steps}: {given} of {affected} agents have it", self.revision());
        for (agents, what) in parts.into_iter().filter(|(agents, _)| *agents > 0) {
            text = format!("{text}; {agents} {what}");
        }
        if pending == 0
            && let Some(query) = self.query(QueryResult::Pending)
        {
            text = format!("{text}; query {} has no result yet", query.name);
        }
        text
    }

    fn data_finding(&self) -> &str {
        self.rollout.data_flow.as_ref().map_or("", |data| &data.message)
    }

    fn query(&self, result: QueryResult) -> Option<&QueryStatus> {
        self.rollout.queries.iter().find(|query| query.result == result)
    }

    fn without_metrics(&self) -> String {
        let cause =
            self.query(QueryResult::NoData).map(|query| format!("query {} has no data: {}", query.name, query.message));
        let step = self.rollout.step;
        let command = self.command(RolloutVerb::Continue(step));
        format!("{}; so {} waits in step {step}. To go on now: {command}", cause.unwrap_or_default(), self.revision())
    }

    fn remark_on_data(&self) -> &'static str {
        // The fleet stays ready, because the cause may be a backend.
        if self.status.agents.as_ref().is_some_and(|agents| agents.losing_data.is_some()) {
            return "; agents lose data, and their condition DataFlowing says where";
        }
        if self.query(QueryResult::Passed).is_some() {
            return "";
        }
        match self.rollout.data_flow.as_ref().map(|data| data.result) {
            Some(DataFlowResult::NoTraffic) => "; data was not checked, because no agent had traffic",
            Some(DataFlowResult::NoCounters) => "; data was not checked, because no agent reports counters",
            Some(DataFlowResult::Measuring) => "; data was not checked, because a user has ended the step",
            Some(_) | None => "",
        }
    }

    fn paused(&self) -> String {
        const REMEDY: &str = "set spec.rollout.paused to false";
        if self.rollout.phase != RolloutPhase::Progressing || self.rollout.step == 0 {
            return format!("a change is waiting, because the rollout is paused; to roll it out, {REMEDY}");
        }
        format!("the rollout is paused, and no further agent gets {}. To go on, {REMEDY}", self.progress())
    }

    fn untried(&self) -> String {
        let revision = self.revision();
        let is_waiting = self.status.current_revision != self.status.update_revision && self.rollout.step == 0;
        match self.status.current_revision.as_ref().filter(|_| is_waiting) {
            Some(current) => {
                format!("no agent has run {revision} yet; new members get {current}, and then the steps begin")
            }
            None => format!("no agent has run {revision} yet; new members get it at once"),
        }
    }

    fn unknown(&self) -> String {
        let agents = self.status.agents.clone().unwrap_or_default();
        let lost = self.rollout.agents.lost;
        let cause = match agents.unknown {
            Some(unknown) => format!("the state of {unknown} of {} agents is unknown", agents.matched),
            None if lost > 0 => {
                format!("{lost} agents of the step have not returned since a change of leader or a restore")
            }
            None => "the fleet may have agents whose state is unknown".into(),
        };
        if self.rollout.phase == RolloutPhase::Completed {
            return cause;
        }
        format!("{cause}, so the rollout waits; {}", self.progress())
    }

    fn stopped(&self, reason: FleetReason) -> String {
        let remedy = format!("Fix the configuration, or retry: {}", self.command(RolloutVerb::Retry));
        if self.rollout.phase == RolloutPhase::Completed {
            let failed = failed_revision_aside(self.fleet, self.status).unwrap_or_default();
            return format!("revision {failed} was stopped earlier, so the agents run {}. {remedy}", self.revision());
        }
        let consequence = match &self.status.current_revision {
            Some(current) if self.rollout.phase == RolloutPhase::RolledBack => {
                format!("all agents return to {current}")
            }
            Some(_) | None => "all agents keep what they have".into(),
        };
        format!("{}; {consequence}. {remedy}", self.why_stopped(reason))
    }

    fn why_stopped(&self, reason: FleetReason) -> String {
        let RolloutCounts { affected, given, failed, .. } = self.rollout.agents;
        let revision = self.revision();
        let step = self.rollout.step;
        if reason == FleetReason::RolloutAborted {
            return format!("a user has aborted {revision}");
        }
        if let Some(QueryStatus { name, message, .. }) = self.query(QueryResult::Failed) {
            return format!("query {name} has failed: {message}; {given} of {affected} agents got {revision}");
        }
        if failed == 0 {
            return format!("{revision} reached no connected agent in step {step}");
        }
        if self.status.failures.is_empty() {
            return format!("{LOST_MESSAGE}; {revision} failed on {failed} of the {given} agents that got it");
        }
        self.with_cause(|agent| match (step, failed) {
            (0, _) => format!("{revision} cannot be offered to {failed} of {affected} agents, such as {agent}"),
            (_, 1) => format!("{revision} failed on {agent}, 1 of {given} that got it"),
            _ => format!("{revision} failed on {failed} of {given} agents that got it, such as {agent}"),
        })
    }

    /// Returns the error of the first failed agent, followed by a sentence about that agent.
    fn with_cause(&self, sentence: impl FnOnce(&str) -> String) -> String {
        let Some(AgentFailure { agent, host, message, .. }) = self.status.failures.first() else {
            return sentence("an agent");
        };
        let name = host.as_ref().map_or_else(|| format!("agent {agent}"), |host| format!("{host} ({agent})"));
        format!("{}; {}", message.trim_end_matches(['.', ' ', '\n']), sentence(&name))
    }
}

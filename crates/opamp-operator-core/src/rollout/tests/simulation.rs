//! A fleet with a leader, replicas and agents, in memory. The name of a revision says what it does to an agent: `bad…`
//! fails, `half…` fails on every second agent, `sick…` makes it unhealthy, and any other works. Only `settings`
//! changes the connection settings.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock},
};

use jiff::{SignedDuration, Timestamp};
use kube_core::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetStatus},
    condition::{ConditionStatus, merge},
    reasons::{FleetReason, readiness_conditions},
    rollout::{ROLLOUT_ANNOTATION, RolloutCommand, RolloutStatus, RolloutVerb},
};
use serde_json::{Value, json};

use crate::{
    agent_facts::{AgentFacts, ConditionFacts, Coverage, News, RevisionFacts, SessionFacts},
    fixtures::{facts, member},
    fleets::fleet::RevisionReferences,
    rollout::{
        affected_agents::AffectedAgent,
        order::Bucket,
        planner::{RolloutInputs, RolloutPlan, advance},
        progress::{OfferProgress, RefusedOffer},
        readiness::message,
    },
};

const UID: &str = "edge-uid";

/// Every fifth agent has the attribute `ring: 0`.
static AGENTS: LazyLock<Vec<Arc<AgentFacts>>> = LazyLock::new(|| {
    let agents = (0..100).map(|number| {
        let mut agent = member(number);
        agent["status"]["attributes"] = json!({"nonIdentifying": {"ring": (number % 5).to_string()}});
        agent
    });
    facts(agents)
});

#[derive(Clone)]
pub struct SimulatedFleet {
    pub fleet: AgentFleet,
    pub wanted: Option<&'static str>,
    pub commit: Option<&'static str>,
    pub reason: FleetReason,
    /// The real state of the agents.
    pub agents: Vec<Arc<AgentFacts>>,
    /// What the leader sees of them.
    pub members: Vec<Arc<AgentFacts>>,
    /// The agents that have ever received a revision.
    pub received: BTreeMap<String, BTreeSet<usize>>,
    /// The number of agents for which the templates of an update fail.
    pub failing_templates: usize,
    /// How far the news lags behind.
    pub news_age: SignedDuration,
    pub coverage: Coverage,
    pub leading_since: Timestamp,
    pub now: Timestamp,
}

impl SimulatedFleet {
    /// Returns a fleet without a revision.
    pub fn new(size: usize, rollout: &Value) -> Self {
        let spec = serde_json::from_value(json!({"selector": {}, "rollout": rollout})).unwrap();
        let mut fleet = AgentFleet::new("edge", spec);
        (fleet.metadata.namespace, fleet.metadata.uid) = (Some("telemetry".into()), Some(UID.into()));
        let (agents, now) = (AGENTS[..size].to_vec(), Timestamp::constant(1_800_000_000, 0));
        let (members, received, reason) = (agents.clone(), BTreeMap::new(), FleetReason::Completed);
        Self {
            fleet,
            wanted: None,
            commit: None,
            reason,
            agents,
            members,
            received,
            failing_templates: 0,
            news_age: SignedDuration::ZERO,
            coverage: Coverage::Complete,
            leading_since: now,
            now,
        }
    }

    /// Returns a fleet whose agents run the revision `first`.
    pub fn with(size: usize, rollout: &Value) -> Self {
        let mut fleet = Self::new(size, &json!({"steps": [{"agents": "100%"}]}));
        assert_eq!(fleet.edit("first").run(15), FleetReason::Completed);
        fleet.fleet.spec.rollout = serde_json::from_value(rollout.clone()).unwrap();
        fleet
    }

    /// Returns twenty agents with the default steps: 1, 2, 10 and 20 agents.
    pub fn twenty() -> Self {
        Self::with(20, &json!({}))
    }

    pub fn status(&self) -> &AgentFleetStatus {
        self.fleet.status.as_ref().unwrap()
    }

    pub fn rollout(&self) -> &RolloutStatus {
        self.status().rollout.as_ref().unwrap()
    }

    pub fn message(&self) -> String {
        message(self.reason, &self.fleet, self.status())
    }

    pub fn edit(&mut self, revision: &'static str) -> &mut Self {
        self.wanted = Some(revision);
        self
    }

    pub fn command(&mut self, verb: RolloutVerb) -> &mut Self {
        let command = RolloutCommand { verb, attempt: self.rollout().attempt };
        self.fleet.annotations_mut().insert(ROLLOUT_ANNOTATION.into(), command.to_string());
        self
    }

    pub fn agent(&mut self, number: usize) -> &mut AgentFacts {
        Arc::make_mut(&mut self.agents[number])
    }

    pub fn join(&mut self) {
        self.agents.push(Arc::new(AgentFacts { joined: Some(self.now), ..(*AGENTS[self.agents.len()]).clone() }));
        self.members.extend(self.agents.last().cloned());
    }

    /// Removes an agent without a trace. The following agents get lower numbers.
    pub fn forget(&mut self, number: usize) -> AgentFacts {
        self.members.remove(number);
        Arc::unwrap_or_clone(self.agents.remove(number))
    }

    /// Lets an agent poll now. Its polls are 30 s apart at most.
    pub fn poll(&mut self, number: usize) {
        let (now, poll_interval) = (self.now, Some(std::time::Duration::from_secs(30)));
        let first = SessionFacts { since: now, continued_from: None, heard_at: now, poll_interval };
        self.agent(number).session.get_or_insert(first).heard_at = now;
    }

    pub fn set_connected(&mut self, numbers: impl IntoIterator<Item = usize>, status: ConditionStatus) {
        numbers.into_iter().for_each(|number| set(self.now, &mut self.agent(number).connected, status));
    }

    pub fn set_healthy(&mut self, numbers: impl IntoIterator<Item = usize>, status: ConditionStatus) {
        numbers.into_iter().for_each(|number| set(self.now, &mut self.agent(number).healthy, status));
    }

    /// Returns the agents that have this revision now.
    pub fn having(&self, revision: &str) -> Vec<usize> {
        (0..self.agents.len()).filter(|it| *self.agents[*it].revision.as_ref().unwrap().hash == *revision).collect()
    }

    /// Returns the revision that a replica offers to each agent.
    pub fn offers(&self) -> Vec<Option<String>> {
        let revisions = RevisionReferences::of(self.fleet.status.as_ref());
        let offer =
            |it: &Arc<AgentFacts>| revisions.for_agent(&it.uid, |key| it.attributes.get(key), UID, String::clone);
        self.agents.iter().map(|agent| offer(agent).cloned()).collect()
    }

    /// Lets the replicas serve the connected agents whose bits are set. This is a model of `OfferedRevision::follow`;
    /// the tests of the bridge in the operator check the real one.
    pub fn serve(&mut self, bits: u128) {
        let (RolloutStatus { epoch, attempt, .. }, now) = (self.rollout().clone(), self.now);
        for (number, offer) in self.offers().into_iter().enumerate() {
            let attempt = if offer == self.status().update_revision { attempt } else { 0 };
            let (agent, Some(hash)) = (&self.agents[number], offer) else { continue };
            let same = agent.revision.as_ref().filter(|had| *had.hash == hash);
            if !is_selected(number, bits)
                || !agent.is_connected()
                || same.is_some_and(|had| had.rollout_epoch >= attempt)
            {
                continue;
            }
            let is_unhealthy = agent.healthy.as_ref().unwrap().status == ConditionStatus::False;
            let was_unhealthy = same.map_or(is_unhealthy, |had| had.was_unhealthy);
            if hash.starts_with("sick") {
                self.set_healthy([number], ConditionStatus::False);
            }
            self.received.entry(hash.clone()).or_default().insert(number);
            let fails = hash.starts_with("bad") || hash.starts_with("half") && number % 2 == 0;
            let agent = self.agent(number);
            agent.progress = if fails { refused(now) } else { OfferProgress::Applied };
            agent.revision = Some(RevisionFacts { was_unhealthy, ..RevisionFacts::assigned(&hash, UID, epoch, now) });
        }
    }

    /// Shows the leader the status of the agents whose bits are set.
    pub fn report(&mut self, bits: u128) {
        for number in (0..self.agents.len()).filter(|number| is_selected(*number, bits)) {
            self.members[number] = Arc::clone(&self.agents[number]);
        }
    }

    pub fn plan(&self) -> RolloutPlan {
        let update = self.fleet.status.as_ref().and_then(|status| status.update_revision.as_deref());
        let affected = self.members.iter().enumerate().map(|(number, agent)| AffectedAgent {
            agent: Arc::clone(agent),
            bucket: Bucket::of(&agent.uid, UID, update.unwrap_or_default()),
            gets_settings: update == Some("settings"),
            error: (number < self.failing_templates).then(|| "undefined value".into()),
        });
        let inputs = RolloutInputs {
            wanted: self.wanted,
            commit: self.commit,
            members: &self.members,
            affected: Some(&affected.collect::<Vec<_>>()),
            unchanged: None,
            news: &News { until: self.now - self.news_age, coverage: self.coverage, silent_replicas: Vec::new() },
            is_current_lost: false,
            leading_since: self.leading_since,
        };
        advance(&self.fleet, inputs, self.now)
    }

    /// Lets the leader plan and write.
    pub fn reconcile(&mut self) {
        let RolloutPlan { mut status, reason, .. } = self.plan();
        status.conditions = merge(&status.conditions, readiness_conditions(&[(reason, String::new())]), None, self.now);
        (self.fleet.status, self.reason) = (Some(status), reason);
    }

    pub fn wait(&mut self, seconds: i64) -> &mut Self {
        self.now += SignedDuration::from_secs(seconds);
        self
    }

    /// Runs everything without faults, in rounds of five seconds. The first step begins in the second round.
    pub fn run(&mut self, seconds: i64) -> FleetReason {
        for _ in 0..seconds / 5 {
            self.wait(5).report(u128::MAX);
            self.reconcile();
            self.serve(u128::MAX);
        }
        self.reason
    }
}

pub fn refused(at: Timestamp) -> OfferProgress {
    let message = "unknown exporter".into();
    OfferProgress::Refused(Box::new(RefusedOffer { reason: "ConfigFailed".into(), message, at: Some(at) }))
}

fn set(since: Timestamp, condition: &mut Option<ConditionFacts>, status: ConditionStatus) {
    if condition.as_ref().unwrap().status != status {
        *condition = Some(ConditionFacts { status, reason: None, since });
    }
}

/// In a fleet of more than 128 agents, the bits repeat.
fn is_selected(agent: usize, bits: u128) -> bool {
    bits >> (agent % 128) & 1 == 1
}

//! A fleet with a leader, replicas and agents, in memory. The name of a revision says what it does to an agent: `bad…`
//! fails, `half…` fails on every second agent, `sick…` makes it unhealthy, and any other works. Only `settings`
//! changes the connection settings.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock},
    time::Duration,
};

use jiff::{SignedDuration, Timestamp};
use kube_core::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetStatus},
    condition::{ConditionStatus, merge},
    reasons::{FleetReason, readiness_conditions},
    rollout::{ROLLOUT_ANNOTATION, RolloutStatus, RolloutVerb},
};
use serde_json::{Value, json};

use crate::{
    agent_facts::{AgentFacts, ConditionFacts, Coverage, Delivery, News, RevisionFacts, SessionFacts},
    fixtures::{facts, member},
    fleets::fleet::RevisionReferences,
    rollout::{
        affected_agents::AffectedAgent,
        history::good_revision,
        message::message,
        offered_revision::{GoodRevision, OfferedRevision},
        order::Bucket,
        planner::{RolloutInputs, RolloutPlan, advance},
        progress::{OfferProgress, RefusedOffer},
        queries::Answer,
        shared_edit::Hold,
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
pub struct ScriptedFleet {
    pub fleet: AgentFleet,
    pub wanted: Option<&'static str>,
    pub commit: Option<&'static str>,
    /// The current revision with new values of its Secrets.
    pub rotated: Option<&'static str>,
    pub hold: Option<Hold>,
    pub reason: FleetReason,
    /// The real state of the agents.
    pub agents: Vec<Arc<AgentFacts>>,
    /// What the leader sees of them.
    pub members: Vec<Arc<AgentFacts>>,
    /// The agents that have ever received a revision.
    pub received: BTreeMap<String, BTreeSet<usize>>,
    /// The number of agents for which the templates of an update fail.
    pub failing_templates: usize,
    /// The agents for which no update changes anything.
    pub unaffected: BTreeSet<usize>,
    /// The agent that gets more parts of an update than the others.
    pub gets_packages_too: Option<usize>,
    /// How far the news lags behind.
    pub news_age: SignedDuration,
    pub other_fleets: usize,
    pub answers: Vec<Answer>,
    pub resumed_at: Option<Timestamp>,
    pub full_shares: BTreeSet<u64>,
    pub coverage: Coverage,
    pub leading_since: Timestamp,
    pub now: Timestamp,
}

impl ScriptedFleet {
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
            rotated: None,
            hold: None,
            reason,
            agents,
            members,
            received,
            failing_templates: 0,
            unaffected: BTreeSet::new(),
            gets_packages_too: None,
            news_age: SignedDuration::ZERO,
            other_fleets: 0,
            answers: Vec::new(),
            resumed_at: None,
            full_shares: BTreeSet::new(),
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
        let command = self.rollout().command(verb);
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
        let (now, poll_interval) = (self.now, Some(Duration::from_secs(30)));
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
    fn offers(&self) -> Vec<Option<String>> {
        let revisions = RevisionReferences::of(&self.fleet);
        let offer = |it: &Arc<AgentFacts>| revisions.for_agent(&it.uid, |key| it.attributes.get(key), String::clone);
        self.agents.iter().map(|agent| offer(agent).cloned()).collect()
    }

    fn offered(&self, hash: &str) -> OfferedRevision {
        let protocol = &self.rollout().internal;
        let is_update = self.status().update_revision.as_deref() == Some(hash);
        let good = |hash: &str| GoodRevision { hash: hash.into(), recovery_period: Duration::from_secs(600) };
        OfferedRevision {
            hash: hash.into(),
            fleet_uid: UID.into(),
            rollout_epoch: protocol.epoch,
            attempt: if is_update { protocol.attempt_epoch } else { 0 },
            last_good: good_revision(self.status()).map(good),
        }
    }

    /// Lets the replicas serve the connected agents.
    pub fn serve(&mut self) {
        let now = self.now;
        for (number, offer) in self.offers().into_iter().enumerate() {
            let Some(hash) = offer else { continue };
            let offered = self.offered(&hash);
            let previous = Arc::clone(&self.agents[number]);
            let has_it = previous
                .revision
                .as_ref()
                .is_some_and(|had| *had.hash == hash && offered.is_shown_by(had.rollout_epoch));
            if !previous.is_connected() {
                continue;
            }
            if has_it {
                self.agent(number).revision = Some(offered.follow(Some(&previous), &previous, now));
                continue;
            }
            let is_affected = !self.unaffected.contains(&number);
            if is_affected && hash.starts_with("sick") {
                self.set_healthy([number], ConditionStatus::False);
            }
            let fails = is_affected && (hash.starts_with("bad") || hash.starts_with("half") && number % 2 == 0);
            self.received.entry(hash).or_default().insert(number);
            let agent = self.agent(number);
            agent.progress = if fails { refused(now) } else { OfferProgress::Applied };
            agent.revision =
                Some(RevisionFacts { delivery: Delivery::NotNeeded, ..offered.follow(Some(&previous), agent, now) });
        }
    }

    pub fn affected(&self) -> Vec<AffectedAgent> {
        let update = self.fleet.status.as_ref().and_then(|status| status.update_revision.as_deref());
        let affected = self.members.iter().enumerate().filter(|(number, _)| !self.unaffected.contains(number));
        let affected = affected.map(|(number, agent)| AffectedAgent {
            agent: Arc::clone(agent),
            bucket: Bucket::of(&agent.uid, update.unwrap_or_default()),
            gets_settings: update == Some("settings"),
            changed_kinds: if self.gets_packages_too == Some(number) { 2 } else { 1 },
            error: (number < self.failing_templates).then(|| "undefined value".into()),
        });
        affected.collect()
    }

    pub fn plan(&self) -> RolloutPlan {
        let inputs = RolloutInputs {
            wanted: self.wanted,
            // What follows a `+` stands for the values of Secrets.
            content: self.wanted.and_then(|wanted| wanted.split('+').next()),
            commit: self.commit,
            rotated: self.rotated,
            has_present_values: self.rotated.is_none(),
            hold: self.hold.as_ref(),
            other_fleets: if self.hold.is_some() { 5 } else { self.other_fleets },
            members: &self.members,
            affected: Some(&self.affected()),
            unchanged: None,
            news: &News {
                until: self.now - self.news_age,
                coverage: self.coverage,
                silent_replicas: Vec::new(),
                resumed_at: self.resumed_at,
                full_shares: self.full_shares.clone(),
            },
            answers: &self.answers,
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
            self.wait(5);
            self.members.clone_from(&self.agents);
            self.reconcile();
            self.serve();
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

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use opamp::{InstanceUid, memory::MemoryBudget, time::Now};
use opamp_operator_api::{ObjectKey, reasons::AgentReason, remote_config::TemplateMode, rollout::HealthBaseline};
use opamp_operator_core::{
    agent_facts::{AgentFacts, ConditionFacts, Coverage, Delivery, News, RevisionFacts, SelectedBy, SessionFacts},
    agent_summary::AgentSummary,
    fixtures::{facts, fleet, member, revision, summaries, with},
    fleets::{
        FleetEntry, FleetSnapshot, LoadedRevision, Policy,
        fleet::{Offering, Revisions, RolloutAttempt},
    },
    revisions::revision::ContentOrigin,
    rollout::order::{AgentOrder, Threshold},
};
use serde_json::{Value, json};

use super::{
    batch::{Batch, BatchRefusal, Listing, Receipt, Sender},
    changed_agents::{Change, ChangedAgents, Priority},
    parts::ReplicaParts,
    sent_attributes::SentAttributes,
    stalls::Stalls,
};
use crate::kubernetes::leases::{HolderIdentity, KnownReplica};

const START: Timestamp = Timestamp::constant(1_800_000_000, 0);

/// A leader with the replicas `a` and `b`, whose fleet rolls out an update.
struct Leader {
    parts: ReplicaParts,
    budget: MemoryBudget,
    fleets: FleetSnapshot,
    update: String,
    replicas: Vec<&'static str>,
    objects: Vec<Arc<AgentSummary>>,
    sequence: u64,
    now: Now,
}

fn holder(replica: &str) -> HolderIdentity {
    HolderIdentity::new(replica, "first")
}

impl Leader {
    fn new() -> Self {
        let content = revision("update", ContentOrigin::Inline, TemplateMode::Disabled);
        let update = content.hash().short();
        let attempt = Some(Arc::new(RolloutAttempt {
            rollout_epoch: 2,
            started_at: START,
            step: 1,
            order: AgentOrder::default(),
            is_stopped: false,
        }));
        let loaded = Some(Arc::new(LoadedRevision::new(content.hash(), content)));
        let revisions =
            Revisions { current: None, update: loaded, threshold: Threshold::All, rollout_epoch: 2, attempt };
        let edge = FleetEntry {
            uid: "edge-uid".into(),
            offering: Offering::Revisions(revisions),
            ..fleet("telemetry", "edge")
        };
        let budget = MemoryBudget::new(1 << 20);
        Self {
            parts: ReplicaParts::new(budget.clone()),
            budget,
            fleets: FleetSnapshot::new(vec![Arc::new(edge)], Policy::default(), 1),
            update,
            replicas: vec!["a", "b"],
            objects: Vec::new(),
            sequence: 0,
            now: Now { instant: Instant::now(), wall: START },
        }
    }

    /// Returns a leader to which both replicas have listed no agents.
    fn listed() -> Self {
        let mut leader = Self::new();
        for replica in ["a", "b"] {
            leader.send(replica, Listing::Begins, []).unwrap();
            leader.report(replica, []);
        }
        leader
    }

    fn batch(&mut self, replica: &str, listing: Listing, changed: impl IntoIterator<Item = AgentFacts>) -> Batch {
        self.sequence += 1;
        let changed = changed.into_iter().map(Arc::new).collect();
        let sequence = self.sequence;
        Batch {
            replica: holder(replica),
            sequence,
            listing,
            created_at: Some(self.now.wall),
            backlog: Duration::ZERO,
            is_cut_off: false,
            full_shares: BTreeSet::new(),
            changed,
            with_same_attributes: Vec::new(),
            removed: Vec::new(),
        }
    }

    fn receive(&mut self, batch: Batch) -> Result<Receipt, BatchRefusal> {
        let sender = if batch.replica == holder("leader") { Sender::ThisReplica } else { Sender::OtherReplica };
        self.parts.receive(batch, sender, &self.fleets, self.now)
    }

    fn send(
        &mut self,
        replica: &str,
        listing: Listing,
        changed: impl IntoIterator<Item = AgentFacts>,
    ) -> Result<Receipt, BatchRefusal> {
        let batch = self.batch(replica, listing, changed);
        self.receive(batch)
    }

    fn report(&mut self, replica: &str, changed: impl IntoIterator<Item = AgentFacts>) -> Receipt {
        self.send(replica, Listing::Complete, changed).unwrap()
    }

    /// Lets both replicas report that nothing has changed, after this time.
    fn idle(&mut self, seconds: u64) -> &mut Self {
        self.wait(seconds).report("a", []);
        self.report("b", []);
        self
    }

    fn wait(&mut self, seconds: u64) -> &mut Self {
        let time = Duration::from_secs(seconds);
        self.now = Now { instant: self.now.instant + time, wall: self.now.wall + time };
        self
    }

    fn review(&mut self) -> News {
        let known = |replica: &&str| KnownReplica { holder: holder(replica), address: None, is_alive: true };
        let replicas: Vec<_> = self.replicas.iter().map(known).collect();
        self.parts.review(Some(&replicas), &self.fleets, self.now)
    }

    fn agents(&mut self) -> Vec<Arc<AgentFacts>> {
        self.review();
        self.parts.forget_returned_agents();
        self.parts.snapshot().content(&self.objects).agents
    }

    fn states(&mut self) -> Vec<&'static str> {
        let state = |agent: &Arc<AgentFacts>| match (agent.is_unknown(), agent.is_connected()) {
            (true, _) => "unknown",
            (false, true) => "connected",
            (false, false) => "disconnected",
        };
        self.agents().iter().map(state).collect()
    }

    /// Returns an agent that connects now, and runs an earlier revision.
    fn agent(&self, number: u32) -> AgentFacts {
        let since = self.now.wall;
        let session = SessionFacts { since, continued_from: None, heard_at: since, poll_interval: None };
        AgentFacts { session: Some(session), started_at: Some(START), ..AgentFacts::clone(&facts([member(number)])[0]) }
    }

    fn updated_agent(&self, number: u32) -> AgentFacts {
        let revision = RevisionFacts::assigned(&self.update, "edge-uid", 2, self.now.wall);
        AgentFacts { revision: Some(revision), ..self.agent(number) }
    }

    fn ended(&self, agent: AgentFacts, reason: AgentReason) -> AgentFacts {
        AgentFacts { connected: Some(ConditionFacts::next(None, reason, self.now.wall)), ..agent }
    }
}

fn polling(mut agent: AgentFacts) -> AgentFacts {
    agent.session.as_mut().unwrap().poll_interval = Some(Duration::from_secs(30));
    agent
}

/// Gives an agent 32 kB of attributes.
fn large(mut agent: AgentFacts) -> AgentFacts {
    agent.attributes.identifying = (0..64).map(|key| (format!("{key:0256}"), "v".repeat(256))).collect();
    agent
}

fn written_by(replica: &str, mut object: Value) -> Value {
    object["status"]["connection"] = json!({"transport": "WebSocket", "replica": replica, "incarnation": "first",
        "epoch": 1, "since": START, "method": "Anonymous", "identity": "anonymous", "remoteAddress": "10.0.0.9:1"});
    object
}

#[test]
fn replica_knows_better_than_the_object_that_it_has_written() {
    let mut leader = Leader::listed();
    leader.objects = summaries([written_by("a", member(1))]);
    let left = leader.ended(leader.agent(1), AgentReason::ConnectionClosed);
    leader.report("a", [left, leader.agent(2)]);
    assert_eq!(leader.states(), ["disconnected", "connected"]);
    let without_object = leader.parts.snapshot().content(&leader.objects).without_object;
    assert_eq!(Vec::from_iter(without_object), [(ObjectKey::new("telemetry", "edge"), 1)]);
}

#[test]
fn object_of_a_disconnected_agent_knows_better_where_it_belongs() {
    let mut leader = Leader::listed();
    leader.report("a", [leader.ended(leader.agent(1), AgentReason::ConnectionClosed)]);
    let mut object = written_by("a", with(member(1), 1, "False", "ConnectionClosed"));
    object["status"]["conditions"][1]["lastTransitionTime"] = json!(START);
    object["status"]["fleet"] = json!("other");
    leader.objects = summaries([object]);
    assert_eq!(leader.agents()[0].fleet.as_deref(), Some("other"));
}

#[test]
fn agents_of_a_silent_replica_are_unknown_until_it_reports_again() {
    let mut leader = Leader::listed();
    leader.report("a", [leader.agent(1)]);
    leader.report("b", [leader.agent(2)]);
    leader.wait(3).report("a", []);
    assert_eq!(leader.review().until, START, "no soak ends on old news");

    leader.wait(1);
    assert_eq!(leader.states(), ["connected", "unknown"]);
    let news = leader.review();
    assert_eq!((news.until, news.silent_replicas), (START + Duration::from_secs(3), vec!["b".to_owned()]));

    leader.report("b", []);
    assert_eq!(leader.states(), ["connected", "connected"]);
}

#[test]
fn news_ends_at_the_oldest_change_that_a_replica_has_not_sent() {
    let mut leader = Leader::listed();
    let batch = Batch { backlog: Duration::from_secs(7), ..leader.batch("a", Listing::Complete, []) };
    leader.receive(batch).unwrap();
    assert_eq!(leader.review().until, START - Duration::from_secs(7));
}

#[test]
fn new_leader_does_not_trust_the_objects_of_a_replica_that_has_not_listed() {
    let mut leader = Leader::new();
    leader.objects = summaries([written_by("b", member(1))]);
    assert_eq!(leader.send("b", Listing::Complete, []).err(), Some(BatchRefusal::OutOfSequence));
    leader.send("a", Listing::Begins, []).unwrap();
    leader.report("a", []);
    assert_eq!((leader.states(), leader.review().coverage), (vec!["unknown"], Coverage::Partial));

    leader.send("b", Listing::Begins, []).unwrap();
    leader.report("b", [leader.agent(1)]);
    assert_eq!((leader.states(), leader.review().coverage), (vec!["connected"], Coverage::Complete));
}

#[test]
fn listing_replaces_what_a_replica_has_said_before() {
    let mut leader = Leader::listed();
    leader.report("a", [leader.agent(1), leader.agent(2)]);
    leader.send("a", Listing::Begins, []).unwrap();
    leader.send("a", Listing::Continues, [leader.agent(2)]).unwrap();
    assert_eq!(leader.states(), ["unknown", "connected"]);
    leader.report("a", []);
    assert_eq!(leader.states(), ["connected"]);
}

#[test]
fn delayed_batch_does_not_replace_newer_facts() {
    let mut leader = Leader::listed();
    let delayed = leader.batch("a", Listing::Complete, [leader.agent(1)]);
    leader.report("a", [leader.ended(leader.agent(1), AgentReason::ConnectionClosed)]);
    assert_eq!(leader.receive(delayed).err(), Some(BatchRefusal::OutOfSequence));
    assert_eq!(leader.states(), ["disconnected"]);
}

#[test]
fn agents_of_a_stopped_replica_are_disconnected_since_its_last_news() {
    let mut leader = Leader::listed();
    leader.report("b", [leader.updated_agent(1), leader.agent(2)]);
    leader.replicas = vec!["a"];
    let left_at = leader.wait(70).agents().iter().map(|agent| agent.connected.unwrap().since).collect::<Vec<_>>();
    assert_eq!((leader.states(), left_at), (vec!["disconnected"; 2], vec![START; 2]));

    leader.wait(600);
    assert_eq!(leader.agents().len(), 1, "the rollout still needs the agent with the update");
}

#[test]
fn agent_that_moves_is_counted_once_and_keeps_its_soak() {
    let mut leader = Leader::listed();
    let first = leader.updated_agent(1);
    leader.report("a", [first.clone()]);
    leader.wait(2);
    let receipt = leader.report("b", [leader.updated_agent(1)]);
    assert_eq!(receipt.moved, [Arc::new(first.clone())], "the new replica must remember the soak");

    // The first replica notices only now that the old connection is dead.
    leader.wait(1);
    leader.report("a", [leader.ended(first, AgentReason::ConnectionClosed)]);
    assert_eq!(leader.states(), ["connected"]);
    assert_eq!(leader.agents()[0].revision.as_ref().unwrap().undisturbed_since, START);
}

#[test]
fn agent_keeps_its_soak_if_a_new_leader_hears_from_its_new_replica_first() {
    let mut leader = Leader::listed();
    let first = leader.updated_agent(1);
    leader.wait(2);
    leader.report("b", [leader.updated_agent(1)]);
    leader.report("a", [leader.ended(first, AgentReason::ConnectionClosed)]);

    let told = [(); 2].map(|()| leader.report("b", []).moved.len());
    assert_eq!(told, [1, 0], "the new replica must remember the soak");
    assert_eq!(leader.states(), ["connected"]);
    assert_eq!(leader.agents()[0].revision.as_ref().unwrap().undisturbed_since, START);
}

#[test]
fn unhealthy_agent_that_moves_keeps_its_soak_only_if_its_health_does_not_count() {
    for was_unhealthy in [true, false] {
        let mut leader = Leader::listed();
        let healthy = Some(ConditionFacts::next(None, AgentReason::ReportedUnhealthy, START));
        let mut first = AgentFacts { healthy, ..leader.updated_agent(1) };
        first.revision.as_mut().unwrap().baseline =
            if was_unhealthy { HealthBaseline::Unhealthy } else { HealthBaseline::Healthy };
        leader.report("a", [first]);
        leader.wait(2);
        leader.report("b", [AgentFacts { healthy, ..leader.updated_agent(1) }]);
        assert_eq!(leader.agents()[0].revision.as_ref().unwrap().undisturbed_since == START, was_unhealthy);
    }
}

#[test]
fn agent_that_polls_elsewhere_is_not_lost_until_it_says_goodbye() {
    for (reason, expected) in
        [(AgentReason::HeartbeatMissing, "connected"), (AgentReason::AgentDisconnected, "disconnected")]
    {
        let mut leader = Leader::listed();
        leader.report("a", [polling(leader.agent(1))]);
        leader.wait(1);
        leader.report("b", [leader.ended(polling(leader.agent(1)), reason)]);
        assert_eq!(leader.states(), [expected], "{reason:?}");
    }
}

#[test]
fn agent_that_polls_has_the_update_and_its_faults_whichever_replica_heard_it_last() {
    let mut leader = Leader::listed();
    let mut at_a = polling(leader.updated_agent(1));
    let mut at_b = at_a.clone();
    leader.wait(3);
    let crashed_at = leader.now.wall;
    let sent = at_a.revision.as_mut().unwrap();
    sent.delivery = Delivery::Sent;
    sent.restarted_at = Some(crashed_at);
    leader.report("a", [at_a]);
    at_b.revision.as_mut().unwrap().delivery = Delivery::Awaited;
    at_b.session.as_mut().unwrap().heard_at = crashed_at;
    leader.report("b", [at_b]);
    let revision = leader.agents()[0].revision.clone().unwrap();
    assert_eq!((revision.delivery, revision.undisturbed_since), (Delivery::Sent, crashed_at));
}

#[test]
fn client_of_another_namespace_cannot_hide_an_agent() {
    let mut leader = Leader::listed();
    leader.report("a", [leader.agent(1)]);
    leader.wait(1);
    leader.report("b", [AgentFacts { namespace: "bank".into(), ..leader.agent(1) }]);
    let namespaces: Vec<_> = leader.agents().iter().map(|agent| agent.namespace.to_string()).collect();
    assert_eq!(namespaces, ["telemetry", "bank"]);
}

#[test]
fn clients_pay_for_the_table_until_their_agents_are_removed() {
    let mut leader = Leader::listed();
    let agents: Vec<_> = (0..100).map(|number| large(leader.agent(number))).collect();
    let removed = agents.iter().map(|agent| *agent.uid.as_bytes()).collect();
    leader.report("a", agents);
    assert_eq!(leader.agents().len(), 100, "no agent is dropped");
    assert!((1 << 19..1 << 20).contains(&leader.budget.used()), "{}", leader.budget.used());

    let batch = Batch { removed, ..leader.batch("a", Listing::Complete, []) };
    leader.receive(batch).unwrap();
    assert_eq!((leader.agents().len(), leader.budget.used()), (0, 0));
}

#[test]
fn leader_pays_nothing_more_for_its_own_agents() {
    let mut leader = Leader::listed();
    let agents: Vec<_> = (0..100).map(|number| large(leader.agent(number))).collect();
    leader.send("leader", Listing::Begins, agents).unwrap();
    assert_eq!(leader.states(), ["connected"; 100]);
    assert_eq!(leader.budget.used(), 0);
}

#[test]
fn receipts_name_a_share_for_as_long_as_it_is_full() {
    let mut leader = Leader::listed();
    let agents: Vec<_> = (0..100).map(|number| large(leader.agent(number))).collect();
    let (share, removed) = (agents[0].share, agents.iter().map(|agent| *agent.uid.as_bytes()).collect());
    assert!(share.is_among(&leader.report("a", agents).full_shares.at_leader));
    assert!(share.is_among(&leader.report("b", []).full_shares.at_leader));
    let batch = Batch { removed, ..leader.batch("a", Listing::Complete, []) };
    assert_eq!(leader.receive(batch).unwrap().full_shares.at_leader, BTreeSet::new());
}

#[test]
fn share_that_is_full_at_one_follower_stops_only_objects_at_the_others() {
    let mut leader = Leader::listed();
    let batch = Batch { full_shares: [7].into(), ..leader.batch("a", Listing::Complete, []) };
    leader.receive(batch).unwrap();
    let full = leader.report("b", []).full_shares;
    assert_eq!((full.at_leader, full.at_any_replica), ([].into(), [7].into()));
}

#[test]
fn agents_that_grow_after_their_share_is_full_add_little() {
    let mut leader = Leader::listed();
    let agents: Vec<_> = (0..700).map(|number| leader.agent(number)).collect();
    let grow = |mut agent: AgentFacts| {
        agent.attributes.identifying = [("key".into(), "v".repeat(2_000))].into_iter().collect();
        AgentFacts { health_error: Some("e".repeat(500).into()), ..agent }
    };
    leader.report("a", agents.clone());
    leader.report("a", agents.into_iter().map(grow));
    // In full, they would have twice the budget.
    assert!(leader.budget.used() < leader.budget.limit(), "{}", leader.budget.used());
}

#[test]
fn news_names_a_full_share_until_its_agents_have_had_time_to_return() {
    let mut leader = Leader::listed();
    let batch = Batch { full_shares: [7].into(), ..leader.batch("b", Listing::Complete, []) };
    leader.receive(batch).unwrap();
    assert_eq!(leader.idle(89).review().full_shares, [7].into());
    assert_eq!(leader.idle(1).review().full_shares, [].into());
}

#[test]
fn agent_whose_report_was_refused_is_unknown_but_keeps_its_object() {
    let mut leader = Leader::listed();
    leader.report("a", [AgentFacts { is_report_refused: true, ..leader.agent(1) }, leader.agent(2)]);
    assert_eq!(leader.states(), ["unknown", "connected"]);
    assert!(leader.parts.is_connected(leader.agent(1).uid));
}

#[test]
fn agent_whose_offer_does_not_fit_cannot_fail_by_a_deadline() {
    let mut leader = Leader::listed();
    let config_applied = Some(ConditionFacts::next(None, AgentReason::OfferOverBudget, START));
    leader.report("a", [AgentFacts { config_applied, ..leader.updated_agent(1) }]);
    assert_eq!(leader.states(), ["unknown"]);
    leader.report("a", [leader.updated_agent(1)]);
    assert_eq!(leader.states(), ["connected"]);
}

#[test]
fn agents_of_a_stopped_replica_make_room_in_a_full_share_unless_a_rollout_needs_them() {
    let mut leader = Leader::listed();
    let full_shares = [leader.agent(1).share.client].into();
    leader.report("a", [leader.agent(1), leader.updated_agent(2)]);
    leader.replicas = vec!["b"];
    assert_eq!(leader.wait(4).agents().len(), 2);
    let batch = Batch { full_shares, ..leader.batch("b", Listing::Complete, []) };
    leader.receive(batch).unwrap();
    assert_eq!(leader.agents().iter().map(|agent| agent.uid).collect::<Vec<_>>(), [leader.agent(2).uid]);
}

#[test]
fn problem_is_sent_at_once_and_other_changes_merge_for_a_second() {
    let (changed, start) = (ChangedAgents::default(), Instant::now());
    let [busy, failing] = [1, 2].map(|number| InstanceUid::from_wire(&[number; 16]).unwrap());
    let after = |milliseconds| start + Duration::from_millis(milliseconds);
    changed.mark(busy, Priority::Ordinary, start);
    changed.mark(busy, Priority::Ordinary, after(500));
    changed.mark(failing, Priority::Problem, after(600));

    let take = |milliseconds| changed.take(Priority::Problem, after(milliseconds));
    assert_eq!([take(600), take(999)], [Some(Change { uid: failing, at: after(600) }), None]);
    assert_eq!(changed.oldest(), Some(start));
    assert_eq!([take(1_000), take(9_000)], [Some(Change { uid: busy, at: start }), None]);
}

#[test]
fn agents_of_a_replica_that_says_it_is_cut_off_are_unknown() {
    let mut leader = Leader::listed();
    leader.report("a", [leader.agent(1)]);
    let batch = leader.batch("a", Listing::Complete, [leader.agent(2)]);
    leader.receive(Batch { is_cut_off: true, ..batch }).unwrap();
    assert_eq!((leader.states(), leader.review().silent_replicas), (vec!["unknown"; 2], vec!["a".into()]));
    leader.report("a", []);
    assert_eq!(leader.states(), ["connected"; 2]);
}

#[test]
fn agent_that_has_left_with_the_update_is_unknown_while_its_replica_is_silent() {
    let mut leader = Leader::listed();
    let left =
        [leader.updated_agent(1), leader.agent(2)].map(|agent| leader.ended(agent, AgentReason::ConnectionClosed));
    leader.report("a", left);
    assert_eq!(leader.wait(4).states(), ["unknown", "disconnected"]);
    leader.report("a", []);
    assert_eq!(leader.states(), ["disconnected"; 2]);
}

#[test]
fn agent_that_moves_is_not_new() {
    let mut leader = Leader::listed();
    leader.report("a", [AgentFacts { joined: Some(START), ..leader.agent(1) }]);
    let joined = Some(leader.wait(1).now.wall);
    for _ in 0..2 {
        leader.report("b", [AgentFacts { joined, ..leader.agent(1) }]);
        assert_eq!(leader.agents()[0].joined, Some(START));
    }
}

#[test]
fn attributes_travel_only_when_they_change() {
    let (mut leader, mut sent) = (Leader::listed(), SentAttributes::default());
    let agent = large(leader.agent(1));
    assert_eq!(sent.without_known(&agent), None);
    leader.report("a", [agent.clone()]);

    let left = leader.ended(agent, AgentReason::ConnectionClosed);
    let rest = Arc::new(sent.without_known(&left).unwrap());
    assert!(serde_json::to_vec(&*rest).unwrap().len() < 2_000);
    let mut refusal = |replica| {
        let batch = leader.batch(replica, Listing::Complete, []);
        leader.receive(Batch { with_same_attributes: vec![Arc::clone(&rest)], ..batch }).err()
    };
    assert_eq!([refusal("a"), refusal("b")], [None, Some(BatchRefusal::OutOfSequence)]);
    assert_eq!(leader.agents(), [Arc::new(left)]);
    assert_eq!(sent.without_known(&leader.agent(1)), None, "other attributes");
}

#[test]
fn agent_whose_attributes_do_not_fit_is_unknown_until_they_do() {
    let mut leader = Leader::listed();
    let agents: Vec<_> = (1..=100).map(|number| large(leader.agent(number))).collect();
    let removed = agents[..99].iter().map(|agent| *agent.uid.as_bytes()).collect();
    let last = agents[99].clone();
    assert!(leader.report("a", agents).wanted.is_empty());
    assert_eq!(leader.states()[99], "unknown");
    leader.wait(4).review();

    let batch = Batch { removed, ..leader.batch("a", Listing::Complete, []) };
    assert_eq!(leader.receive(batch).unwrap().wanted, [*last.uid.as_bytes()]);
    assert_eq!(leader.states(), ["unknown"], "the end of a silence does not bring the attributes back");
    assert!(leader.report("a", [last]).wanted.is_empty());
    assert_eq!(leader.states(), ["connected"]);
}

#[test]
fn time_in_which_a_replica_did_not_run_is_no_soak() {
    let mut leader = Leader::new();
    let stalls = Stalls::default();
    stalls.observe(leader.wait(1).now);
    assert_eq!(stalls.unread_since(leader.wait(1).now), None);
    assert_eq!(stalls.unread_since(leader.wait(9).now), Some(START + Duration::from_secs(1)));

    let unread = [0, 2, 1].map(|seconds| {
        stalls.observe(leader.wait(seconds).now);
        stalls.unread_for(leader.now).as_secs()
    });
    assert_eq!(unread, [10, 12, 0]);
}

#[test]
fn news_says_when_a_long_silence_has_ended() {
    let mut leader = Leader::listed();
    leader.wait(14).report("a", []);
    assert_eq!(leader.review().resumed_at, None);
    leader.wait(1).report("b", []);
    assert_eq!(leader.review().resumed_at, Some(START + Duration::from_secs(15)));
    leader.wait(60).report("b", []);
    assert_eq!(leader.review().resumed_at, Some(START + Duration::from_secs(15)), "a replica that comes and goes");
}

#[test]
fn batch_that_was_held_up_is_as_old_as_when_it_was_created() {
    let mut leader = Leader::listed();
    let held_up = leader.wait(1).batch("a", Listing::Complete, []);
    leader.wait(2).report("b", []);
    let receipt = leader.receive(held_up).unwrap();
    assert_eq!(leader.review().until, START + Duration::from_secs(1));
    assert_eq!(receipt.accepted_at, Some(START + Duration::from_secs(3)));
}

#[test]
fn batch_that_was_held_up_for_four_seconds_does_not_end_a_silence() {
    let mut leader = Leader::listed();
    let held_up = leader.batch("a", Listing::Complete, [leader.agent(1)]);
    leader.wait(4).receive(held_up).unwrap();
    assert_eq!(leader.states(), ["unknown"]);
    leader.report("a", []);
    assert_eq!(leader.states(), ["connected"]);
}

#[test]
fn agent_that_exits_with_the_attributes_of_an_update_stays_in_its_rollout() {
    let mut leader = Leader::listed();
    let leaving = AgentFacts { selected_by: SelectedBy::FormerAttributes, ..leader.updated_agent(1) };
    leader.report("a", [leader.ended(leaving, AgentReason::ConnectionClosed)]);
    let mut object = written_by("a", with(member(1), 1, "False", "ConnectionClosed"));
    object["status"]["conditions"][1]["lastTransitionTime"] = json!(START);
    object["status"]["fleet"] = json!("other");
    leader.objects = summaries([object]);
    assert_eq!(leader.agents()[0].fleet.as_deref(), Some("edge"));
}

//! Decides which cleanup tasks are due: for Agents without a session, and for the Leases of old replicas. This module
//! does no I/O, and the time is an argument.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use opamp::InstanceUid;
use opamp_operator_api::{
    ObjectKey, agent::Access, agent_fleet::EffectiveConfigDetail, enrollment::Approval, identity::Identity,
};
use opamp_operator_core::{
    agent_summary::{Acceptance, AgentSummary},
    fleets::{AssignmentInput, EnrollingClient, FleetEntry, FleetSnapshot, Received, fleet::Offering},
};

use crate::{
    agents::retention::{RetentionPeriod, is_expired, surplus_objects},
    effective_configs::{secret::EffectiveConfigSecret, unused::UnusedEffectiveConfigs},
    kubernetes::leases::{HolderIdentity, ReplicaLiveness},
};

/// How long an agent may have two objects. A replica that moves an agent creates the new object, claims it, and deletes
/// the old one.
const MOVE_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// How long an object is skipped after the API server has refused a request for it. An immediate retry would probably
/// fail again, and other objects are waiting.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// How long an agent is disconnected before the leader looks for its pod, and the time between two checks. An agent
/// with a persistent volume can return in another pod.
const POD_CHECK_DELAY: Duration = Duration::from_secs(120);

/// How long an object from a reserve stays at least after the problem of its agent is over.
const RECOVERY_PERIOD: jiff::SignedDuration = jiff::SignedDuration::from_mins(1);

/// A cleanup task.
#[derive(Clone, Debug, PartialEq)]
pub enum CleanupTask {
    /// Delete an Agent object, unless it has changed since it was seen.
    Delete(Arc<AgentSummary>),
    /// Like [`Self::Delete`], but only if the agent's pod no longer exists.
    DeleteIfPodIsGone(Arc<AgentSummary>),
    /// Read the object of an agent that is not connected, or whose replica is gone, and update its status.
    UpdateStatus(Arc<AgentSummary>),
    /// Like [`Self::UpdateStatus`], for an object whose replica runs, but does not know the agent.
    Disconnect(Arc<AgentSummary>),
    /// Delete the Lease of a replica that has been gone for a long time, if it still has this `resourceVersion`.
    DeleteLease(ObjectKey, String),
    /// Delete the Secret with an effective configuration that no agent uses any more.
    DeleteEffectiveConfig(EffectiveConfigSecret),
}

impl CleanupTask {
    /// Returns the object that the task updates or deletes.
    #[must_use]
    pub fn object(&self) -> ObjectKey {
        match self {
            Self::Delete(agent)
            | Self::DeleteIfPodIsGone(agent)
            | Self::UpdateStatus(agent)
            | Self::Disconnect(agent) => key(agent),
            Self::DeleteLease(lease, _) => lease.clone(),
            Self::DeleteEffectiveConfig(secret) => secret.key.clone(),
        }
    }
}

fn key(agent: &AgentSummary) -> ObjectKey {
    ObjectKey::new(&*agent.namespace, agent.uid.to_string())
}

/// The due tasks, and the replicas that are gone.
#[derive(Debug, Default)]
pub struct DueCleanup {
    /// The tasks, at most one for each object.
    pub tasks: Vec<CleanupTask>,
    /// The replica processes that are gone. They no longer own the status of their agents.
    pub gone_replicas: BTreeSet<HolderIdentity>,
}

/// The facts about all agents that one round needs for the decision about each.
struct Round<'a> {
    gone_replicas: BTreeSet<HolderIdentity>,
    /// The objects that an interrupted move has left behind.
    surplus: BTreeSet<ObjectKey>,
    /// The agents that another agent names as its predecessor.
    predecessors: BTreeSet<InstanceUid>,
    retention: &'a dyn Fn(&AgentSummary) -> RetentionPeriod,
    now: Timestamp,
}

/// The state that is kept between cleanup rounds.
#[derive(Debug, Default)]
pub struct CleanupPlanner {
    /// Agents with two objects, and since when.
    duplicated_since: BTreeMap<InstanceUid, Instant>,
    /// Objects that are skipped after a refused request, and until when.
    skipped_until: BTreeMap<ObjectKey, Instant>,
    /// Agents whose pod was checked recently, and when to check it again.
    next_pod_check: BTreeMap<ObjectKey, Instant>,
    /// Agents that are not connected and may belong to a different fleet now.
    needs_matching: BTreeSet<ObjectKey>,
    /// The fleets of each namespace at the last check, without what they offer. The other fields decide which agents a
    /// fleet selects, and what the leader writes to their status.
    rules: Option<BTreeMap<String, Vec<FleetEntry>>>,
    /// The Secrets with effective configurations that no agent uses.
    pub unused_effective_configs: UnusedEffectiveConfigs,
}

impl CleanupPlanner {
    /// Checks whether the matching rules of a namespace have changed. If so, the disconnected agents in that namespace
    /// must be matched again. The bridges match the connected ones. A new leader matches all disconnected agents,
    /// because fleets may have changed while there was no leader.
    pub fn update_matching_rules(&mut self, fleets: &FleetSnapshot, agents: &[Arc<AgentSummary>]) {
        let mut rules: BTreeMap<String, Vec<FleetEntry>> = BTreeMap::new();
        for fleet in fleets.iter() {
            let rule = FleetEntry {
                offering: Offering::NoRevision,
                credentials: None,
                history: Vec::new(),
                ..(**fleet).clone()
            };
            rules.entry(fleet.namespace.clone()).or_default().push(rule);
        }
        let previous = self.rules.take();
        let has_changed =
            |namespace: &str| previous.as_ref().is_none_or(|previous| previous.get(namespace) != rules.get(namespace));
        let affected = agents.iter().filter(|agent| is_disconnected(agent) && has_changed(&agent.namespace));
        let outdated = affected.filter(|agent| would_match_differently(agent, fleets));
        self.needs_matching.extend(outdated.map(|agent| key(agent)));
        self.rules = Some(rules);
    }

    /// Returns the tasks that are due now. `agents` are all agents, ordered by UID. `retention` returns how long the
    /// last fleet of an agent wants its object kept.
    pub fn due_tasks(
        &mut self,
        agents: &[Arc<AgentSummary>],
        liveness: &mut ReplicaLiveness,
        retention: impl Fn(&AgentSummary) -> RetentionPeriod,
        now: (Instant, Timestamp),
    ) -> DueCleanup {
        let (instant, wall) = now;
        let owners: BTreeSet<HolderIdentity> =
            agents.iter().filter(|agent| agent.is_connected()).filter_map(|agent| owner(agent)).collect();
        let round = Round {
            gone_replicas: liveness.gone(&owners, instant),
            surplus: self.surplus_objects(agents, instant),
            predecessors: agents.iter().filter_map(|agent| agent.predecessor).collect(),
            retention: &retention,
            now: wall,
        };
        self.forget_connected_agents(agents);
        self.next_pod_check.retain(|_, at| instant < *at);

        let mut tasks: Vec<_> = agents.iter().filter_map(|agent| self.task_for(agent, &round)).collect();
        for (lease, version) in liveness.expired(instant) {
            tasks.push(CleanupTask::DeleteLease(lease, version));
        }
        DueCleanup { tasks, gone_replicas: round.gone_replicas }
    }

    /// Returns the task for one object. The first rule that applies decides.
    fn task_for(&self, agent: &Arc<AgentSummary>, round: &Round<'_>) -> Option<CleanupTask> {
        if agent.is_terminating {
            return None;
        }
        if round.surplus.contains(&key(agent)) {
            return Some(CleanupTask::Delete(Arc::clone(agent)));
        }
        let may_expire = !passes_on_revocations(agent, &round.predecessors, round.now);
        if may_expire && is_expired(agent, round.retention, round.now) {
            return Some(CleanupTask::Delete(Arc::clone(agent)));
        }
        if is_orphaned(agent, &round.gone_replicas) || self.has_outdated_status(agent) {
            return Some(CleanupTask::UpdateStatus(Arc::clone(agent)));
        }
        if may_expire && self.is_pod_check_due(agent, round) {
            return Some(CleanupTask::DeleteIfPodIsGone(Arc::clone(agent)));
        }
        None
    }

    /// Returns whether the leader owns the status, and something has changed that the status does not show.
    fn has_outdated_status(&self, agent: &AgentSummary) -> bool {
        if !is_disconnected(agent) {
            return false;
        }
        let has_new_command = agent.requests.as_ref().is_some_and(|requests| requests.is_condition_outdated);
        has_new_command || has_unapplied_decision(agent) || self.needs_matching.contains(&key(agent))
    }

    fn is_pod_check_due(&self, agent: &AgentSummary, round: &Round<'_>) -> bool {
        expires_with_pod(agent, round.retention, round.now) && !self.next_pod_check.contains_key(&key(agent))
    }

    /// Stops matching the agents that have connected again, or whose objects are gone.
    fn forget_connected_agents(&mut self, agents: &[Arc<AgentSummary>]) {
        if self.needs_matching.is_empty() {
            return;
        }
        let disconnected: BTreeSet<_> =
            agents.iter().filter(|agent| is_disconnected(agent)).map(|agent| key(agent)).collect();
        self.needs_matching.retain(|agent| disconnected.contains(agent));
    }

    /// Removes the tasks for objects that are skipped after a refused request.
    pub fn skip_refused(&mut self, tasks: &mut Vec<CleanupTask>, now: Instant) {
        self.skipped_until.retain(|_, until| now < *until);
        tasks.retain(|task| !self.skipped_until.contains_key(&task.object()));
    }

    /// Records that these tasks start now.
    pub fn record_start(&mut self, tasks: &[CleanupTask], now: Instant) {
        let pod_checks = tasks.iter().filter(|task| matches!(task, CleanupTask::DeleteIfPodIsGone(_)));
        self.next_pod_check.extend(pod_checks.map(|task| (task.object(), now + POD_CHECK_DELAY)));
    }

    /// Records that an object needs no further update.
    pub fn record_success(&mut self, object: &ObjectKey) {
        self.needs_matching.remove(object);
    }

    /// Records that the API server has refused a request for an object.
    pub fn record_refusal(&mut self, object: ObjectKey, now: Instant) {
        self.skipped_until.insert(object, now + REFUSED_RETRY_DELAY);
    }

    /// Returns the surplus objects of agents that have had two objects for at least [`MOVE_GRACE_PERIOD`].
    fn surplus_objects(&mut self, agents: &[Arc<AgentSummary>], now: Instant) -> BTreeSet<ObjectKey> {
        let duplicates = agents.chunk_by(|one, other| one.uid == other.uid).filter(|objects| objects.len() > 1);
        let mut since = BTreeMap::new();
        let mut surplus = BTreeSet::new();
        for objects in duplicates {
            let uid = objects[0].uid;
            let first = self.duplicated_since.get(&uid).copied().unwrap_or(now);
            since.insert(uid, first);
            if now.saturating_duration_since(first) >= MOVE_GRACE_PERIOD {
                surplus.extend(surplus_objects(objects).iter().map(|agent| key(agent)));
            }
        }
        self.duplicated_since = since;
        surplus
    }
}

/// Returns whether these fleets would change the status of a disconnected agent. The summary tells, so the others cost
/// no read.
fn would_match_differently(agent: &AgentSummary, fleets: &FleetSnapshot) -> bool {
    if agent.is_denied() {
        return false;
    }
    let Some(identity) = agent.identity.as_deref().and_then(Identity::parse) else { return false };
    let input = AssignmentInput {
        uid: agent.uid,
        client: EnrollingClient::recorded(&identity),
        attributes: Some(&agent.facts.attributes),
        former_attributes: None,
        namespace: Some(&agent.namespace),
        received: Received::Nothing,
        known_configs: &[],
    };
    let selected = fleets.select(&input).ok().map(|(fleet, _)| fleet);
    let Some(fleet) = selected.filter(|fleet| fleet.namespace == *agent.namespace) else {
        return agent.facts.fleet.is_some() || agent.is_pending();
    };
    let needs_approval = agent.access.is_none() && fleet.enrollment.approval == Approval::Manual;
    let shows_too_much = match fleet.effective_config {
        EffectiveConfigDetail::None => agent.has_effective_config_hash,
        EffectiveConfigDetail::Hash => agent.effective_config.is_some(),
        EffectiveConfigDetail::Stored => false,
    };
    agent.facts.fleet.as_deref() != Some(&fleet.name) || needs_approval != agent.is_pending() || shows_too_much
}

/// Returns the deletions that make room in a full reserve, for the next agents with a problem.
pub fn returns_to_reserve(
    agents: &[Arc<AgentSummary>],
    is_reserve_full: impl Fn(&str) -> bool,
    fleets: &FleetSnapshot,
    now: Timestamp,
) -> Vec<CleanupTask> {
    let unneeded = agents.iter().filter(|agent| agent.is_from_reserve && !needs_reserve(agent, fleets, now));
    let due = unneeded.filter(|agent| is_reserve_full(&agent.namespace));
    due.map(|agent| CleanupTask::Delete(Arc::clone(agent))).collect()
}

/// Returns whether an object from a reserve still shows a problem, or now holds more than that.
fn needs_reserve(agent: &AgentSummary, fleets: &FleetSnapshot, now: Timestamp) -> bool {
    if agent.access.is_some() || agent.certificate.is_some() || agent.predecessor.is_some() || agent.is_terminating {
        return true;
    }
    let facts = &agent.facts;
    let has_problem = if facts.is_connected() { facts.has_problem() } else { fleets.rollout_needs(facts) };
    let conditions = [facts.connected, facts.healthy, facts.config_applied].into_iter().flatten();
    let changed_at = conditions.map(|condition| condition.since).chain(agent.created).max();
    has_problem || changed_at.is_none_or(|changed_at| now.duration_since(changed_at) < RECOVERY_PERIOD)
}

/// Returns whether a revocation of the agent's predecessor needs this object to find a certificate or a further agent.
fn passes_on_revocations(agent: &AgentSummary, predecessors: &BTreeSet<InstanceUid>, now: Timestamp) -> bool {
    if agent.predecessor.is_none() {
        return false;
    }
    let has_certificate = agent.certificate.as_ref().is_some_and(|certificate| now < certificate.not_after);
    let has_successor = predecessors.contains(&agent.uid);
    has_certificate || has_successor
}

/// Returns whether the object must be deleted now if the agent's pod is gone. Objects that are kept forever stay.
fn expires_with_pod(
    agent: &AgentSummary,
    retention: impl Fn(&AgentSummary) -> RetentionPeriod,
    now: Timestamp,
) -> bool {
    agent.pod().is_some()
        && is_expired(agent, |_| RetentionPeriod::For(POD_CHECK_DELAY), now)
        && retention(agent) != RetentionPeriod::Always
}

/// Returns whether a session has claimed the agent before and the agent is not connected now. The leader may then write
/// its status.
fn is_disconnected(agent: &AgentSummary) -> bool {
    agent.facts.connected.as_ref().is_some_and(|connected| !connected.is_true())
}

/// Returns whether a user has made a decision about the agent that its status does not show yet.
fn has_unapplied_decision(agent: &AgentSummary) -> bool {
    let reported = agent.acceptance;
    match agent.access {
        Some(Access::Denied) => reported != Some(Acceptance::Denied),
        Some(Access::Revoked) => reported != Some(Acceptance::Revoked),
        Some(Access::Approved) => {
            matches!(reported, Some(Acceptance::Pending | Acceptance::Denied | Acceptance::Revoked))
        }
        None => matches!(reported, Some(Acceptance::Denied | Acceptance::Revoked)),
    }
}

/// Returns whether the status says that the agent is connected to a replica that is gone.
fn is_orphaned(agent: &AgentSummary, gone_replicas: &BTreeSet<HolderIdentity>) -> bool {
    agent.is_connected() && owner(agent).is_some_and(|owner| gone_replicas.contains(&owner))
}

pub fn owner(agent: &AgentSummary) -> Option<HolderIdentity> {
    let connection = agent.connection.as_ref()?;
    Some(HolderIdentity::new(&connection.replica, &connection.incarnation))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
    use kube::runtime::watcher::Event;
    use opamp_operator_api::agent_fleet::AgentFleet;
    use opamp_operator_core::{
        fixtures::fleet,
        fleets::{Policy, fleet::AnonymousNamespaces},
    };
    use serde_json::{Value, json};

    use super::*;
    use crate::agents::cache::AgentCache;

    const SINCE: &str = "2026-11-29T12:00:00Z";
    /// One hour after the agents in these tests connected or disconnected.
    const NOW: Timestamp = Timestamp::constant(1_795_957_200, 0);

    /// Returns an agent that the first process of replica-0 claimed.
    fn agent(number: u32, namespace: &str, connected: &str, epoch: i64) -> Value {
        json!({
            "metadata": {"name": format!("01900000-0000-7000-8000-{number:012x}"), "namespace": namespace,
                "resourceVersion": "1", "creationTimestamp": SINCE},
            "spec": {},
            "status": {
                "fleet": "edge",
                "connection": {"transport": "WebSocket", "method": "Anonymous", "remoteAddress": "10.0.0.9:1",
                "identity": "anonymous", "replica": "replica-0", "incarnation": "1111111111", "epoch": epoch, "since": SINCE},
                "conditions": [{"type": "Connected", "status": connected, "reason": "Any", "message": "",
                    "lastTransitionTime": SINCE}],
            },
        })
    }

    fn agents(all: impl IntoIterator<Item = Value>) -> Vec<Arc<AgentSummary>> {
        AgentCache::with_agents(all).all()
    }

    #[test]
    fn full_reserve_takes_back_only_objects_that_show_no_problem_and_no_decision() {
        let from_reserve = |number| {
            let mut agent = agent(number, "telemetry", "True", 1);
            agent["metadata"]["labels"] = json!({"opamp.dev/reserve": "true"});
            agent
        };
        let (mut unhealthy, mut denied) = (from_reserve(2), from_reserve(3));
        let health =
            json!({"type": "Healthy", "status": "False", "reason": "Any", "message": "", "lastTransitionTime": SINCE});
        unhealthy["status"]["conditions"].as_array_mut().unwrap().push(health);
        denied["spec"]["access"] = "Denied".into();
        let agents = agents([from_reserve(1), unhealthy, denied, agent(4, "telemetry", "True", 1)]);
        let fleets = snapshot(&[("telemetry", "edge", 0)], 1);

        let tasks = returns_to_reserve(&agents, |_| true, &fleets, NOW);
        assert!(matches!(&tasks[..], [CleanupTask::Delete(agent)] if agent.uid == agents[0].uid));
        assert!(returns_to_reserve(&agents, |_| false, &fleets, NOW).is_empty());
    }

    fn snapshot(fleets: &[(&str, &str, i32)], generation: u64) -> FleetSnapshot {
        let fleets = fleets
            .iter()
            .map(|(namespace, name, priority)| Arc::new(FleetEntry { priority: *priority, ..fleet(namespace, name) }));
        FleetSnapshot::new(fleets.collect(), Policy::default(), generation)
    }

    /// Returns the due tasks as text: the action, and the namespace or name of the object.
    fn tasks(
        planner: &mut CleanupPlanner,
        agents: &[Arc<AgentSummary>],
        liveness: &mut ReplicaLiveness,
        now: Instant,
    ) -> Vec<String> {
        let mut due =
            planner.due_tasks(agents, liveness, |_| RetentionPeriod::For(Duration::from_secs(86_400)), (now, NOW));
        planner.skip_refused(&mut due.tasks, now);
        due.tasks
            .iter()
            .map(|task| match task {
                CleanupTask::Delete(agent) => format!("delete {}", agent.namespace),
                CleanupTask::DeleteIfPodIsGone(agent) => format!("check pod {}", agent.namespace),
                CleanupTask::UpdateStatus(agent) | CleanupTask::Disconnect(agent) => {
                    format!("update {}", agent.namespace)
                }
                CleanupTask::DeleteLease(lease, _) => format!("delete Lease {}", lease.name),
                CleanupTask::DeleteEffectiveConfig(kept) => format!("delete Secret {}", kept.key.name),
            })
            .collect()
    }

    fn lease_of(identity: &str) -> Lease {
        let mut lease = Lease::default();
        lease.metadata.name = Some("opamp-replica-replica-0".into());
        lease.spec = Some(LeaseSpec { holder_identity: Some(identity.into()), ..LeaseSpec::default() });
        lease
    }

    #[test]
    fn cleanup_updates_agent_status_one_minute_after_its_replica_is_gone() {
        let start = Instant::now();
        let agents = agents([agent(1, "connected", "True", 1), agent(2, "left", "False", 1)]);
        for (case, holder, expected) in [
            ("its replica is alive", "replica-0_1111111111", &[][..]),
            ("its replica was replaced", "replica-0_2222222222", &["update connected"]),
        ] {
            let (mut planner, mut liveness) = (CleanupPlanner::default(), ReplicaLiveness::default());
            for second in (0..60).step_by(3) {
                let now = start + Duration::from_secs(second);
                let mut lease = lease_of(holder);
                lease.metadata.resource_version = Some(second.to_string());
                liveness.apply(Event::Apply(lease), now);
                assert_eq!(tasks(&mut planner, &agents, &mut liveness, now), [""; 0], "{case} at {second} s");
            }
            let minute = start + Duration::from_secs(60);
            assert_eq!(tasks(&mut planner, &agents, &mut liveness, minute), expected, "{case}");
        }
    }

    #[test]
    fn fleet_changes_rematch_disconnected_agents_in_the_same_namespace() {
        let now = Instant::now();
        let all = agents([agent(1, "shop", "True", 1), agent(2, "shop", "False", 1), agent(3, "bank", "Unknown", 1)]);
        let (mut planner, mut liveness) = (CleanupPlanner::default(), ReplicaLiveness::default());
        let mut check = |planner: &mut CleanupPlanner, snapshot: &FleetSnapshot, case: &str, expected: &[&str]| {
            planner.update_matching_rules(snapshot, &all);
            assert_eq!(tasks(planner, &all, &mut liveness, now), expected, "{case}");
        };
        let before = snapshot(&[("shop", "edge", 0), ("bank", "edge", 0)], 1);
        check(&mut planner, &before, "a new leader matches all agents", &["update shop", "update bank"]);
        check(&mut planner, &before, "until that was done", &["update shop", "update bank"]);
        all.iter().for_each(|agent| planner.record_success(&key(agent)));
        check(&mut planner, &before, "done", &[]);
        check(&mut planner, &snapshot(&[("bank", "edge", 0), ("shop", "edge", 0)], 2), "no such change", &[]);
        let other = snapshot(&[("shop", "edge", 1), ("bank", "edge", 0)], 3);
        check(&mut planner, &other, "another priority", &["update shop"]);
        check(&mut planner, &snapshot(&[("shop", "edge", 1)], 4), "a fleet is gone", &["update shop", "update bank"]);
    }

    #[test]
    fn offline_agent_is_read_only_if_its_fleet_would_be_another() {
        let all = agents([agent(1, "shop", "False", 1)]);
        let policy = Policy { anonymous: AnonymousNamespaces::All, ..Policy::default() };
        let (mut planner, mut liveness) = (CleanupPlanner::default(), ReplicaLiveness::default());
        for (generation, priority, expected) in [(1, -2, &[][..]), (2, -1, &[]), (3, 1, &["update shop"])] {
            let fleets = [fleet("shop", "edge"), FleetEntry { priority, ..fleet("shop", "other") }];
            let fleets = FleetSnapshot::new(fleets.map(Arc::new).into(), policy.clone(), generation);
            planner.update_matching_rules(&fleets, &all);
            assert_eq!(tasks(&mut planner, &all, &mut liveness, Instant::now()), expected, "{priority}");
        }
    }

    #[test]
    fn cleanup_deletes_the_old_object_one_minute_after_an_agent_moves() {
        let start = Instant::now();
        let all = agents([agent(1, "from", "False", 1), agent(1, "to", "True", 2), agent(2, "to", "False", 1)]);
        let (mut planner, mut liveness) = (CleanupPlanner::default(), ReplicaLiveness::default());
        for (second, expected) in [(0, &[][..]), (59, &[]), (60, &["delete from", "update to"])] {
            let now = start + Duration::from_secs(second);
            assert_eq!(tasks(&mut planner, &all, &mut liveness, now), expected, "{second}");
        }
        let moved = agents([agent(1, "to", "True", 2)]);
        tasks(&mut planner, &moved, &mut liveness, start + Duration::from_secs(61));
        let again = tasks(&mut planner, &all, &mut liveness, start + Duration::from_secs(62));
        assert!(!again.contains(&"delete from".to_owned()), "the minute starts again");
    }

    #[test]
    fn cleanup_retries_rejected_tasks_after_one_minute() {
        let start = Instant::now();
        let all = agents([agent(1, "shop", "False", 1), agent(2, "bank", "False", 1)]);
        let (mut planner, mut liveness) = (CleanupPlanner::default(), ReplicaLiveness::default());
        planner.update_matching_rules(&snapshot(&[], 1), &all);
        let secret =
            EffectiveConfigSecret { key: ObjectKey::new("shop", "unused"), version: "1".into(), hash: "hash".into() };
        planner.record_refusal(key(&all[0]), start);
        planner.record_refusal(secret.key.clone(), start);
        for (second, expected) in
            [(0, &["update bank"][..]), (59, &["update bank"]), (60, &["update shop", "update bank"])]
        {
            let now = start + Duration::from_secs(second);
            assert_eq!(tasks(&mut planner, &all, &mut liveness, now), expected, "{second}");
            let mut deletion = vec![CleanupTask::DeleteEffectiveConfig(secret.clone())];
            planner.skip_refused(&mut deletion, now);
            assert_eq!(deletion.is_empty(), second < 60, "{second}");
        }
    }

    #[test]
    fn cleanup_skips_agents_that_are_already_being_deleted() {
        let mut terminating = agent(1, "shop", "False", 1);
        terminating["metadata"]["deletionTimestamp"] = json!(SINCE);
        let due = CleanupPlanner::default().due_tasks(
            &agents([terminating]),
            &mut ReplicaLiveness::default(),
            |_| RetentionPeriod::For(Duration::ZERO),
            (Instant::now(), NOW),
        );
        assert_eq!(due.tasks, []);
    }

    #[test]
    fn retention_period_starts_when_the_agent_disconnects() {
        let all = agents([agent(1, "shop", "False", 1)]);
        for (case, kept, expected) in [
            ("over", RetentionPeriod::For(Duration::from_secs(3_600)), 1),
            ("not yet", RetentionPeriod::For(Duration::from_secs(3_601)), 0),
            ("for ever", RetentionPeriod::Always, 0),
        ] {
            let due = CleanupPlanner::default().due_tasks(
                &all,
                &mut ReplicaLiveness::default(),
                |_| kept,
                (Instant::now(), NOW),
            );
            assert_eq!(due.tasks.len(), expected, "{case}");
        }
        // The default must match the documentation in the schema.
        let spec = serde_json::from_value(json!({"selector": {}})).expect("a spec");
        let period = AgentFleet::new("edge", spec).spec.retention.period();
        assert_eq!(period, Some(Duration::from_secs(24 * 3_600)));
    }

    #[test]
    fn objects_stay_while_a_revocation_of_their_predecessor_needs_them() {
        for (case, predecessor, not_after, has_successor, expected) in [
            ("a valid certificate", Some(1), "2026-11-29T13:00:01Z", false, true),
            ("a successor", Some(1), SINCE, true, true),
            ("neither", Some(1), SINCE, false, false),
            ("no predecessor", None, "2026-11-29T13:00:01Z", true, false),
        ] {
            let mut object = agent(2, "shop", "False", 1);
            object["status"]["certificate"] = json!({"serial": "01", "notAfter": not_after});
            if let Some(number) = predecessor {
                object["metadata"]["labels"] =
                    json!({"opamp.dev/predecessor": agent(number, "shop", "False", 1)["metadata"]["name"]});
            }
            let object = &agents([object])[0];
            let predecessors = BTreeSet::from_iter(has_successor.then_some(object.uid));
            assert_eq!(passes_on_revocations(object, &predecessors, NOW), expected, "{case}");
        }
    }
}

use opamp_operator_core::fixtures::{UID, observed};
use serde_json::{Value, json};

use super::*;

const OTHER: &str = "01900000-0000-7000-8000-000000000002";

impl AgentCache {
    /// Creates a cache of all namespaces that contains these Agents and has no watch.
    pub(crate) fn with_agents(agents: impl IntoIterator<Item = Value>) -> Self {
        let cache = Self::new(&Scope::All, "opamp-system");
        cache.relist(agents);
        cache
    }

    /// Simulates a new listing that returns exactly these Agents.
    pub(crate) fn relist(&self, agents: impl IntoIterator<Item = Value>) {
        self.apply_event(&None, Event::Init);
        for agent in agents {
            self.apply_event(&None, Event::InitApply(serde_json::from_value(agent).expect("an Agent")));
        }
        self.apply_event(&None, Event::InitDone);
    }
}

fn at(version: &str, mut agent: ObservedAgent) -> ObservedAgent {
    kube::Resource::meta_mut(&mut agent).resource_version = Some(version.into());
    agent
}

fn uid(name: &str) -> InstanceUid {
    InstanceUid::from_name(name).expect("a uid")
}

fn in_all_namespaces() -> CachedAgents {
    CachedAgents::new(&Scope::All, "opamp-system")
}

#[test]
fn objects_missing_from_a_listing_are_removed() {
    let mut agents = in_all_namespaces();
    let member = |name| observed(name, "telemetry", &json!({"fleet": "edge"}));
    for name in [UID, OTHER] {
        agents.apply(&None, Event::Apply(member(name)));
    }
    agents.apply(&None, Event::Init);
    agents.apply(&None, Event::InitApply(member(OTHER)));
    agents.apply(&None, Event::Init);
    agents.apply(&None, Event::InitApply(member(UID)));
    assert_eq!(agents.agents.iter().len(), 2, "nothing is gone before the list is complete");
    assert!(!agents.agents.is_complete());
    let changes = agents.apply(&None, Event::InitDone);
    assert!(agents.agents.is_complete());
    assert_eq!(changes.len(), 1);
    assert_eq!(changes[0].before.as_ref().map(|before| before.uid), Some(uid(OTHER)));
    assert!(changes[0].after.is_none());
    assert_eq!(agents.counts.get("telemetry"), Some(&AgentObjectCounts { agents: 1, ..AgentObjectCounts::default() }));
}

#[test]
fn new_listing_removes_objects_only_in_its_own_namespace() {
    let scope = Scope::new(["telemetry".to_owned()], "opamp-system");
    let mut agents = CachedAgents::new(&scope, "opamp-system");
    let [own, telemetry] = ["opamp-system", "telemetry"].map(|namespace| Some(namespace.to_owned()));
    agents.apply(&own, Event::Apply(observed(UID, "opamp-system", &json!({}))));
    agents.apply(&telemetry, Event::Apply(observed(UID, "telemetry", &json!({}))));
    assert_eq!(agents.objects_of(uid(UID)).len(), 2, "one agent with an object in each");
    agents.apply(&telemetry, Event::Init);
    agents.apply(&telemetry, Event::InitDone);
    assert!(!agents.agents.is_complete(), "the other namespace has not been listed");
    let left: Vec<_> = agents.objects_of(uid(UID)).iter().map(|summary| summary.namespace.to_string()).collect();
    assert_eq!(left, ["opamp-system"]);
}

#[test]
fn repeated_watch_event_reports_no_change() {
    let mut agents = in_all_namespaces();
    assert_eq!(agents.apply(&None, Event::Apply(observed(UID, "telemetry", &json!({})))).len(), 1);
    assert_eq!(agents.apply(&None, Event::Apply(observed(UID, "telemetry", &json!({})))).len(), 0);
    let changes = agents.apply(&None, Event::Apply(at("18", observed(UID, "telemetry", &json!({"fleet": "edge"})))));
    let change = &changes[0];
    assert_eq!(change.before.as_ref().and_then(|before| before.facts.fleet.clone()), None);
    assert_eq!(change.after.as_ref().and_then(|after| after.facts.fleet.as_deref()), Some("edge"));
}

#[test]
fn object_counts_follow_fleet_changes_and_deletions() {
    let mut agents = in_all_namespaces();
    let unmatched = observed(UID, "opamp-system", &json!({}));
    agents.apply(&None, Event::Apply(unmatched.clone()));
    assert_eq!(
        agents.counts.get("opamp-system"),
        Some(&AgentObjectCounts { agents: 1, never_matched: 1, ..AgentObjectCounts::default() })
    );
    for (version, status) in [("18", json!({"fleet": "edge"})), ("19", json!({"lastFleet": "edge"}))] {
        agents.apply(&None, Event::Apply(at(version, observed(UID, "opamp-system", &status))));
        assert_eq!(
            agents.counts.get("opamp-system"),
            Some(&AgentObjectCounts { agents: 1, ..AgentObjectCounts::default() })
        );
    }
    agents.apply(&None, Event::Delete(unmatched.clone()));
    agents.apply(&None, Event::Delete(unmatched));
    assert_eq!(agents.counts.get("opamp-system"), None);
}

#[test]
fn a_deleted_revoked_agent_is_remembered() {
    let mut agent = serde_json::to_value(observed(UID, "telemetry", &json!({}))).expect("JSON");
    agent["spec"] = json!({"access": "Revoked"});
    let cache = AgentCache::with_agents([agent]);
    assert_eq!(cache.deleted_revoked_agents().deleted_at("telemetry", uid(UID)), None);
    cache.relist([]);
    assert!(cache.deleted_revoked_agents().deleted_at("telemetry", uid(UID)).is_some());
}

#[tokio::test]
async fn subscribers_receive_agent_changes_and_the_end_of_the_initial_list() {
    let cache = AgentCache::new(&Scope::All, "opamp-system");
    let mut changes = cache.changes();
    let generation = cache.generation();
    assert!(futures::FutureExt::now_or_never(cache.synced()).is_none());
    cache.relist([serde_json::to_value(observed(UID, "telemetry", &json!({}))).expect("JSON")]);
    cache.synced().await;
    assert_eq!(*generation.borrow(), 1);
    assert_eq!(changes.recv().await.expect("a change").after.map(|after| after.uid), Some(uid(UID)));
    assert_eq!((cache.total(), cache.counts("telemetry").agents, cache.get(&uid(OTHER)).len()), (1, 1, 0));
}

/// Ten thousand summaries must use less than 13 MB. Each has a certificate and connection settings, and the total
/// includes the allocator's overhead. Each attribute adds 32 bytes, and its value if no other agent has it.
#[test]
fn agent_summary_stays_below_memory_limit() {
    const ALLOCATION: usize = 16;
    let hash = "ab".repeat(32);
    let condition = |kind: &str| {
        json!({"type": kind, "status": "True", "reason": "SessionOpen", "message": "",
        "lastTransitionTime": "2026-11-29T12:40:00Z"})
    };
    let status = json!({
        "fleet": "edge",
        "connection": {"transport": "WebSocket", "method": "Anonymous", "remoteAddress": "10.0.0.9:1",
            "replica": "opamp-1", "incarnation": "ab12", "epoch": 4, "since": "2026-11-29T12:30:00Z",
            "identity": format!("certificate:telemetry/edge/{UID}")},
        "certificate": {"serial": "ab".repeat(16), "notAfter": "2026-12-06T12:00:00Z",
            "inUseSince": "2026-11-29T12:30:00Z"},
        "connectionSettings": {"offered": hash, "lastReported": hash, "status": "Applied"},
        "revision": {"hash": "3f9a1c2b07", "fleetUID": "fleet-uid", "epoch": 9},
        "remoteConfig": {"offered": hash, "lastReported": hash, "status": "Applied"},
        "conditions": [condition("Matched"), condition("Connected"), condition("Healthy"), condition("ConfigApplied")],
    });
    let summary = summarise(observed(UID, "telemetry", &status), &mut Interner::default()).expect("a summary");
    let settings = summary.connection_settings.as_deref().expect("settings");
    let boxed = [summary.last_reported.as_deref(), settings.last_reported.as_deref()];
    // The object's UID has 36 bytes, its resourceVersion 10.
    let heap =
        boxed.into_iter().flatten().map(|bytes| bytes.len() + ALLOCATION).sum::<usize>() + 36 + 10 + 2 * ALLOCATION;
    let certificate = summary.certificate.as_deref().expect("a certificate");
    let credentials = summary.identity.as_deref().map_or(0, str::len)
        + size_of_val(certificate)
        + certificate.serial.len()
        + 2 * size_of::<usize>() // reference counts of the identity
        + 3 * ALLOCATION;
    // B-tree nodes are half empty at worst. The cache has its own copy of the namespace and the version.
    let key_and_node = 2 * (size_of::<AgentCacheKey>() + size_of::<(Box<str>, Arc<AgentSummary>)>()) + 4 * ALLOCATION;
    let credentials = credentials + size_of_val(settings) + ALLOCATION;
    let total = size_of::<AgentSummary>() + ALLOCATION + ALLOCATION + heap + credentials + key_and_node;
    assert!(total < 1_300, "{total} bytes");
}

/// Returns an Agent whose name ends with this number.
fn descendant(number: u32, namespace: &str, predecessor: u32, access: Option<&str>) -> Value {
    let name = |number: u32| format!("01900000-0000-7000-8000-{number:012}");
    let version = format!("{predecessor}{access:?}");
    let labels = json!({"opamp.dev/predecessor": name(predecessor)});
    json!({"metadata": {"name": name(number), "namespace": namespace, "resourceVersion": version, "labels": labels}, "spec": {"access": access}})
}

fn revoked_numbers(cache: &AgentCache) -> Vec<u8> {
    let revoked =
        cache.all().into_iter().filter(|agent| agent.access == Some(opamp_operator_api::agent::Access::Revoked));
    revoked.map(|agent| agent.uid.as_bytes()[15]).collect()
}

#[test]
fn revocation_reaches_successors_in_any_order_but_not_in_other_namespaces() {
    for (case, namespace, access, expected) in [
        ("the same namespace", "shop", "Revoked", &[1, 2, 3][..]),
        ("the operator's namespace", "opamp-system", "Revoked", &[1, 2, 3]),
        ("another tenant", "bank", "Revoked", &[1]),
        ("a denial", "shop", "Denied", &[]),
    ] {
        let mut agents = [
            descendant(1, namespace, 0, Some(access)),
            descendant(2, "shop", 1, Some("Approved")),
            descendant(3, "shop", 2, None),
        ];
        assert_eq!(revoked_numbers(&AgentCache::with_agents(agents.clone())), expected, "{case}");
        agents.reverse();
        assert_eq!(revoked_numbers(&AgentCache::with_agents(agents)), expected, "{case}, reversed");
    }
}

#[test]
fn certificates_of_successors_stay_revoked_if_the_predecessor_is_deleted_at_once() {
    let cache = AgentCache::with_agents([descendant(1, "shop", 0, Some("Revoked")), descendant(2, "shop", 1, None)]);
    cache.relist([descendant(2, "shop", 1, None)]);
    assert_eq!(revoked_numbers(&cache), [0; 0]);
    assert!(cache.deleted_revoked_agents().deleted_at("shop", uid(OTHER)).is_some());
}

#[test]
fn cycle_of_predecessors_does_not_stop_the_cache() {
    let cache = AgentCache::with_agents([descendant(1, "shop", 2, Some("Revoked")), descendant(2, "shop", 1, None)]);
    assert_eq!(revoked_numbers(&cache), [1, 2]);
}

#[test]
fn large_objects_of_one_namespace_leave_memory_for_the_others() {
    let mut agents = in_all_namespaces();
    agents.budget = MemoryBudget::new(4 << 20);
    let attributes: Value = (0..64).map(|number| (format!("{number:0256}"), "v".repeat(256))).collect();
    let status = json!({"attributes": {"nonIdentifying": attributes}});
    for _ in 0..200 {
        agents.apply(&None, Event::Apply(observed(&InstanceUid::generate().to_string(), "shop", &status)));
    }
    assert_eq!(agents.agents.iter().len(), 200);
    assert!((3 << 20..4 << 20).contains(&agents.budget.used()), "{}", agents.budget.used());
}

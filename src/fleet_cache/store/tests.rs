use opamp_operator_core::revisions::{
    connection_settings::SourceReference,
    credentials::{Credential, CredentialKind},
    revision::{Revision, RevisionEntry, RevisionHash},
};
use serde_json::{Value, json};

use super::*;

fn loaded(name: &str) -> Arc<LoadedRevision> {
    let revision = Revision {
        entries: vec![RevisionEntry {
            name: name.into(),
            selector: None,
            template: opamp_operator_api::remote_config::TemplateMode::Disabled,
            format: opamp_operator_api::remote_config::ConfigFormat::Opaque,
            files: vec![],
            ..RevisionEntry::default()
        }],
        ..Revision::default()
    };
    Arc::new(LoadedRevision::new(revision.hash(), revision))
}

fn short(name: &str) -> String {
    loaded(name).hash().short()
}

fn fleet(version: u64, status: &Value) -> AgentFleet {
    serde_json::from_value(json!({
        "apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleet",
        "metadata": {"name": "edge", "namespace": "telemetry", "uid": "uid-1", "resourceVersion": version.to_string()},
        "spec": {"selector": {}}, "status": status,
    }))
    .unwrap()
}

fn offering(current: &str, epoch: i64) -> Value {
    json!({"currentRevision": short(current), "updateRevision": short(current),
        "rollout": {"phase": "Completed", "internal": {"epoch": epoch, "threshold": "All"}}})
}

fn guard(fleet: AgentFleet) -> GuardedFleet {
    DeserializeGuard(Ok(fleet))
}

fn insert(store: &mut FleetStore, name: &str) -> Result<(), RevisionMismatch> {
    let key = store.missing().into_iter().find(|key| key.short_hash == short(name)).expect(name);
    store.insert_revision(&key, loaded(name))
}

/// Returns the current revision and the epoch of the only fleet.
fn served(store: &FleetStore) -> Option<(RevisionHash, i64)> {
    match &store.fleets.iter().next()?.1.entry.offering {
        Offering::NoRevision | Offering::NotLoaded => None,
        Offering::Revisions(revisions) => Some((revisions.current.as_ref()?.hash(), revisions.rollout_epoch)),
    }
}

#[test]
fn fleet_store_requests_a_missing_revision_then_serves_it() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    store.apply(&None, Event::Apply(guard(fleet(1, &offering("one", 1)))));
    let missing = store.missing();
    let secret = missing.first().unwrap();
    assert_eq!(secret.secret_name(), format!("opamp-revision-edge-{}", short("one")));
    assert_eq!(served(&store), None);
    insert(&mut store, "one").unwrap();
    assert_eq!(served(&store), Some((loaded("one").hash(), 1)));
    assert!(store.missing().is_empty());
    assert!(store.take_changes().is_some());
    assert!(store.take_changes().is_none(), "nothing has changed since");
}

#[test]
fn serves_the_previous_revision_until_the_next_is_loaded() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    store.apply(&None, Event::Apply(guard(fleet(1, &offering("one", 1)))));
    insert(&mut store, "one").unwrap();
    store.apply(&None, Event::Apply(guard(fleet(2, &offering("two", 2)))));
    assert_eq!(served(&store), Some((loaded("one").hash(), 1)), "the epoch does not run ahead");
    insert(&mut store, "two").unwrap();
    assert_eq!(served(&store), Some((loaded("two").hash(), 2)));
    store.apply(&None, Event::Apply(guard(fleet(3, &offering("one", 3)))));
    assert_eq!(store.missing().len(), 1, "the unreferenced revision was dropped");
}

#[test]
fn changed_priority_applies_before_the_next_revision_is_loaded() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    store.apply(&None, Event::Apply(guard(fleet(1, &offering("one", 1)))));
    insert(&mut store, "one").unwrap();
    let mut changed = fleet(2, &offering("two", 2));
    changed.spec.priority = 9;
    store.take_changes();
    store.apply(&None, Event::Apply(guard(changed)));
    let fleets = store.take_changes().unwrap();
    assert_eq!(fleets[0].priority, 9);
    assert_eq!(served(&store), Some((loaded("one").hash(), 1)));
}

#[test]
fn ignores_changed_agent_counts_in_the_fleet_status() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    store.apply(&None, Event::Apply(guard(fleet(1, &offering("one", 1)))));
    insert(&mut store, "one").unwrap();
    store.take_changes();
    let mut counted = fleet(2, &offering("one", 1));
    counted.status.as_mut().unwrap().agents = Some(opamp_operator_api::agent_fleet::AgentCounts::default());
    store.apply(&None, Event::Apply(guard(counted)));
    assert!(store.take_changes().is_none());
}

#[test]
fn rejects_a_revision_with_an_unexpected_hash() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    let mut status = offering("one", 1);
    let forged = format!("{}{}", short("one"), "0".repeat(54));
    status["revisions"] = json!([{"hash": forged, "createdAt": "2026-01-01T00:00:00Z", "outcome": "Completed"}]);
    store.apply(&None, Event::Apply(guard(fleet(1, &status))));
    let key = store.missing().pop_first().unwrap();
    assert_eq!(store.insert_revision(&key, loaded("other")), Err(RevisionMismatch), "another hash");
    assert_eq!(store.insert_revision(&key, loaded("one")), Err(RevisionMismatch), "the status records another hash");
    assert_eq!(served(&store), None);
}

#[test]
fn new_list_removes_missing_fleets_only_in_its_watch_scope() {
    let (telemetry, shop) = (Some("telemetry".to_owned()), Some("shop".to_owned()));
    let mut store = FleetStore::new(&[telemetry.clone(), shop.clone()], MemoryBudget::unlimited());
    let mut elsewhere = fleet(1, &json!(null));
    elsewhere.metadata.namespace = Some("shop".into());
    store.apply(&telemetry, Event::Apply(guard(fleet(1, &json!(null)))));
    store.apply(&shop, Event::Apply(guard(elsewhere)));
    store.apply(&telemetry, Event::Init);
    store.apply(&telemetry, Event::InitDone);
    assert_eq!(store.fleets.iter().map(|(key, _)| key.namespace.as_str()).collect::<Vec<_>>(), ["shop"]);
    store.apply(&shop, Event::Init);
    store.apply(&shop, Event::Init);
    store.apply(&shop, Event::InitDone);
    assert_eq!(store.fleets.iter().count(), 0);
}

#[test]
fn recreated_fleet_does_not_inherit_revisions() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    store.apply(&None, Event::Apply(guard(fleet(1, &offering("one", 1)))));
    insert(&mut store, "one").unwrap();
    let mut recreated = fleet(2, &json!(null));
    recreated.metadata.uid = Some("uid-2".into());
    store.apply(&None, Event::Apply(guard(recreated)));
    assert_eq!(served(&store), None);
}

#[test]
fn invalid_agent_fleet_keeps_the_last_valid_state() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    store.apply(&None, Event::Apply(guard(fleet(1, &offering("one", 1)))));
    insert(&mut store, "one").unwrap();
    let unreadable: GuardedFleet = serde_json::from_value(json!({
        "apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleet",
        "metadata": {"name": "edge", "namespace": "telemetry"}, "spec": {"selector": 1},
    }))
    .unwrap();
    store.apply(&None, Event::Init);
    store.apply(&None, Event::InitApply(unreadable));
    store.apply(&None, Event::InitDone);
    assert_eq!(served(&store), Some((loaded("one").hash(), 1)));
}

#[test]
fn rollout_of_a_newer_version_offers_the_current_revision() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    let record =
        json!({"hash": loaded("two").hash().to_string(), "createdAt": "2026-01-01T00:00:00Z", "outcome": "New"});
    let status = json!({"currentRevision": short("one"), "updateRevision": short("two"), "revisions": [record],
        "rollout": {"phase": "New", "internal": {"epoch": 2, "threshold": "half"}}});
    store.apply(&None, Event::Apply(guard(fleet(1, &status))));
    insert(&mut store, "one").unwrap();
    insert(&mut store, "two").unwrap();
    assert_eq!(served(&store), Some((loaded("one").hash(), 2)));
    assert_eq!(
        store.fleets.iter().next().unwrap().1.referenced.threshold,
        opamp_operator_core::rollout::order::Threshold::Below(0)
    );
}

#[test]
fn refresh_ignores_an_older_resource_version() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    store.apply(&None, Event::Apply(guard(fleet(5, &offering("one", 1)))));
    insert(&mut store, "one").unwrap();
    store.refresh(fleet(4, &json!(null)));
    assert_eq!(served(&store), Some((loaded("one").hash(), 1)));
    store.refresh(fleet(6, &json!(null)));
    assert_eq!(served(&store), None);
}

#[test]
fn delayed_watch_does_not_undo_a_refresh() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    store.apply(&None, Event::Apply(guard(fleet(4, &json!(null)))));
    store.refresh(fleet(6, &offering("one", 1)));
    insert(&mut store, "one").unwrap();
    store.apply(&None, Event::Apply(guard(fleet(5, &json!(null)))));
    assert_eq!(served(&store), Some((loaded("one").hash(), 1)));
}

fn credentials_of(owner: &str, version: u64, value: &'static str) -> Secret {
    let mut owner_fleet = fleet(1, &json!(null));
    owner_fleet.metadata.name = Some(owner.into());
    let reference = SourceReference::secret("edge-token", "header");
    let value = Credential { kind: CredentialKind::Value, value: value.into() };
    let values = BTreeMap::from([(reference.clone(), value)]);
    let mut secret = Credentials::new(owner, &values).to_secret(&owner_fleet, &BTreeSet::from([reference]));
    secret.metadata.resource_version = Some(version.to_string());
    secret
}

/// Returns the credential that the only fleet offers to its agents.
fn token(store: &FleetStore) -> Option<String> {
    let entry = &store.fleets.iter().next()?.1.entry;
    let value = entry.credentials.as_ref()?.get(&SourceReference::secret("edge-token", "header"))?;
    Some(String::from_utf8_lossy(value).into())
}

#[test]
fn fleet_gets_its_credentials_in_any_event_order() {
    for fleet_first in [Some(()), None] {
        let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
        if fleet_first.is_some() {
            store.apply(&None, Event::Apply(guard(fleet(1, &json!(null)))));
            store.take_changes();
        }
        store.apply_credentials(&None, Event::Apply(credentials_of("edge", 1, "one")));
        store.apply(&None, Event::Apply(guard(fleet(2, &json!(null)))));
        assert_eq!(token(&store).as_deref(), Some("one"));
        assert!(store.take_changes().is_some());
    }
}

#[test]
fn detects_rotated_credentials_and_ignores_equal_ones() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    store.apply(&None, Event::Apply(guard(fleet(1, &json!(null)))));
    store.apply_credentials(&None, Event::Apply(credentials_of("edge", 1, "one")));
    store.take_changes();
    store.apply_credentials(&None, Event::Apply(credentials_of("edge", 2, "one")));
    assert!(store.take_changes().is_none());
    store.apply_credentials(&None, Event::Apply(credentials_of("edge", 3, "two")));
    assert_eq!((token(&store).as_deref(), store.take_changes().is_some()), (Some("two"), true));
}

#[test]
fn deleted_credentials_secret_keeps_the_previous_values() {
    let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
    store.apply(&None, Event::Apply(guard(fleet(1, &json!(null)))));
    store.apply_credentials(&None, Event::Apply(credentials_of("edge", 1, "one")));
    store.apply_credentials(&None, Event::Delete(credentials_of("edge", 3, "one")));
    store.apply(&None, Event::Apply(guard(fleet(2, &json!(null)))));
    assert_eq!(token(&store).as_deref(), Some("one"), "deleted");
    store.apply_credentials(&None, Event::Apply(credentials_of("core", 4, "two")));
    assert_eq!(token(&store).as_deref(), Some("one"), "another fleet's");
}

#[test]
fn credentials_pay_for_their_texts_to_redact_while_they_exist() {
    let texts: Vec<_> = (0..100_000).map(|number| format!("{number:06}")).collect();
    let owner = json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleet", "name": "edge", "uid": "1"});
    let metadata = json!({"namespace": "shop", "name": "a", "ownerReferences": [owner]});
    let data = json!({"redacted.json": k8s_openapi::ByteString(json!(texts).to_string().into())});
    let secret: Secret = serde_json::from_value(json!({"metadata": metadata, "data": data})).unwrap();
    let budget = MemoryBudget::unlimited();
    let (kept, allocated) = input_cost::kept_memory(|| load_credentials(secret.clone(), &budget));
    assert!(budget.used() >= allocated, "{} for {allocated}", budget.used());
    drop(kept);
    assert_eq!(budget.used(), 0);
}

#[test]
fn credentials_that_did_not_fit_are_loaded_once_there_is_room() {
    let budget = MemoryBudget::new(1 << 20);
    let mut store = FleetStore::new(&[None], budget.clone());
    store.apply(&None, Event::Apply(guard(fleet(1, &json!(null)))));
    store.apply_credentials(&None, Event::Apply(credentials_of("edge", 1, "one")));
    store.take_changes();
    let mut others = credentials_account(&budget, &ObjectKey::new("telemetry", "others")).empty();
    others.record(1 << 20);
    store.apply_credentials(&None, Event::Apply(credentials_of("edge", 2, "two")));
    assert!(!store.retry_credentials());
    assert_eq!(token(&store).as_deref(), Some("one"));
    drop(others);
    assert!(store.retry_credentials());
    assert_eq!(token(&store).as_deref(), Some("two"));
}

#[test]
fn deleted_fleet_is_not_served_while_a_finalizer_keeps_it() {
    let mut deleted = fleet(2, &offering("one", 1));
    deleted.metadata.deletion_timestamp = serde_json::from_value(json!("2026-11-29T00:00:00Z")).unwrap();
    for (case, events) in [
        ("watched", vec![Event::Apply(guard(deleted.clone()))]),
        ("listed", vec![Event::Init, Event::InitApply(guard(deleted.clone())), Event::InitDone]),
    ] {
        let mut store = FleetStore::new(&[None], MemoryBudget::unlimited());
        store.apply(&None, Event::Apply(guard(fleet(1, &offering("one", 1)))));
        store.take_changes();
        for event in events {
            store.apply(&None, event);
        }
        assert_eq!(store.take_changes().map(|fleets| fleets.len()), Some(0), "{case}");
    }
}

use std::{collections::BTreeMap, sync::Arc};

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use opamp_operator_api::remote_config::RemoteConfig;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::{
    agent_facts::{Coverage, News},
    fixtures::{facts, member, with},
    fleets::history_secret::{FleetHistory, HISTORY_KEY},
    revisions::{
        compile::{NamedInputs, compile},
        references::ResolvedReferences,
        revision::{Revision, SecretContent},
        validation::collector_config::Warning,
    },
    rollout::order::Bucket,
};

const NOON: Timestamp = Timestamp::constant(1_800_000_000, 0);
const STARTED: [&str; 1] = ["RevisionCreated"];
const STARTED_WITH_MEMBERS: [&str; 2] = ["RevisionCreated", "StepReached"];
const LATER: Timestamp = Timestamp::constant(1_800_000_600, 0);

/// Returns the compiled inputs of a fleet that has one file with this body.
fn offering(body: &str) -> CompilationResult {
    let spec = serde_json::from_value(json!({"files": [{"name": "x", "body": body}]})).expect("a spec");
    let remote_configs = BTreeMap::from([("base".to_owned(), Arc::new(RemoteConfig::new("base", spec)))]);
    let spec = serde_json::from_value(json!({"selector": {}, "remoteConfigs": [{"name": "base"}]})).expect("a spec");
    let named = NamedInputs { remote_configs, ..NamedInputs::default() };
    compile(&spec, &named, &ResolvedReferences::new(), None, SecretContent::Offered)
}

fn faulty() -> CompilationResult {
    Err(vec![(FleetReason::FileNameClash, "the file \"x\" twice".into())])
}

/// The part of the API server that stores one fleet.
struct World {
    fleet: AgentFleet,
    stored: BTreeMap<String, String>,
    history: StoredHistory,
    loaded: Vec<Arc<LoadedRevision>>,
    rotated_secrets: BTreeMap<String, BTreeSet<String>>,
    credentials: CredentialsPlan,
    members: Vec<Arc<AgentFacts>>,
    without_object: usize,
    coverage: Coverage,
    enrollment: Vec<(FleetReason, String)>,
    policy: Policy,
}

impl World {
    fn new() -> Self {
        let spec = json!({"selector": {}, "enrollment": {"methods": ["Anonymous"]}, "revisionHistoryLimit": 2,
            "rollout": {"steps": [{"agents": "100%"}]}});
        let mut fleet = AgentFleet::new("edge", serde_json::from_value(spec).expect("a spec"));
        fleet.metadata.namespace = Some("telemetry".into());
        fleet.metadata.uid = Some("0c1d2e3f-0000-0000-0000-000000000000".into());
        fleet.metadata.generation = Some(1);
        // The fleet is not new, so it does not wait for agents to join.
        let rollout = json!({"phase": "Completed", "internal": {"epoch": 1, "threshold": "All"}});
        fleet.status =
            Some(serde_json::from_value(json!({"observedGeneration": -1, "rollout": rollout})).expect("a status"));
        let policy = Policy {
            anonymous: ["telemetry".to_owned()].into_iter().collect(),
            secrets: SecretContent::Offered,
            ..Policy::default()
        };
        Self {
            fleet,
            stored: BTreeMap::new(),
            history: StoredHistory::Missing,
            loaded: Vec::new(),
            rotated_secrets: BTreeMap::new(),
            credentials: CredentialsPlan::default(),
            members: Vec::new(),
            without_object: 0,
            coverage: Coverage::Complete,
            enrollment: Vec::new(),
            policy,
        }
    }

    fn plan(&self, result: &CompilationResult, now: Timestamp) -> AgentFleetPlan {
        let affected = |agent: &Arc<AgentFacts>| AffectedAgent {
            agent: Arc::clone(agent),
            bucket: Bucket::of(&agent.uid, ""),
            gets_settings: false,
            changed_kinds: 1,
            error: None,
        };
        let affected: Vec<_> = self.members.iter().map(affected).collect();
        let observed = ObservedFleetState {
            answers: &[],
            inputs: result,
            commit: None,
            credentials: &self.credentials,
            history: &self.history,
            loaded: &self.loaded,
            rotated_secrets: &self.rotated_secrets,
            rotated: None,
            hold: None,
            other_fleets: 0,
            stored: &self.stored,
            members: &self.members,
            affected: Some(&affected),
            leading_since: NOON,
            unchanged: None,
            news: &News { coverage: self.coverage, ..News::complete(now) },
            without_object: self.without_object,
            enrollment: &self.enrollment,
            policy: &self.policy,
        };
        plan(&self.fleet, &observed, now).0
    }

    fn apply(&mut self, plan: AgentFleetPlan) {
        let AgentFleetPlan { credentials: _, create, status, history, obsolete } = plan;
        for secret in create {
            self.stored.insert(secret.name_any(), String::new());
        }
        if let Some(secret) = history {
            let history = FleetHistory::parse(&secret.data.expect("data")[HISTORY_KEY].0).map(Box::new);
            self.history = StoredHistory::Found { version: String::new(), history };
        }
        if let Some(status) = status {
            let mut merged = serde_json::to_value(&self.fleet.status).expect("JSON");
            merge_patch(&mut merged, &status.patch);
            self.fleet.status = Some(serde_json::from_value(merged).expect("a status"));
        }
        self.stored.retain(|name, _| obsolete.iter().all(|(obsolete, _)| obsolete != name));
    }

    /// Plans and applies the plan. Returns the reasons of the events.
    fn reconcile(&mut self, result: &CompilationResult, now: Timestamp) -> Vec<&'static str> {
        let plan = self.plan(result, now);
        let events = plan.status.iter().flat_map(|update| &update.events).map(|event| event.reason).collect();
        self.apply(plan);
        // The first plan of an attempt does not know the affected agents yet.
        if self.fleet.rollout_phase() == RolloutPhase::Progressing {
            self.apply(self.plan(result, now));
        }
        assert_eq!(
            self.plan(result, now + SignedDuration::from_secs(9)),
            AgentFleetPlan::default(),
            "the second plan is empty"
        );
        events
    }

    /// Gives the fleet ten members, of which `failed` have failed and `awaited` have not answered yet.
    fn count(&mut self, failed: u32, awaited: u32) {
        self.set_members(10, failed, awaited);
    }

    fn set_members(&mut self, total: u32, failed: u32, awaited: u32) {
        let hash = self.status().update_revision.unwrap_or_default();
        let members = (0..total).map(|number| {
            let mut member = member(number);
            member["status"]["revision"] = json!({"hash": hash, "fleetUID": self.fleet.uid(), "epoch": 99});
            member["status"]["attributes"] = json!({"nonIdentifying": {"host.name": format!("web-{number}")}});
            let reason = if number < failed { "ConfigFailed" } else { "Pending" };
            if number < failed + awaited { with(member, 2, "False", reason) } else { member }
        });
        self.members = facts(members);
    }

    fn status(&self) -> AgentFleetStatus {
        self.fleet.status.clone().expect("a status")
    }

    fn conditions(&self) -> Vec<String> {
        let conditions = self.status().conditions;
        conditions.iter().map(|it| format!("{}={} {}", it.type_, it.status, it.reason)).collect()
    }
}

/// Applies a merge patch (RFC 7386 section 2).
fn merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in patch {
        if value.is_null() {
            target.as_object_mut().expect("an object").remove(key);
        } else {
            merge_patch(&mut target[key], value);
        }
    }
}

fn hash_of(result: &CompilationResult) -> String {
    result.as_ref().expect("a revision").revision.hash().to_string()
}

#[test]
fn new_revision_is_stored_and_offered_to_all_agents() {
    let mut world = World::new();
    let first = offering("1");
    let plan = world.plan(&first, NOON);
    assert!(plan.create.len() == 1 && plan.status.is_some());
    assert_eq!(world.reconcile(&first, NOON), STARTED);
    let status = world.status();
    let short = hash_of(&first)[..10].to_owned();
    assert_eq!((status.current_revision, status.update_revision), (Some(short.clone()), Some(short)));
    let rollout = status.rollout.expect("a rollout");
    assert_eq!((rollout.phase, rollout.internal.threshold.as_str()), (RolloutPhase::Completed, "All"));
    assert_eq!(status.observed_generation, 1);
    assert_eq!(world.conditions(), ["Ready=True Untried"]);
    assert_eq!(world.reconcile(&offering("2"), LATER), STARTED);
    assert_eq!(world.status().rollout.map(|next| next.internal.attempt_epoch), Some(rollout.internal.epoch + 1));
}

#[test]
fn new_revision_resets_the_up_to_date_counter() {
    let mut world = World::new();
    world.reconcile(&offering("1"), NOON);
    world.set_members(20, 0, 0);
    world.reconcile(&offering("1"), NOON);
    assert_eq!(world.status().agents.map(|agents| agents.up_to_date), Some(20));
    world.reconcile(&offering("2"), LATER);
    let agents = world.status().agents.expect("counters");
    assert_eq!((agents.matched, agents.up_to_date), (20, 0), "no member has the new revision");
}

const ROLLING_OUT: [&str; 2] = ["Ready=False RollingOut", "Reconciling=True RollingOut"];
const AGENTS_FAILED: [&str; 2] = ["Ready=False AgentsFailed", "Stalled=True AgentsFailed"];

#[test]
fn fleet_becomes_ready_after_all_agents_answer_and_stays_ready() {
    let mut world = World::new();
    world.count(0, 0);
    assert_eq!(world.reconcile(&offering("1"), NOON), STARTED_WITH_MEMBERS);
    assert_eq!(world.conditions(), ROLLING_OUT, "no member has answered yet");
    world.count(0, 1);
    assert_eq!(world.reconcile(&offering("1"), NOON), [""; 0]);
    assert_eq!(world.conditions(), ROLLING_OUT);
    world.count(0, 0);
    assert_eq!(world.reconcile(&offering("1"), NOON), ["Completed"]);
    assert_eq!(world.conditions(), ["Ready=True Completed"]);
    world.count(0, 5);
    assert_eq!(world.reconcile(&offering("1"), LATER), [""; 0]);
    assert_eq!(world.conditions(), ["Ready=True Completed"], "members that join later do not matter");
}

#[test]
fn new_fleet_is_not_ready_while_agents_are_joining() {
    let mut world = World::new();
    world.fleet.status.as_mut().expect("a status").rollout = None;
    for (seconds, expected) in
        [(0, "Ready=False Progressing"), (4, "Ready=False Progressing"), (5, "Ready=True Untried")]
    {
        let now = NOON + SignedDuration::from_secs(seconds);
        world.apply(world.plan(&offering("1"), now));
        assert_eq!(world.conditions()[0], expected, "{seconds}");
    }
}

#[test]
fn rollout_completes_after_10_minutes_without_answers() {
    let mut world = World::new();
    world.count(0, 10);
    world.reconcile(&offering("1"), NOON);
    world.count(0, 1);
    for (seconds, expected) in [(599, RolloutPhase::Progressing), (600, RolloutPhase::Completed)] {
        let plan = world.plan(&offering("1"), NOON + SignedDuration::from_secs(seconds));
        world.apply(plan);
        assert_eq!(world.status().rollout.map(|rollout| rollout.phase), Some(expected), "{seconds}");
    }
}

#[test]
fn failed_agents_stall_the_fleet_and_publish_one_event() {
    let mut world = World::new();
    world.reconcile(&offering("1"), NOON);
    let mut messages = BTreeSet::new();
    for (failed, awaited, events) in [(1, 9, &["AgentsFailed"][..]), (4, 6, &[]), (10, 0, &[])] {
        world.count(failed, awaited);
        assert_eq!(world.reconcile(&offering("1"), NOON), events, "{failed}");
        assert_eq!(world.conditions(), AGENTS_FAILED, "{failed}");
        messages.insert(world.status().conditions[0].message.clone());
    }
    let revision = hash_of(&offering("1"))[..10].to_owned();
    let expected =
        format!("no such exporter; revision {revision} fails on web-0 (01900000-0000-7000-8000-000000000000)");
    assert_eq!(messages, BTreeSet::from([expected]), "the number of agents is not in it");

    assert_eq!(world.reconcile(&offering("2"), LATER), STARTED_WITH_MEMBERS);
    assert_eq!(world.conditions(), ROLLING_OUT, "another revision has not failed yet");
    world.count(0, 0);
    assert_eq!(world.reconcile(&offering("2"), LATER), ["Completed"]);
}

#[test]
fn fleet_is_ready_with_up_to_two_percent_failed_agents() {
    for (matched, failed, expected) in
        [(1, 1, false), (10, 0, true), (49, 1, false), (50, 1, true), (99, 2, false), (100, 2, true), (100, 3, false)]
    {
        let mut world = World::new();
        world.reconcile(&offering("1"), NOON);
        world.set_members(matched, failed, 0);
        world.reconcile(&offering("1"), NOON);
        let is_ready = world.conditions() == ["Ready=True Completed"];
        assert_eq!(is_ready, expected, "{failed} of {matched}");
    }
}

#[test]
fn unchanged_content_updates_only_the_observed_generation() {
    let mut world = World::new();
    world.reconcile(&offering("1"), NOON);
    assert_eq!(world.plan(&offering("1"), LATER), AgentFleetPlan::default());
    world.fleet.metadata.generation = Some(2);
    let plan = world.plan(&offering("1"), LATER);
    let StatusUpdate { patch, events } = plan.status.expect("a patch");
    assert_eq!((plan.create.len(), events.len()), (0, 0));
    let fields: Vec<_> = patch.as_object().expect("an object").keys().collect();
    assert_eq!(fields, ["conditions", "observedGeneration"]);
}

#[test]
fn revision_with_warnings_is_offered_and_status_lists_the_warnings() {
    let mut world = World::new();
    let mut result = offering("1");
    result.as_mut().expect("a revision").warnings =
        vec![Warning { remote_config: "base".into(), message: "line 3 uses kafka".into(), ..Warning::default() }];
    world.reconcile(&result, NOON);
    assert_eq!(world.conditions(), ["Ready=True Untried"]);
    assert_eq!(world.status().warnings, ["RemoteConfig base, line 3 uses kafka"]);
    assert!(world.status().conditions[0].message.ends_with("; warning: RemoteConfig base, line 3 uses kafka"));
    world.reconcile(&faulty(), LATER);
    assert_eq!(world.status().warnings.len(), 1, "the revision with the warning stays on offer");
    world.reconcile(&offering("2"), LATER);
    assert_eq!(world.status().warnings, [""; 0]);
}

#[test]
fn invalid_inputs_keep_the_last_valid_revision() {
    let mut world = World::new();
    assert_eq!(world.reconcile(&faulty(), NOON), ["FileNameClash"]);
    assert_eq!((world.status().current_revision, world.stored.len()), (None, 0));
    world.reconcile(&offering("1"), NOON);
    world.fleet.metadata.generation = Some(2);
    assert_eq!(world.reconcile(&faulty(), LATER), ["FileNameClash"]);
    let status = world.status();
    assert_eq!(status.current_revision.as_deref(), Some(&hash_of(&offering("1"))[..10]));
    assert_eq!((status.observed_generation, world.stored.len()), (2, 1));
    assert_eq!(world.conditions(), ["Ready=False FileNameClash", "Stalled=True FileNameClash"]);
    let ready = &status.conditions[0];
    assert!(ready.message.starts_with("the file \"x\" twice; revision "), "{}", ready.message);
    assert_eq!(ready.observed_generation, Some(2));
    assert_eq!(world.reconcile(&offering("1"), LATER), ["Untried"]);
    assert_eq!(world.status().rollout.map(|rollout| rollout.internal.attempt_epoch), Some(2), "no new rollout");
}

#[test]
fn other_fleet_faults_set_ready_false_but_do_not_block_revisions() {
    for (case, change, expected) in [
        (
            "not permitted here",
            (|world| world.policy = Policy::default()) as fn(&mut World),
            &["Ready=False AnonymousNotAllowed", "Stalled=True AnonymousNotAllowed"][..],
        ),
        ("too many objects", |world| world.without_object = 7, &["Ready=True Untried"]),
        (
            "a value is missing",
            |world| world.credentials.not_ready = Some("edge".into()),
            &["Ready=False ConnectionSettingsNotReady", "Reconciling=True ConnectionSettingsNotReady"],
        ),
        (
            "an unusable CA",
            |world| world.enrollment = vec![(FleetReason::ClientCaNotUsable, "it does not exist".into())],
            &["Ready=False ClientCaNotUsable", "Reconciling=True ClientCaNotUsable"],
        ),
        (
            "an unusable issuer",
            |world| world.enrollment = vec![(FleetReason::IssuerNotUsable, "cert-manager is not installed".into())],
            &["Ready=False IssuerNotUsable", "Reconciling=True IssuerNotUsable"],
        ),
        (
            "no enrollment method",
            |world| world.fleet.spec.enrollment.methods = Some(Vec::new()),
            &["Ready=True Untried"],
        ),
    ] {
        let mut world = World::new();
        change(&mut world);
        world.reconcile(&offering("1"), NOON);
        assert_eq!(world.conditions(), expected, "{case}");
        assert!(world.status().current_revision.is_some(), "{case}");
    }
}

#[test]
fn fleet_becomes_ready_again_when_its_issuer_is_usable() {
    let mut world = World::new();
    world.reconcile(&offering("1"), NOON);
    world.enrollment = vec![(FleetReason::IssuerNotUsable, "cert-manager is not installed".into())];
    assert_eq!(world.reconcile(&offering("1"), NOON), ["IssuerNotUsable"]);
    assert_eq!(world.status().conditions[0].message, "cert-manager is not installed");
    world.enrollment.clear();
    assert_eq!(world.reconcile(&offering("1"), LATER), ["Untried"]);
    assert_eq!(world.conditions(), ["Ready=True Untried"]);
}

#[test]
fn revision_history_respects_its_limit_and_keeps_the_current_revision() {
    let mut world = World::new();
    for body in ["1", "2", "3", "4"] {
        world.reconcile(&offering(body), NOON);
    }
    let hashes = |world: &World| world.status().revisions.into_iter().map(|it| it.hash).collect::<Vec<_>>();
    assert_eq!(hashes(&world), [hash_of(&offering("4")), hash_of(&offering("3")), hash_of(&offering("2"))]);
    let stored: BTreeSet<_> = world.stored.keys().cloned().collect();
    let expected: BTreeSet<_> = hashes(&world).iter().map(|hash| secret_of(&world.fleet, hash)).collect();
    assert_eq!(stored, expected);
    world.reconcile(&offering("2"), LATER);
    assert_eq!(hashes(&world), [hash_of(&offering("2")), hash_of(&offering("4")), hash_of(&offering("3"))]);
    assert_eq!(world.status().revisions[0].created_at, Time(NOON), "it was not made a second time");
    world.fleet.spec.revision_history_limit = 0;
    world.reconcile(&offering("2"), LATER);
    assert_eq!((hashes(&world), world.stored.len()), (vec![hash_of(&offering("2"))], 1));
}

#[test]
fn restores_deleted_revision_secret() {
    let mut world = World::new();
    world.reconcile(&offering("1"), NOON);
    world.stored.clear();
    let plan = world.plan(&offering("1"), LATER);
    assert!(plan.create.len() == 1 && plan.status.is_none());
    assert!(world.plan(&faulty(), LATER).create.is_empty());
}

#[test]
fn deleted_revision_is_stored_again_from_memory_or_else_reported() {
    let mut world = World::new();
    let first = offering("1");
    world.reconcile(&first, NOON);
    let (hash, revision) = Revision::from_secret(&first.unwrap().revision.to_secret(&world.fleet)).unwrap();
    world.stored.clear();
    world.fleet.spec.rollout.paused = true;
    world.apply(world.plan(&offering("2"), LATER));
    assert_eq!(world.conditions()[0], "Ready=False RevisionLost");
    world.loaded = vec![Arc::new(LoadedRevision::new(hash, revision))];
    world.reconcile(&offering("2"), LATER);
    assert_eq!((world.conditions()[0].as_str(), world.stored.len()), ("Ready=False Paused", 1));
}

#[test]
fn pinned_fleet_names_the_secret_that_waits_and_the_command_for_it() {
    let mut world = World::new();
    world.reconcile(&offering("1"), NOON);
    world.fleet.spec.revision = world.status().current_revision;
    world.rotated_secrets.insert(world.status().current_revision.unwrap(), ["backend".into()].into());
    world.reconcile(&offering("2"), LATER);
    assert_eq!(world.conditions(), ["Ready=False SecretWaiting"]);
    let message = &world.status().conditions[0].message;
    assert!(message.starts_with("Secret backend has a new value") && message.contains("rollout=rotate-"), "{message}");
}

#[test]
fn rollout_names_a_secret_only_if_it_does_not_bring_its_new_value() {
    let mut world = World::new();
    world.reconcile(&offering("1"), NOON);
    world.count(0, 0);
    world.reconcile(&offering("1"), NOON);
    world.rotated_secrets.insert(world.status().current_revision.unwrap(), ["backend".into()].into());
    world.reconcile(&offering("2"), LATER);
    assert_eq!(world.status().waiting_secrets, [""; 0]);
    world.fleet.spec.rollout.paused = true;
    world.reconcile(&offering("2"), LATER);
    assert_eq!(world.status().waiting_secrets, ["backend"]);
}

#[test]
fn current_revision_is_kept_without_its_history_record() {
    let mut world = World::new();
    world.reconcile(&offering("1"), NOON);
    world.reconcile(&offering("2"), NOON);
    world.fleet.status.as_mut().expect("a status").revisions.remove(0);
    assert_eq!(world.plan(&faulty(), LATER).obsolete, [], "it is still offered");
}

#[test]
fn empty_fleet_status_does_not_delete_revisions() {
    let mut world = World::new();
    world.reconcile(&offering("1"), NOON);
    world.fleet.status = World::new().fleet.status;
    assert_eq!(world.plan(&faulty(), LATER).obsolete, []);
}

#[test]
fn ready_message_reports_an_invalid_rollout_command() {
    let mut world = World::new();
    world.fleet.annotations_mut().insert(ROLLOUT_ANNOTATION.into(), "retry".into());
    world.reconcile(&offering("1"), NOON);
    assert!(world.status().conditions[0].message.contains("(annotation opamp.dev/rollout has no effect"));
}

#[test]
fn fleet_reconcile_skips_fleets_being_deleted() {
    let mut world = World::new();
    world.fleet.metadata.deletion_timestamp = Some(Time(NOON));
    assert_eq!(world.plan(&offering("1"), NOON), AgentFleetPlan::default());
}

proptest! {
    /// After any change, a single plan is enough, and the offered revision exists.
    #[test]
    fn fleet_plan_is_empty_after_it_was_applied(
        steps in prop::collection::vec((0..4_u8, 0..3_u32, 0..3_i32, any::<bool>()), 1..12)
    ) {
        let mut world = World::new();
        for (step, (body, matched, limit, is_full)) in steps.into_iter().enumerate() {
            let result = if body == 0 { faulty() } else { offering(&body.to_string()) };
            world.set_members(matched, 0, 0);
            world.fleet.spec.revision_history_limit = limit;
            world.without_object = usize::from(is_full);
            let epoch = world.status().rollout.map_or(0, |rollout| rollout.internal.epoch);
            let now = NOON + SignedDuration::from_mins(i64::try_from(step).unwrap_or_default());
            world.reconcile(&result, now);
            let status = world.status();
            prop_assert!(status.rollout.map_or(0, |rollout| rollout.internal.epoch) >= epoch);
            prop_assert!(status.revisions.len() <= usize::try_from(limit).unwrap_or_default() + 2);
            for record in &status.revisions {
                let name = secret_of(&world.fleet, &record.hash);
                prop_assert!(world.stored.contains_key(&name));
            }
            prop_assert_eq!(world.stored.len(), status.revisions.len());
        }
    }
}

#[test]
fn members_without_an_object_stay_counted_until_the_leader_has_heard_from_all_replicas() {
    let mut world = World::new();
    for (known, coverage, expected) in
        [(7, Coverage::Complete, Some(7)), (0, Coverage::Partial, Some(7)), (0, Coverage::Complete, None)]
    {
        world.without_object = known;
        world.coverage = coverage;
        world.apply(world.plan(&offering("first"), NOON));
        assert_eq!(world.fleet.status.clone().unwrap().agents.unwrap().without_object, expected, "{coverage:?}");
    }
}

#[test]
fn fleet_names_memory_as_the_cause_of_unknown_members() {
    let mut world = World::new();
    world.reconcile(&offering("first"), NOON);
    world.count(0, 0);
    for (doubt, names_memory) in [(Doubt::NoNews, false), (Doubt::NoMemory, true)] {
        Arc::make_mut(&mut world.members[0]).doubt = Some(doubt);
        world.apply(world.plan(&offering("first"), NOON));
        let ready = world.status().conditions.into_iter().find(|it| it.type_ == "Ready").unwrap();
        assert_eq!(ready.reason, "AgentsUnknown");
        assert_eq!(ready.message.starts_with("the operator lacks memory"), names_memory, "{}", ready.message);
    }
}

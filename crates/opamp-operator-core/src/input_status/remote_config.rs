//! Plans what to write for a RemoteConfig, based on its observed state. This module does no I/O.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use opamp_operator_api::{
    condition::{ConditionStatus, ConditionType, find, merge, with_warnings},
    reasons::{RemoteConfigReason, readiness_conditions},
    remote_config::{RemoteConfig, RemoteConfigResourceStatus},
};

use crate::{
    revisions::Inspection,
    rollout::readiness::RolloutVerdict,
    status_update::{MAX_LISTED_FLEETS, StatusUpdate, transition},
};

/// Maximum number of warnings in the status. The schema has the same limit.
const MAX_WARNINGS: usize = 8;

/// The validation result of the files. It does not contain their bodies, because it is kept until the RemoteConfig
/// changes.
#[derive(Clone, Debug)]
pub struct InspectionSummary {
    reasons: Vec<(RemoteConfigReason, String)>,
    /// A status with the description of the files, if all of them are valid.
    files: Option<RemoteConfigResourceStatus>,
}

impl InspectionSummary {
    /// Creates the result of a validation.
    #[must_use]
    pub fn of(inspection: &Inspection) -> Self {
        let files = || RemoteConfigResourceStatus {
            hash: inspection.hash().map(|hash| hash.short()),
            size: i64::try_from(inspection.bytes()).ok(),
            files: inspection.file_statuses(),
            ..RemoteConfigResourceStatus::default()
        };
        Self { reasons: inspection.reasons(), files: inspection.findings().is_empty().then(files) }
    }
}

/// A fleet that names the RemoteConfig.
#[derive(Clone, Debug, Default)]
pub struct UsingFleet {
    /// The name of the fleet.
    pub name: String,
    /// The possible mistakes that the fleet has found in the files.
    pub warnings: Vec<String>,
    /// How the members of the fleet respond to the files.
    pub verdict: RolloutVerdict,
    /// When the last rollout of the fleet started.
    pub rollout_started_at: Option<Timestamp>,
}

/// Plans the status and events of a RemoteConfig. `fleets` are all fleets that name it, sorted by name.
///
/// While a file is missing or invalid, the status still describes the last valid files, because fleets still offer
/// them.
#[must_use]
pub fn plan(
    remote_config: &RemoteConfig,
    summary: &InspectionSummary,
    fleets: &[UsingFleet],
    now: Timestamp,
) -> Option<StatusUpdate> {
    if remote_config.metadata.deletion_timestamp.is_some() {
        return None;
    }
    let previous = remote_config.status.clone().unwrap_or_default();
    let mut status = previous.clone();
    status.observed_generation = remote_config.metadata.generation.unwrap_or_default();
    status.fleets = fleets.iter().take(MAX_LISTED_FLEETS).map(|it| it.name.clone()).collect();
    let warnings: BTreeSet<&String> = fleets.iter().flat_map(|it| &it.warnings).collect();
    status.warnings = warnings.into_iter().take(MAX_WARNINGS).cloned().collect();
    if let Some(RemoteConfigResourceStatus { hash, size, files, .. }) = &summary.files {
        (status.hash, status.size, status.files) = (hash.clone(), *size, files.clone());
    }
    let mut reasons = summary.reasons.clone();
    if let [(reason @ RemoteConfigReason::Valid, message)] = &mut reasons[..] {
        let (found, text) =
            not_ready_reason(&previous, &status, fleets).unwrap_or_else(|| (*reason, std::mem::take(message)));
        (*reason, *message) = (found, with_warnings(text, &status.warnings));
    }
    let findings = readiness_conditions(&reasons);
    let event = transition(&previous.conditions, &findings);
    status.conditions = merge(&previous.conditions, findings, Some(status.observed_generation), now);
    // `not_ready_reason` compares the transition time of `Ready` with the start of rollouts, so the time must belong to
    // the current files and fleets.
    if !is_same(&previous, &status) || previous.fleets != status.fleets {
        status.conditions.iter_mut().take(1).for_each(|ready| ready.last_transition_time = Time(now));
    }
    StatusUpdate::between(&previous, &status, event)
}

/// Returns why valid files are not `Ready`: members of a fleet have rejected them, or have not all answered yet.
///
/// After a fleet has accepted the files, its later rollouts are about other files. They neither delay `Ready` nor count
/// as a fault of these files.
fn not_ready_reason(
    previous: &RemoteConfigResourceStatus,
    status: &RemoteConfigResourceStatus,
    fleets: &[UsingFleet],
) -> Option<(RemoteConfigReason, String)> {
    let ready = find(&previous.conditions, ConditionType::Ready);
    let ready = ready.filter(|ready| is_same(previous, status) && ready.status == ConditionStatus::True.as_str());
    let reasons = fleets.iter().filter_map(|it| {
        let accepted_at =
            ready.filter(|_| previous.fleets.contains(&it.name)).map(|ready| ready.last_transition_time.0);
        let (reason, why) = match (&it.verdict, accepted_at) {
            (RolloutVerdict::Accepted, _) | (RolloutVerdict::Pending(_) | RolloutVerdict::Frozen(_), Some(_)) => {
                return None;
            }
            (RolloutVerdict::Rejected(_), Some(time)) if it.rollout_started_at > Some(time) => return None,
            (RolloutVerdict::Rejected(why), _) => (RemoteConfigReason::AgentsFailed, why),
            (RolloutVerdict::Pending(why), None) => (RemoteConfigReason::RollingOut, why),
            (RolloutVerdict::Frozen(why), None) => (RemoteConfigReason::Frozen, why),
        };
        Some((reason, format!("fleet {}: {why}", it.name)))
    });
    reasons.min_by_key(|(reason, _)| *reason)
}

/// Returns whether two statuses describe the same files.
fn is_same(one: &RemoteConfigResourceStatus, other: &RemoteConfigResourceStatus) -> bool {
    one.observed_generation == other.observed_generation && one.hash == other.hash
}

#[cfg(test)]
mod tests {

    use serde_json::{Value, json};

    use super::*;
    use crate::revisions::{
        inspect,
        references::{ResolvedReferences, SourceReference, UnresolvedReference},
    };

    const NOON: Timestamp = Timestamp::constant(1_800_000_000, 0);

    fn remote_config(body: &str, status: &Value) -> RemoteConfig {
        serde_json::from_value(json!({
            "apiVersion": "opamp.dev/v1alpha1",
            "kind": "RemoteConfig",
            "metadata": {"name": "base", "namespace": "telemetry", "generation": 3},
            "spec": {"format": "OpenTelemetryCollector", "files": [{"name": "collector.yaml", "body": body}]},
            "status": status,
        }))
        .expect("a RemoteConfig")
    }

    fn summary(remote_config: &RemoteConfig) -> InspectionSummary {
        InspectionSummary::of(&inspect(&remote_config.spec, &ResolvedReferences::new()))
    }

    /// Returns the status after a plan, and the reasons of its events. A plan never removes a field from a valid
    /// status, so it is enough to replace single fields.
    fn applied(
        remote_config: &RemoteConfig,
        summary: &InspectionSummary,
        fleets: &[&str],
    ) -> (Value, Vec<&'static str>) {
        let fleets: Vec<UsingFleet> =
            fleets.iter().map(|name| UsingFleet { name: (*name).into(), ..UsingFleet::default() }).collect();
        applied_in(remote_config, summary, &fleets)
    }

    fn applied_in(
        remote_config: &RemoteConfig,
        summary: &InspectionSummary,
        fleets: &[UsingFleet],
    ) -> (Value, Vec<&'static str>) {
        let plan = plan(remote_config, summary, fleets, NOON).unwrap_or_default();
        let mut status = serde_json::to_value(&remote_config.status).expect("JSON");
        for (field, value) in plan.patch.as_object().into_iter().flatten() {
            status[field] = value.clone();
        }
        let mut after = remote_config.clone();
        after.status = Some(serde_json::from_value(status.clone()).expect("a status"));
        let again = self::plan(&after, summary, fleets, NOON + jiff::SignedDuration::from_secs(9));
        assert_eq!(again, None, "the second plan is empty");
        (status, plan.events.iter().map(|event| event.reason).collect())
    }

    fn conditions(status: &Value) -> Vec<String> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let conditions = status["conditions"].as_array().expect("conditions");
        conditions.iter().map(|it| format!("{}={}", text(&it["type"]), text(&it["reason"]))).collect()
    }

    #[test]
    fn valid_remote_config_is_ready_and_lists_files_and_fleets() {
        let good = remote_config("receivers: {otlp: }", &json!({"observedGeneration": -1}));
        let (status, events) = applied(&good, &summary(&good), &["core", "edge"]);
        assert_eq!(conditions(&status), ["Ready=Valid"]);
        assert_eq!((&status["observedGeneration"], &status["size"]), (&json!(3), &json!(19)));
        assert_eq!(status["fleets"], json!(["core", "edge"]));
        assert_eq!(status["files"][0]["name"], "collector.yaml");
        assert_eq!(status["hash"].as_str().map(str::len), Some(10));
        assert_eq!(events, [""; 0]);
    }

    #[test]
    fn remote_config_lists_each_warning_once() {
        let good = remote_config("receivers: {otlp: }", &json!({"observedGeneration": -1}));
        let warning = |fleet: &str, warning: &str| UsingFleet {
            name: fleet.into(),
            warnings: vec![warning.into()],
            ..UsingFleet::default()
        };
        let fleets = [warning("core", "kafka"), warning("edge", "kafka"), warning("lab", "debug")];
        let (status, events) = applied_in(&good, &summary(&good), &fleets);
        assert_eq!(status["warnings"], json!(["debug", "kafka"]));
        assert_eq!(conditions(&status), ["Ready=Valid"]);
        assert_eq!(status["conditions"][0]["message"], "warning: debug (1 more in status.warnings)");
        assert_eq!(events, [""; 0]);
    }

    /// Returns the status after a plan for valid files that these fleets use.
    fn after(status: &Value, fleets: &[UsingFleet]) -> Value {
        let good = remote_config("receivers: {otlp: }", status);
        applied_in(&good, &summary(&good), fleets).0
    }

    fn using(fleet: &str, verdict: RolloutVerdict, rolled_out_at: Timestamp) -> UsingFleet {
        UsingFleet { name: fleet.into(), verdict, rollout_started_at: Some(rolled_out_at), ..UsingFleet::default() }
    }

    #[test]
    fn remote_config_becomes_ready_after_every_fleet_accepts_it() {
        use RolloutVerdict::{Accepted, Pending, Rejected};
        let new = json!({"observedGeneration": -1});
        for (case, verdicts, expected, message) in [
            ("no fleet", vec![], &["Ready=Valid"][..], ""),
            ("frozen", vec![RolloutVerdict::Frozen("until May".into())], &["Ready=Frozen"], "fleet a: until May"),
            ("all accept", vec![Accepted, Accepted], &["Ready=Valid"], ""),
            (
                "one has not answered",
                vec![Accepted, Pending("waits".into())],
                &["Ready=RollingOut", "Reconciling=RollingOut"],
                "fleet b: waits",
            ),
            (
                "one refuses",
                vec![Pending("waits".into()), Rejected("no such exporter".into())],
                &["Ready=AgentsFailed", "Stalled=AgentsFailed"],
                "fleet b: no such exporter",
            ),
        ] {
            let fleets: Vec<_> = ["a", "b"].iter().zip(verdicts).map(|(name, it)| using(name, it, NOON)).collect();
            let status = after(&new, &fleets);
            assert_eq!(conditions(&status), expected, "{case}");
            assert_eq!(status["conditions"][0]["message"], message, "{case}");
        }
    }

    #[test]
    fn remote_config_stays_ready_during_later_rollouts() {
        use RolloutVerdict::{Accepted, Pending, Rejected};
        let accepted = after(&json!({"observedGeneration": -1}), &[using("edge", Accepted, NOON)]);
        let before = NOON - jiff::SignedDuration::from_secs(1);
        let later = NOON + jiff::SignedDuration::from_secs(1);
        for (case, it, expected) in [
            ("a later rollout waits", using("edge", Pending(String::new()), later), "Ready=Valid"),
            ("a later rollout fails", using("edge", Rejected(String::new()), later), "Ready=Valid"),
            ("agents came later, and refuse", using("edge", Rejected(String::new()), before), "Ready=AgentsFailed"),
            ("another fleet has not accepted them", using("core", Pending(String::new()), later), "Ready=RollingOut"),
        ] {
            assert_eq!(conditions(&after(&accepted, &[it]))[0], expected, "{case}");
        }
        let edited = |status: &Value| {
            let mut edited = remote_config("receivers: {otlp/2: }", status);
            edited.metadata.generation = Some(4);
            edited
        };
        let mut long_accepted = accepted.clone();
        long_accepted["conditions"][0]["lastTransitionTime"] = json!(before);
        let mut edited_alone = edited(&long_accepted);
        for (case, verdict, expected) in [
            ("no members", Accepted, "Ready=Valid"),
            ("agents come later, and refuse what was edited", Rejected(String::new()), "Ready=AgentsFailed"),
        ] {
            let status = applied_in(&edited_alone, &summary(&edited_alone), &[using("edge", verdict, NOON)]).0;
            assert_eq!(conditions(&status)[0], expected, "{case}");
            edited_alone = edited(&status);
        }
        let edited = edited(&accepted);
        let waiting = [using("edge", Pending(String::new()), later)];
        assert_eq!(conditions(&applied_in(&edited, &summary(&edited), &waiting).0)[0], "Ready=RollingOut");
    }

    #[test]
    fn invalid_remote_config_reports_the_line_and_keeps_the_last_valid_hash() {
        let good = remote_config("receivers: {otlp: }", &json!({"observedGeneration": -1}));
        let (status, _) = applied(&good, &summary(&good), &["edge"]);
        let broken = remote_config("receivers:\n  otlp: [", &status);
        let (after, events) = applied(&broken, &summary(&broken), &["edge"]);
        assert_eq!(conditions(&after), ["Ready=InvalidYaml", "Stalled=InvalidYaml"]);
        assert!(
            after["conditions"][0]["message"]
                .as_str()
                .is_some_and(|it| it.contains("collector.yaml") && it.contains("line"))
        );
        assert_eq!((&after["hash"], events), (&status["hash"], vec!["InvalidYaml"]));
        let fixed = remote_config("receivers: {otlp: }", &after);
        assert_eq!(applied(&fixed, &summary(&fixed), &["edge"]).1, ["Valid"]);
    }

    #[test]
    fn unreadable_reference_keeps_remote_config_reconciling() {
        let mut unreadable = remote_config("", &json!({"observedGeneration": -1}));
        unreadable.spec.files[0].body_from =
            serde_json::from_value(json!({"secretKeyRef": {"name": "a", "key": "b"}})).unwrap();
        let refused = (SourceReference::secret("a", "b"), Err(UnresolvedReference::Unreadable("403".into())));
        let why = InspectionSummary::of(&inspect(&unreadable.spec, &[refused].into()));
        let (status, events) = applied(&unreadable, &why, &[]);
        assert_eq!(conditions(&status), ["Ready=ReferenceNotReadable", "Reconciling=ReferenceNotReadable"]);
        assert_eq!(events, ["ReferenceNotReadable"]);
    }
}

//! Plans what to write for ConnectionSettings, based on their observed state. This module does no I/O.

use jiff::Timestamp;
use opamp_operator_api::{connection_settings::ConnectionSettings, reasons::ConnectionSettingsReason};

use crate::status_update::{StatusUpdate, plan_input_status};

/// Plans the status and events of ConnectionSettings. `faults` are the problems of the values that they refer to, most
/// important first. `fleets` are the fleets that name them, sorted.
#[must_use]
pub fn plan(
    settings: &ConnectionSettings,
    faults: &[(ConnectionSettingsReason, String)],
    fleets: &[String],
    now: Timestamp,
) -> Option<StatusUpdate> {
    let valid = [(ConnectionSettingsReason::Valid, String::new())];
    let reasons = if faults.is_empty() { &valid[..] } else { faults };
    plan_input_status(&settings.metadata, settings.status.as_ref(), reasons, fleets, now)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const NOON: Timestamp = Timestamp::constant(1_800_000_000, 0);

    fn settings(status: &Value) -> ConnectionSettings {
        serde_json::from_value(json!({
            "apiVersion": "opamp.dev/v1alpha1",
            "kind": "ConnectionSettings",
            "metadata": {"name": "edge", "namespace": "telemetry", "generation": 3},
            "spec": {"opamp": {"endpoint": "wss://a"}},
            "status": status,
        }))
        .expect("ConnectionSettings")
    }

    /// Returns the status after a plan, and the reasons of its events.
    fn applied(
        settings: &ConnectionSettings,
        faults: &[(ConnectionSettingsReason, String)],
        fleets: &[&str],
    ) -> (Value, Vec<&'static str>) {
        let fleets: Vec<String> = fleets.iter().map(|name| (*name).to_owned()).collect();
        let plan = plan(settings, faults, &fleets, NOON).unwrap_or_default();
        let mut status = serde_json::to_value(&settings.status).expect("JSON");
        for (field, value) in plan.patch.as_object().into_iter().flatten() {
            status[field] = value.clone();
        }
        let mut after = settings.clone();
        after.status = Some(serde_json::from_value(status.clone()).expect("a status"));
        let again = self::plan(&after, faults, &fleets, NOON + jiff::SignedDuration::from_secs(9));
        assert_eq!(again, None, "the second plan is empty");
        (status, plan.events.iter().map(|event| event.reason).collect())
    }

    fn conditions(status: &Value) -> Vec<String> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let conditions = status["conditions"].as_array().expect("conditions");
        conditions
            .iter()
            .map(|it| format!("{}={} {}", text(&it["type"]), text(&it["status"]), text(&it["reason"])))
            .collect()
    }

    #[test]
    fn valid_connection_settings_are_ready_and_list_their_fleets() {
        let new = settings(&json!({"observedGeneration": -1}));
        let (status, events) = applied(&new, &[], &["core", "edge"]);
        assert_eq!(conditions(&status), ["Ready=True Valid"]);
        assert_eq!((&status["observedGeneration"], &status["fleets"]), (&json!(3), &json!(["core", "edge"])));
        assert_eq!(events, [""; 0]);
    }

    #[test]
    fn invalid_reference_sets_reconciling_and_publishes_one_event() {
        for (reason, word) in [
            (ConnectionSettingsReason::ReferenceNotFound, "ReferenceNotFound"),
            (ConnectionSettingsReason::InvalidReference, "InvalidReference"),
        ] {
            let fault = (reason, "header Authorization: Secret edge-token does not exist".to_owned());
            let (status, events) = applied(&settings(&json!({"observedGeneration": -1})), &[fault], &[]);
            assert_eq!(conditions(&status), [format!("Ready=False {word}"), format!("Reconciling=True {word}")]);
            assert_eq!(events, [word]);
            assert_eq!(applied(&settings(&status), &[], &[]).1, ["Valid"]);
        }
    }

    #[test]
    fn reconcile_skips_connection_settings_being_deleted() {
        let mut gone = settings(&json!({"observedGeneration": -1}));
        gone.metadata.deletion_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(NOON));
        assert!(plan(&gone, &[], &[], NOON).is_none());
    }
}

use serde_json::{Value, json};

use super::*;
use crate::{
    fixtures::{UID, observed},
    rollout::progress::{OfferProgress, RefusedOffer},
};

fn time(text: &str) -> Timestamp {
    text.parse().expect("a time")
}

fn full_status() -> Value {
    json!({
        "observedGeneration": 2,
        "fleet": "edge",
        "connection": {"transport": "Carrier pigeon", "replica": "opamp-1", "incarnation": "ab12", "epoch": 4,
            "method": "Anonymous", "remoteAddress": "10.0.0.9:1",
            "since": "2026-11-29T12:30:00Z", "identity": "token:telemetry/edge"},
        "certificate": {"serial": "0a1b", "notAfter": "2026-12-06T12:00:00Z", "inUseSince": "2026-11-29T12:31:00Z"},
        "revision": {"hash": "3f9a1c2b07", "fleetUID": "fleet-uid", "epoch": 9},
        "attributes": {"identifying": {"service.name": "otelcol"}, "nonIdentifying": {"host.name": "web-1"}},
        "capabilities": ["ReportsStatus", "AcceptsRemoteConfig", "Bit40"],
        "remoteConfig": {"offered": "aa01", "lastReported": "aa02", "status": "Failed",
            "failed": {"hash": "aa03", "at": "2026-11-29T12:35:00Z"}},
        "effectiveConfig": {"hash": "aa04", "size": 5, "notStored": "New", "secretRef": {"name": "opamp-effective-1"}},
        "reoffer": {"requestedAt": "2026-11-29T13:00:00Z"},
        "conditions": [
            {"type": "Connected", "status": "False", "reason": "ConnectionClosed", "message": "",
                "lastTransitionTime": "2026-11-29T12:40:00Z"},
            {"type": "ConfigApplied", "status": "False", "reason": "ConfigFailed", "message": "no such exporter",
                "lastTransitionTime": "2026-11-29T12:35:00Z"},
            {"type": "Accepted", "status": "False", "reason": "PendingApproval", "message": "",
                "lastTransitionTime": "2026-11-29T12:30:00Z"},
        ],
    })
}

#[test]
fn agent_summary_contains_all_required_status_fields() {
    let summary = summarise(observed(UID, "telemetry", &full_status()), &mut Interner::default()).expect("a summary");
    let connection = summary.connection.clone().expect("claimed");
    assert_eq!((&*connection.replica, &*connection.incarnation, connection.claim_epoch), ("opamp-1", "ab12", 4));
    assert_eq!((summary.facts.fleet.as_deref(), summary.last_fleet.as_deref()), (Some("edge"), None));
    assert_eq!((&*summary.namespace, &*summary.resource_version, summary.generation), ("telemetry", "17", 2));
    assert_eq!(summary.created, Some(time("2026-11-29T12:00:00Z")));
    assert!(!summary.is_connected());
    assert!(summary.is_pending());
    assert_eq!(summary.facts.connected.as_ref().map(|connected| connected.since), Some(time("2026-11-29T12:40:00Z")));
    assert!(summary.facts.accepts_remote_config());
    assert_eq!(summary.last_reported.as_deref(), Some(&[0xaa, 2][..]));
    assert_eq!(summary.failed.as_ref().map(|failed| &*failed.hash), Some(&[0xaa, 3][..]));
    assert_eq!(summary.effective_config.as_deref(), Some("opamp-effective-1"));
    let at = Some(time("2026-11-29T12:35:00Z"));
    let refusal = RefusedOffer { reason: "ConfigFailed".into(), message: "no such exporter".into(), at };
    assert_eq!(summary.facts.progress, OfferProgress::Refused(Box::new(refusal)));
    assert_eq!(summary.facts.attributes.non_identifying.get("host.name"), Some("web-1"));
    assert_eq!(summary.requests.as_ref().unwrap().reoffer_requested, Some(time("2026-11-29T14:00:00Z")));
    assert_eq!(summary.requests.as_ref().unwrap().reoffer_granted, Some(time("2026-11-29T13:00:00Z")));
    assert_eq!(summary.facts.healthy, None);
    assert_eq!(summary.identity.as_deref(), Some("token:telemetry/edge"));
    let certificate = summary.certificate.expect("a certificate");
    assert_eq!((&*certificate.serial, certificate.not_after), ("0a1b", time("2026-12-06T12:00:00Z")));
    assert!(certificate.is_exclusive(time("2026-12-06T11:59:59Z")));
    assert!(!certificate.is_exclusive(time("2026-12-06T12:00:00Z")), "it has expired");
}

#[test]
fn unknown_access_value_is_read_as_denied() {
    for (word, expected) in [
        (json!("Approved"), Some(Access::Approved)),
        (json!("Denied"), Some(Access::Denied)),
        (json!("Revoked"), Some(Access::Revoked)),
        (json!("Suspended"), Some(Access::Denied)),
        (json!(null), None),
    ] {
        let mut agent = observed(UID, "telemetry", &json!({}));
        agent.spec.access = word.clone();
        let summary = summarise(agent, &mut Interner::default()).expect("a summary");
        assert_eq!(summary.access, expected, "{word}");
    }
}

#[test]
fn summary_accepts_empty_status_and_rejects_invalid_object_name() {
    let mut interner = Interner::default();
    let fresh = observed(UID, "telemetry", &json!({"observedGeneration": -1}));
    let summary = summarise(fresh, &mut interner).expect("a summary");
    assert_eq!((summary.claim_epoch(), summary.is_connected()), (0, false));
    for name in ["collector", "01900000000070008000000000000001", "01900000-0000-7000-8000-00000000000A"] {
        assert!(summarise(observed(name, "telemetry", &json!({})), &mut interner).is_none(), "{name}");
    }
}

#[test]
fn late_object_does_not_make_an_agent_new() {
    let joined = |labels: Value| {
        let mut object = observed(UID, "telemetry", &full_status());
        object.metadata.creation_timestamp = serde_json::from_value(json!("2026-11-29T12:45:00Z")).unwrap();
        object.metadata.labels = serde_json::from_value(labels).unwrap();
        summarise(object, &mut Interner::default()).expect("a summary").facts.joined
    };
    assert_eq!(joined(json!({})), Some(time("2026-11-29T12:30:00Z")), "the start of its session");
    assert_eq!(joined(json!({opamp_operator_api::RESERVE_LABEL: "true"})), None);
}

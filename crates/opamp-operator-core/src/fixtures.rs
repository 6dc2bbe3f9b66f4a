//! Fleets, revisions and agents for tests, also for those of other crates.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a test reports a fault with a panic")]

use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use opamp_operator_api::{
    agent_fleet::EffectiveConfigDetail,
    enrollment::{Enrollment, EnrollmentMethod},
    remote_config::{ConfigFormat, TemplateMode},
    selector::AttributeSelector,
};
use serde_json::{Value, json};

use crate::{
    agent_facts::AgentFacts,
    agent_summary::{AgentSummary, Interner, ObservedAgent, summarise},
    fleets::{FleetEntry, fleet::Offering},
    revisions::revision::{ContentOrigin, Revision, RevisionEntry, RevisionFile},
};

/// When the conditions of a [`member`] have changed.
pub const SINCE: &str = "2026-11-29T12:00:00Z";

/// Returns a fleet that selects every anonymous agent and has no revision.
#[must_use]
pub fn fleet(namespace: &str, name: &str) -> FleetEntry {
    FleetEntry {
        namespace: namespace.into(),
        name: name.into(),
        uid: format!("uid-of-{namespace}-{name}"),
        priority: 0,
        created: Timestamp::UNIX_EPOCH,
        is_age_known: true,
        last_good: None,
        selector: AttributeSelector::default(),
        enrollment: Enrollment { methods: Some(vec![EnrollmentMethod::Anonymous]), ..Enrollment::default() },
        effective_config: EffectiveConfigDetail::Hash,
        custom_capabilities: Vec::new(),
        offering: Offering::NoRevision,
        history: Vec::new(),
        credentials: None,
    }
}

/// Returns a revision that offers one file, `collector.yaml` of the `RemoteConfig` `base`, to every agent.
pub fn revision(body: impl Into<Bytes>, origin: ContentOrigin, template: TemplateMode) -> Revision {
    let file = RevisionFile {
        name: "collector.yaml".into(),
        content_type: "text/yaml".into(),
        role: String::new(),
        origin,
        body: body.into(),
    };
    let entry = RevisionEntry {
        name: "base".into(),
        template,
        format: ConfigFormat::Opaque,
        files: vec![file],
        ..RevisionEntry::default()
    };
    Revision { entries: vec![entry], ..Revision::default() }
}

/// Returns a connected, healthy member of the fleet `edge` in `telemetry` that has applied revision `77aa0e1944`.
#[must_use]
pub fn member(number: u32) -> Value {
    let condition = |type_: &str, reason: &str| json!({"type": type_, "status": "True", "reason": reason, "message": "", "lastTransitionTime": SINCE});
    json!({
        "metadata": {"name": format!("01900000-0000-7000-8000-{number:012x}"), "namespace": "telemetry",
            "resourceVersion": "1", "labels": {"opamp.dev/fleet": "edge"}},
        "spec": {},
        "status": {
            "fleet": "edge",
            "revision": {"hash": "77aa0e1944", "fleetUID": "edge-uid", "epoch": 2},
            "capabilities": ["AcceptsRemoteConfig"],
            "conditions": [condition("Matched", "FleetSelects"), condition("Connected", "SessionOpen"),
                condition("ConfigApplied", "Applied"), condition("Healthy", "ReportedHealthy")],
        },
    })
}

/// Changes the condition with this index in the status of a [`member`].
#[must_use]
pub fn with(mut member: Value, condition: usize, status: &str, reason: &str) -> Value {
    let condition = &mut member["status"]["conditions"][condition];
    condition["status"] = status.into();
    condition["reason"] = reason.into();
    condition["message"] = "no such exporter".into();
    member
}

/// Returns the summaries of Agent objects, ordered by instance UID.
pub fn summaries(agents: impl IntoIterator<Item = Value>) -> Vec<Arc<AgentSummary>> {
    let mut interner = Interner::default();
    let summary = |agent| Arc::new(summarise(serde_json::from_value(agent).unwrap(), &mut interner).unwrap());
    let mut summaries: Vec<_> = agents.into_iter().map(summary).collect();
    summaries.sort_by_key(|agent| agent.uid);
    summaries
}

/// Returns the facts that Agent objects show, ordered by instance UID.
pub fn facts(agents: impl IntoIterator<Item = Value>) -> Vec<Arc<AgentFacts>> {
    summaries(agents).iter().map(|summary| Arc::clone(&summary.facts)).collect()
}

/// The instance UID of an agent.
pub const UID: &str = "01900000-0000-7000-8000-000000000001";

/// Returns an Agent with this status, as the watch reads it.
#[must_use]
pub fn observed(name: &str, namespace: &str, status: &Value) -> ObservedAgent {
    serde_json::from_value(json!({
        "apiVersion": "opamp.dev/v1alpha1",
        "kind": "Agent",
        "metadata": {
            "name": name,
            "namespace": namespace,
            "uid": "object-uid",
            "resourceVersion": "17",
            "generation": 2,
            "creationTimestamp": "2026-11-29T12:00:00Z",
            "labels": {"opamp.dev/fleet": "edge", "team": "shop"},
        },
        "spec": {"reoffer": {"requestedAt": "2026-11-29T14:00:00Z"}},
        "status": status,
    }))
    .unwrap()
}

//! Tests of the store and its parts, with shared builders for fleets and texts.

mod queue;
mod store;
mod stored;

use std::{collections::BTreeMap, sync::Arc};

use opamp::{InstanceUid, messages::AgentConfigFile, reports::EffectiveConfigText};
use opamp_operator_api::{agent_fleet::AgentFleet, remote_config::TemplateMode};
use opamp_operator_core::{
    fleets::{
        FleetEntry, LoadedRevision,
        fleet::{Offering, Revisions},
    },
    revisions::revision::ContentOrigin,
    rollout::order::Threshold,
};
use serde_json::json;

use super::secret::RedactedConfig;

/// The name prefix of the fleet's Secrets. It contains the first 8 hexadecimal digits of the fleet's UID.
pub(super) const PREFIX: &str = "opamp-effective-0123abcd-";

/// Returns the fleet `edge` in the namespace `telemetry`, which stores effective configurations.
pub(super) fn fleet() -> FleetEntry {
    fleet_offering(Offering::NoRevision)
}

/// Returns the same fleet, but offering a file with this content from a Secret.
pub(super) fn fleet_with_secret(content: &'static str) -> FleetEntry {
    let revision = opamp_operator_core::fixtures::revision(content, ContentOrigin::Secret, TemplateMode::Disabled);
    let loaded = Arc::new(LoadedRevision::new(revision.hash(), revision));
    fleet_offering(Offering::Revisions(Revisions {
        attempt: None,
        current: Some(Arc::clone(&loaded)),
        update: Some(loaded),
        threshold: Threshold::All,
        rollout_epoch: 1,
    }))
}

fn fleet_offering(offering: Offering) -> FleetEntry {
    let spec = json!({"selector": {}, "effectiveConfig": "Stored"});
    let mut fleet = AgentFleet::new("edge", serde_json::from_value(spec).expect("a spec"));
    fleet.metadata.namespace = Some("telemetry".into());
    fleet.metadata.uid = Some("0123abcd-ef01-4000-8000-000000000001".into());
    FleetEntry::new(&fleet, offering).expect("a fleet")
}

pub(super) fn text(files: &[(&str, &str)]) -> EffectiveConfigText {
    let files = files.iter().map(|(name, body)| {
        let file = AgentConfigFile {
            body: body.as_bytes().to_vec().into(),
            content_type: "text/yaml".into(),
            role: String::new(),
        };
        ((*name).to_owned(), file)
    });
    EffectiveConfigText { files: files.collect::<BTreeMap<_, _>>() }
}

/// Returns a text that is unique for each number.
pub(super) fn draft(number: usize) -> RedactedConfig {
    RedactedConfig::of(&text(&[("", &format!("number: {number}\n"))]), &fleet(), &[]).expect("a draft")
}

pub(super) fn agent(number: usize) -> InstanceUid {
    let mut bytes = [7; 16];
    bytes[..8].copy_from_slice(&(number as u64).to_be_bytes());
    InstanceUid::from_wire(&bytes).expect("16 bytes")
}

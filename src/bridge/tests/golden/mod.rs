//! Pins the bytes of a revision and of its offers.
//!
//! Replicas render offers when they serve them. If a new version of the operator, or of a library, rendered other bytes,
//! all agents would get them at once, without a step. So a difference here is a bug, not a reason to update the files.
//! Only for a new feature, extend `manifests.yaml`, and run the tests with `UPDATE_GOLDEN=1`.

use std::{collections::BTreeMap, env, fs, path::Path, sync::Arc};

use opamp::{
    InstanceUid,
    messages::{AgentCapabilities as Capability, ServerToAgent},
};
use opamp_operator_api::{
    agent_fleet::AgentFleet, agent_package::AgentPackage, connection_settings::ConnectionSettings,
    remote_config::RemoteConfig,
};
use opamp_operator_core::revisions::{
    compile::{NamedInputs, compile},
    connection_settings::SourceReference,
    credentials::{Credential, Credentials},
    revision::{Revision, SecretContent},
};
use prost::Message as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, from_value};

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, fleet},
};

fn manifests() -> Value {
    serde_saphyr::from_str(include_str!("manifests.yaml")).unwrap()
}

fn secret_values() -> BTreeMap<SourceReference, Credential> {
    let values: BTreeMap<String, String> = from_value(manifests()["secret"].take()).unwrap();
    let entry = |(key, value): (String, String)| {
        (SourceReference::secret("backend", &key), Credential::new(value.into(), None))
    };
    values.into_iter().map(entry).collect()
}

fn objects<S: DeserializeOwned, K>(kind: &str, new: fn(&str, S) -> K) -> BTreeMap<String, Arc<K>> {
    let specs: BTreeMap<String, S> = from_value(manifests()[kind].take()).unwrap();
    specs.into_iter().map(|(name, spec)| (name.clone(), Arc::new(new(&name, spec)))).collect()
}

fn revision() -> Revision {
    let named = NamedInputs {
        remote_configs: objects("remoteConfigs", RemoteConfig::new),
        connection_settings: objects("connectionSettings", ConnectionSettings::new),
        packages: objects("packages", AgentPackage::new),
    };
    let references = secret_values().into_iter().map(|(reference, value)| (reference, Ok(value))).collect();
    let spec = from_value(manifests()["fleet"].take()).unwrap();
    let compiled = compile(&spec, &named, &references, None, SecretContent::Offered).unwrap();
    let secret = compiled.revision.to_secret(&AgentFleet::new("edge", spec));
    Revision::from_secret(&secret).unwrap().1
}

/// The files have the bytes as escaped ASCII, with a line break after each `\n`.
fn assert_is_pinned(name: &str, bytes: &[u8]) {
    let lines = bytes.split_inclusive(|byte| *byte == b'\n').map(|line| line.escape_ascii().to_string());
    let text = lines.collect::<Vec<_>>().join("\n") + "\n";
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/bridge/tests/golden").join(name);
    if env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(&path, &text).unwrap();
    }
    assert_eq!(text, fs::read_to_string(path).unwrap(), "{name}");
}

#[test]
fn same_manifests_give_the_same_revision_in_each_version() {
    assert_is_pinned("revision.txt", &revision().canonical());
}

#[tokio::test(start_paused = true)]
async fn same_revision_gives_the_same_offers_in_each_version() {
    use Capability::{
        AcceptsOpAmpConnectionSettings, AcceptsOtherConnectionSettings, AcceptsPackages, AcceptsRemoteConfig,
        ReportsHeartbeat, ReportsOwnLogs, ReportsOwnMetrics, ReportsOwnTraces,
    };
    let settings = [
        AcceptsOpAmpConnectionSettings,
        AcceptsOtherConnectionSettings,
        ReportsHeartbeat,
        ReportsOwnLogs,
        ReportsOwnMetrics,
        ReportsOwnTraces,
    ];
    for (name, capabilities) in [
        ("remote_config.txt", &[AcceptsRemoteConfig][..]),
        ("connection_settings.txt", &settings),
        ("packages.txt", &[AcceptsPackages]),
    ] {
        let mut edge = fleet("telemetry", "edge").giving_revision(revision());
        edge.credentials = Some(Arc::new(Credentials::new("edge", &secret_values())));
        let replica = Replica::alone(vec![edge]);
        let mut agent = Agent::of(InstanceUid::from_wire(&[7; 16]).unwrap());
        agent.capabilities = capabilities.iter().map(|capability| *capability as u64).sum::<u64>() | 1;
        let ServerToAgent { remote_config, connection_settings, packages_available, .. } =
            replica.poll(&agent.report());
        let offers =
            ServerToAgent { remote_config, connection_settings, packages_available, ..ServerToAgent::default() };
        assert_ne!(offers, ServerToAgent::default(), "{name}");
        assert_is_pinned(name, &offers.encode_to_vec());
    }
}

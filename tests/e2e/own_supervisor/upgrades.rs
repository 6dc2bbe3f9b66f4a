//! An AgentPackage upgrades real collectors. A package that is broken or forged changes nothing.

use std::{fs, path::Path};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flate2::{Compression, write::GzEncoder};
use futures::future::join_all;
use rcgen::{KeyPair, SigningKey as _};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tar::{EntryType, Header};

use super::{LIMIT, completed, offer, rolled_back, sending_to};
use crate::harness::{
    Condition, Kind, Load, OwnSupervisor, Scenario, WebServer, fleet,
    own_supervisor::{CollectorProcess, collector_build, supervisor_file},
    wait_for,
};

const MACHINES: usize = 5;
/// The executable in the packages that must not be installed.
const INTRUDER: &[u8] = b"#!/bin/sh\ntouch intruded\n";

#[tokio::test(flavor = "multi_thread")]
async fn five_collectors_upgrade_and_no_broken_or_forged_package_stays_on_any() {
    let scenario = Scenario::begin_with("own-upgrades", Load::Long).await;
    let (operator, server) = (scenario.operator().await, WebServer::start().await);
    let key = KeyPair::generate().unwrap();
    fs::write(scenario.folder.join("cosign.pub"), key.public_key_pem()).unwrap();
    offer(&scenario, &sending_to(&server.url("/metrics")));
    scenario.apply(&[fleet("edge").offering(&["base"]).build()]);
    let mut file = supervisor_file(&operator.websocket());
    file["policy"] = json!({"package_keys": [scenario.folder.join("cosign.pub")]});
    let start = |number: usize| OwnSupervisor::start(&scenario.folder.join(number.to_string()), &file);
    let supervisors: Vec<_> = (0..MACHINES).map(start).collect();
    scenario.fleet_counts("edge", &[("upToDate", MACHINES), ("healthy", MACHINES)], LIMIT).await;
    let without_package = completed(&scenario, &Value::Null).await;
    collectors_run(&supervisors, "0.149.0").await;

    let upgrade = fs::read(collector_build("upgrade")).unwrap();
    let upgrade =
        archive(&[("README.md", EntryType::Regular, b"0.150.0"), ("otelcol-contrib", EntryType::Regular, &upgrade)]);
    scenario.apply(&[publish(&server, "0.150.0", upgrade, &key)]);
    let steps = json!({"steps": [{"agents": 1, "soak": "10s"}, {"agents": "100%"}]});
    let mut edge = fleet("edge").offering(&["base"]).rolling_out(steps).build();
    edge["spec"]["packages"] = json!([{"name": "otelcol"}]);
    scenario.apply(&[edge]);
    completed(&scenario, &without_package).await;
    agents_show(&scenario, "0.150.0").await;
    let upgraded = collectors_run(&supervisors, "0.150.0").await;

    scenario.apply(&[publish(&server, "0.151.0", fs::read(collector_build("crashing")).unwrap(), &key)]);
    rolled_back(&scenario, "this build of the collector is broken", MACHINES).await;
    let returned = collectors_run(&supervisors, "0.150.0").await;
    let restarted = returned.iter().filter(|collector| !upgraded.contains(collector));
    assert_eq!((restarted.count(), server.requests("/0.151.0")), (1, 1), "the broken build has reached one machine");

    for Forgery { package, cause, downloads } in forgeries(&server, &key) {
        scenario.apply(std::slice::from_ref(&package));
        rolled_back(&scenario, cause, MACHINES).await;
        assert_eq!(collectors_run(&supervisors, "0.150.0").await, returned, "{cause}: no collector was stopped");
        let path = format!("/{}", package["spec"]["version"].as_str().unwrap());
        assert_eq!(server.requests(&path), downloads, "{cause}: downloads");
    }
    assert_no_intruder(&scenario.folder);
    agents_show(&scenario, "0.150.0").await;
    assert_eq!(server.requests("/0.150.0"), MACHINES, "the way back needs no download");
}

/// A package that no supervisor may install.
struct Forgery {
    package: Value,
    /// What the fleet must say.
    cause: &'static str,
    downloads: usize,
}

fn forgeries(server: &WebServer, key: &KeyPair) -> [Forgery; 4] {
    let foreign = publish(server, "foreign", INTRUDER.into(), &KeyPair::generate().unwrap());
    let replaced = publish(server, "replaced", b"#!/bin/sh\n".into(), key);
    server.publish("/replaced", INTRUDER.into());
    let executable = ("otelcol-contrib", EntryType::Regular, INTRUDER);
    let escaping =
        publish(server, "escaping", archive(&[("../../escaped", EntryType::Regular, INTRUDER), executable]), key);
    let linking = publish(server, "linking", archive(&[("link", EntryType::Symlink, b""), executable]), key);
    [
        Forgery { package: foreign, cause: "the signature does not match", downloads: 0 },
        Forgery { package: replaced, cause: "another SHA-256 hash", downloads: 1 },
        Forgery { package: escaping, cause: "leads out of its directory", downloads: 1 },
        Forgery { package: linking, cause: "is a link", downloads: 1 },
    ]
}

/// Serves a file, and returns its AgentPackage. The signature has the format of `cosign sign-blob --key`.
fn publish(server: &WebServer, version: &str, file: Vec<u8>, key: &KeyPair) -> Value {
    let path = format!("/{version}");
    let artifact = json!({
        "url": server.url(&path),
        "sha256": hex::encode(Sha256::digest(&file)),
        "signature": BASE64_STANDARD.encode(key.sign(&file).unwrap()),
    });
    server.publish(&path, file);
    json!({
        "apiVersion": "opamp.dev/v1alpha1", "kind": "AgentPackage", "metadata": {"name": "otelcol"},
        "spec": {"version": version, "artifacts": [artifact]},
    })
}

/// Returns a `.tar.gz` whose files are all executable. A link leads to the parent folder.
fn archive(entries: &[(&str, EntryType, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for &(name, kind, content) in entries {
        let mut header = Header::new_gnu();
        // `set_path` refuses `..`.
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(kind);
        if kind == EntryType::Symlink {
            header.set_link_name("..").unwrap();
        }
        header.set_mode(0o755);
        header.set_size(content.len() as u64);
        header.set_cksum();
        builder.append(&header, content).unwrap();
    }
    builder.into_inner().unwrap().finish().unwrap()
}

/// Waits until each machine runs this version, and returns the processes.
async fn collectors_run(supervisors: &[OwnSupervisor], version: &str) -> Vec<CollectorProcess> {
    wait_for(&format!("all collectors run {version}"), LIMIT, async || {
        let collectors = join_all(supervisors.iter().map(OwnSupervisor::collector)).await;
        let do_all = collectors.iter().all(|collector| collector.version == version);
        if do_all { Ok(collectors) } else { Err(format!("{collectors:?}")) }
    })
    .await
}

async fn agents_show(scenario: &Scenario, version: &str) {
    let shows = |agent: &Value| {
        let (status, package) = (&agent["status"], &agent["status"]["packages"][0]);
        Condition::of(agent, "PackagesInstalled").is("True", "Installed")
            && package["installedVersion"] == version
            && status["attributes"]["identifying"]["service.version"] == version
    };
    wait_for(&format!("all Agents show {version}"), LIMIT, async || {
        let agents = scenario.list(Kind::Agent).await;
        match agents.iter().find(|agent| !shows(agent)) {
            None if agents.len() == MACHINES => Ok(()),
            None => Err(format!("{} Agents", agents.len())),
            Some(agent) => Err(agent["status"].to_string()),
        }
    })
    .await;
}

/// Checks that nothing of a forged package is in a folder, and that none has run.
fn assert_no_intruder(folder: &Path) {
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let (path, metadata) = (entry.path(), entry.metadata().unwrap());
        let is_copy = metadata.len() == INTRUDER.len() as u64 && fs::read(&path).is_ok_and(|file| file == INTRUDER);
        assert!(!is_copy && !path.ends_with("link") && !path.ends_with("intruded"), "{}", path.display());
        if metadata.is_dir() {
            assert_no_intruder(&path);
        }
    }
}

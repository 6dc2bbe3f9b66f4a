//! A user requests a new CA while an agent has a certificate of the previous one.

use std::{path::Path, process::Command};

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{
    ResourceExt as _,
    api::{Api, Patch, PatchParams},
};
use serde_json::json;

use super::environment::{KillEnvironment, TIMEOUT};
use crate::harness::{Scenario, swarm::Swarm, wait_for};

const AUTHORITY: &str = "opamp-ca";

fn secrets(scenario: &Scenario) -> Api<Secret> {
    Api::namespaced(scenario.client.clone(), &scenario.system)
}

/// A value of the Secret of the CA, as text.
fn value(secret: &Secret, key: &str) -> String {
    let data = secret.data.as_ref().and_then(|data| data.get(key));
    data.map(|value| String::from_utf8_lossy(&value.0).into_owned()).unwrap_or_default()
}

async fn authority(scenario: &Scenario) -> String {
    value(&secrets(scenario).get(AUTHORITY).await.expect("the CA's Secret"), "tls.crt")
}

async fn request_rotation(scenario: &Scenario) {
    let request = json!({"metadata": {"annotations": {"opamp.dev/rotate": "once"}}});
    let patched = secrets(scenario).patch(AUTHORITY, &PatchParams::default(), &Patch::Merge(request)).await;
    patched.expect("the request is written");
}

/// Whether this CA has signed this certificate.
fn is_signed_by(folder: &Path, authority: &str, certificate: &str) -> bool {
    let files = [folder.join("signer.crt"), folder.join("signed.crt")];
    for (file, text) in files.iter().zip([authority, certificate]) {
        std::fs::write(file, text).expect("a file");
    }
    // A partial chain: check whether this CA has signed, even if it is not a root.
    let verified = Command::new("openssl").args(["verify", "-partial_chain", "-CAfile"]).args(files).output();
    verified.expect("openssl runs").status.success()
}

/// Waits until there is one other CA and both are published.
async fn rotated(environment: &KillEnvironment, previous: &str) -> String {
    let scenario = &environment.scenario;
    let config_maps: Api<ConfigMap> = Api::namespaced(scenario.client.clone(), &scenario.system);
    wait_for("there is another CA, and both are trusted", TIMEOUT, async || {
        let secret = secrets(scenario).get(AUTHORITY).await.map_err(|error| error.to_string())?;
        let published = config_maps.get(AUTHORITY).await.map_err(|error| error.to_string())?;
        let active = value(&secret, "tls.crt");
        let granted = secret.annotations().get("opamp.dev/rotated").cloned().unwrap_or_default();
        for bundle in
            [value(&secret, "ca.crt"), published.data.unwrap_or_default().remove("ca.crt").unwrap_or_default()]
        {
            let count = bundle.matches("BEGIN CERTIFICATE").count();
            let holds_both = bundle.contains(active.trim()) && bundle.contains(previous.trim());
            if active == previous || granted != "once" || !holds_both || count != 2 {
                return Err(format!("granted {granted:?}, {count} CAs"));
            }
        }
        Ok(active)
    })
    .await
}

/// Requests a new CA, and waits until the agent has renewed its certificate with it.
pub(super) async fn rotate_and_renew(environment: &KillEnvironment, swarm: &Swarm) {
    let (previous, certified) = (authority(&environment.scenario).await, swarm.identity(0).await);
    request_rotation(&environment.scenario).await;
    let active = rotated(environment, &previous).await;
    swarm.renew_certificates(&[0]).await;
    let renewed = environment.renewed_in_time(swarm, &certified).await;
    assert_eq!(renewed.key, certified.key, "the agent keeps its key");
    assert_converged(environment, swarm, &active).await;
}

async fn assert_converged(environment: &KillEnvironment, swarm: &Swarm, active: &str) {
    let scenario = &environment.scenario;
    assert_eq!(authority(scenario).await, active, "the CA was replaced once");
    let identity = swarm.identity(0).await;
    assert!(is_signed_by(&scenario.folder, active, &identity.certificate), "the next certificate is the new CA's");
    environment.assert_one_certificate(swarm).await;
    let server = secrets(scenario).get("opamp-server-tls").await.expect("the server's certificate");
    let list = scenario
        .cluster
        .kubectl(&["-n", &scenario.system, "get", "configmap", "opamp-crl", "-o", r"jsonpath={.data.ca\.crl}"], "");
    assert!(list.contains("BEGIN X509 CRL"), "the list of revoked certificates is there");
    assert!(value(&server, "tls.crt").contains("BEGIN CERTIFICATE"), "the server has one");
}

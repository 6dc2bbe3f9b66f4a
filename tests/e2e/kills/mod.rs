//! The life of certificates, from the first CA to a revocation, with `kill -9` before and after each write.

mod ca_rotation;
mod environment;
mod revocation;

use serde_json::{Value, json};

use self::environment::KillEnvironment;
use crate::{
    enrollment::apply_fleet,
    harness::{CertManager, Load, Scenario, roles::Right, swarm::Agents},
    issuers::by_cert_manager,
};

const NEW_CERTIFICATE: &str = "POST secrets (opamp.dev/agent-certificate)";

/// Renewal is due after 68 to 90 s. The rest is for the restarts: on a busy machine, each takes up to 8 s.
fn short_validity() -> Value {
    json!({"duration": "3m", "renewBefore": "90s"})
}

/// The next certificate outlasts the test. The current one is still renewed by half of its own lifetime.
fn lengthen_validity(environment: &KillEnvironment, endpoint: &str) {
    apply_fleet(&environment.scenario, endpoint, "Automatic", &json!({"duration": "1h", "renewBefore": "20m"}));
}

/// The agent sends certificate requests.
async fn agent_key(environment: &KillEnvironment, endpoint: &str) {
    let scenario = &environment.scenario;
    apply_fleet(scenario, endpoint, "Automatic", &short_validity());
    let swarm = environment.enrol(endpoint, Agents::asking_for_certificates).await;
    let first_ca = std::fs::read(scenario.ca().await).unwrap();
    environment.certified(&swarm).await;
    lengthen_validity(environment, endpoint);
    environment.assert_one_certificate(&swarm).await;
    assert_eq!(std::fs::read(scenario.ca().await).unwrap(), first_ca, "restarts do not replace the CA");
    ca_rotation::rotate_and_renew(environment, &swarm).await;
    revocation::revoked_then_deleted(environment, endpoint, &swarm.identity(0).await).await;
    assert_eq!(environment.count_writes(NEW_CERTIFICATE), 1, "one key");
}

/// The agent sends no request, and accepts keys from the operator.
async fn operator_key(environment: &KillEnvironment, endpoint: &str) {
    apply_fleet(&environment.scenario, endpoint, "Automatic", &short_validity());
    let swarm = environment.enrol(endpoint, Agents::taking_settings).await;
    let previous = environment.certified(&swarm).await;
    lengthen_validity(environment, endpoint);
    let renewed = environment.renewed_in_time(&swarm, &previous).await;
    assert_ne!(renewed.key, previous.key, "each certificate has a new key");
    environment.assert_one_certificate(&swarm).await;
    revocation::deleted_during_revocation(environment, endpoint, &renewed).await;
    assert_eq!(environment.count_writes(NEW_CERTIFICATE), 2, "the first key and the next");
}

/// cert-manager signs the agent's request.
async fn external_issuer(environment: &KillEnvironment, endpoint: &str) {
    let scenario = &environment.scenario;
    let mut cert_manager = CertManager::start(&scenario.cluster, &scenario.folder.join("cert-manager.log"));
    scenario.grant(Right::CertManager);
    cert_manager.issuer(&scenario.cluster, &scenario.namespace, "agents").await;
    apply_fleet(scenario, endpoint, "Automatic", &by_cert_manager("1h", "20m"));
    let swarm = environment.enrol(endpoint, Agents::asking_for_certificates).await;
    environment.certified(&swarm).await;
    environment.assert_one_certificate(&swarm).await;
    assert_eq!(environment.count_writes("POST certificaterequests"), 1, "cert-manager gets one request");
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_issued_renewed_and_revoked_despite_a_kill_at_each_write() {
    let first = Scenario::begin_with("kills-agent-key", Load::Waiting).await;
    let (second, third) = (first.beside("kills-operator-key").await, first.beside("kills-cert-manager").await);
    tokio::join!(
        KillEnvironment::run(first, agent_key),
        KillEnvironment::run(second, operator_key),
        KillEnvironment::run(third, external_issuer),
    );
}

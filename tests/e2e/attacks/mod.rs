//! Attacks on the operator's binary over TLS. Each row of a table is an attack
//! with its expected result. Afterwards, an honest agent is served as before.

mod anonymous;
mod boundaries;
mod certificates;
mod exhaustion;
mod guessing;
mod headers;
mod requests;
mod revocation;
mod uids;
mod wire;

use std::{path::PathBuf, time::Duration};

use bytes::Bytes;
use opamp::messages::{
    AgentToServer, CertificateRequest, ConnectionSettingsRequest, OpAmpConnectionSettingsRequest, ServerToAgent,
};
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};

use super::enrollment::{TOKEN, apply_fleet, enrollment_token};
use crate::harness::{
    Kind, Operator, Scenario,
    caller::{BOTH, Caller, Outcome},
    fleet,
    forge::{self, Identity},
    remote_config,
    scripted::{Socket, full_report, heartbeat, new_uid, uid_text},
    wait_for,
};

const SOON: Duration = Duration::from_secs(20);
/// Maximum time from the API server's response until the client is disconnected.
const OUT_WITHIN: Duration = Duration::from_secs(5);
/// `AcceptsOpAMPConnectionSettings`.
const TAKES_SETTINGS: u64 = 0x100;
/// The token of the fleet `other`.
const OTHER_TOKEN: &str = "another-token-that-nobody-guesses-98765";

/// An operator over TLS with two fleets: `edge` takes certificates and its own token, `other` its own token only.
struct World {
    scenario: Scenario,
    operator: Operator,
    ca: PathBuf,
}

impl World {
    async fn begin(name: &str) -> Self {
        Self::begin_with(name, &[]).await
    }

    async fn begin_with(name: &str, flags: &[&str]) -> Self {
        Self::within(Scenario::begin(name).await, flags).await
    }

    async fn within(scenario: Scenario, flags: &[&str]) -> Self {
        let operator = scenario.tls_replica("replica-0", flags).await;
        let ca = scenario.ca().await;
        apply_fleet(&scenario, &operator.websocket(), "Automatic", &json!({"duration": "1h", "renewBefore": "20m"}));
        scenario.apply(&[
            enrollment_token("other-token", OTHER_TOKEN, Some("other")),
            json!({
                "apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleet", "metadata": {"name": "other"},
                "spec": {
                    "selector": {"matchAttributes": {"service.name": "other"}},
                    "rollout": crate::harness::resources::all_at_once(),
                    "enrollment": {"methods": ["EnrollmentToken"]},
                },
            }),
        ]);
        scenario.fleet_is_ready("edge", SOON).await;
        let world = Self { scenario, operator, ca };
        // The replica learns of each token, fleet and revision through its own watches.
        world.offers_configuration(TOKEN, "edge").await;
        wait_for("the replica knows the token of the other fleet", SOON, async || {
            world.caller().bearer(OTHER_TOKEN).websocket().await.map(drop).map_err(|refused| format!("{refused:?}"))
        })
        .await;
        world.served("the world has begun").await;
        world
    }

    /// A new client with its own address.
    fn caller(&self) -> Caller {
        Caller::new(self.operator.listen, &self.ca)
    }

    /// Creates a ServiceAccount and a fleet of this name. The fleet lists only this account, and offers its name.
    fn apply_account_fleet(&self, name: &str) {
        let mut fleet = fleet(name).offering(&[name]).build();
        let accounts = json!([{"namespace": self.scenario.namespace, "name": name}]);
        fleet["spec"]["enrollment"] = json!({"methods": ["ServiceAccount"], "serviceAccounts": accounts});
        let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}});
        self.scenario.apply(&[account, remote_config(name).file("a", name).build(), fleet]);
    }

    fn account_token(&self, name: &str) -> String {
        let arguments = ["-n", &self.scenario.namespace, "create", "token", name, "--audience=opamp.dev"];
        self.scenario.cluster.kubectl(&arguments, "").trim().to_owned()
    }

    /// Waits until a new agent with this token gets the configuration of its fleet in the first answer.
    async fn offers_configuration(&self, token: &str, service: &str) {
        wait_for(&format!("a new agent of {service} is offered its configuration"), SOON, async || {
            match self.caller().bearer(token).says(&full_report(&new_uid(), service), BOTH[0]).await {
                Outcome::Answered(answer) if answer.remote_config.is_some() => Ok(()),
                other => Err(describe(&other)),
            }
        })
        .await;
    }

    /// An honest agent is served.
    async fn served(&self, case: &str) {
        wait_for(&format!("an honest agent is served: {case}"), SOON, async || {
            let member = self.caller().bearer(TOKEN);
            let mut words = Vec::new();
            for transport in BOTH {
                words.push(member.says(&full_report(&new_uid(), "edge"), transport).await.word());
            }
            if words == ["served", "served"] { Ok(()) } else { Err(words.join(", ")) }
        })
        .await;
    }

    /// The name that a certificate of this fleet's agent has.
    fn name(&self, namespace: &str, fleet: &str, uid: &Bytes) -> String {
        let cluster = forge::cluster_name(&self.scenario);
        format!("opamp://{cluster}/{namespace}/{fleet}/{}", uid_text(uid))
    }

    /// An agent of the fleet `edge` that has got its certificate by right, and has used it once.
    async fn enrolled(&self) -> (Bytes, Identity) {
        let uid = new_uid();
        let identity = self.enroll(&self.caller().bearer(TOKEN), &uid).await;
        (uid, identity)
    }

    /// Requests a certificate for this uid, and uses it once.
    async fn enroll(&self, caller: &Caller, uid: &Bytes) -> Identity {
        let key = KeyPair::generate().expect("a key");
        let request = CertificateParams::default().serialize_request(&key).and_then(|it| it.pem()).expect("a request");
        let mut socket = caller.websocket().await.expect("a member of the fleet");
        let mut answer = socket.exchange(&asking(uid, request.as_bytes())).await;
        let chain = loop {
            if let Some(chain) = certificate_in(&answer) {
                break chain;
            }
            answer = socket.answer().await;
        };
        let identity = Identity { chain, key: key.serialize_pem() };
        let mut socket = self.caller().presenting(&identity).websocket().await.expect("it was issued to the agent");
        socket.exchange(&report(uid)).await;
        wait_for("the certificate is in use", SOON, async || {
            let status = self.agent(uid).await["status"]["certificate"].clone();
            if status["inUseSince"].is_string() { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
        identity
    }

    async fn agent(&self, uid: &Bytes) -> Value {
        self.scenario.get(Kind::Agent, &uid_text(uid)).await.unwrap_or_default()
    }

    /// The version of an agent's object once no write is pending.
    async fn settled(&self, uid: &Bytes) -> String {
        wait_for("the agent's object is written", SOON, async || {
            let status = self.agent(uid).await["status"].clone();
            if status["connection"].is_object() { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
        self.operator.settles(SOON).await;
        self.agent(uid).await["metadata"]["resourceVersion"].as_str().expect("it has an object").to_owned()
    }
}

/// A first report of a member of `edge` that takes connection settings.
fn report(uid: &Bytes) -> AgentToServer {
    let report = full_report(uid, "edge");
    AgentToServer { capabilities: report.capabilities | TAKES_SETTINGS, ..report }
}

/// The same, with a request for a certificate.
fn asking(uid: &Bytes, request: &[u8]) -> AgentToServer {
    let certificate_request = Some(CertificateRequest { csr: Bytes::copy_from_slice(request) });
    let opamp = Some(OpAmpConnectionSettingsRequest { certificate_request });
    AgentToServer { connection_settings_request: Some(ConnectionSettingsRequest { opamp }), ..report(uid) }
}

/// The certificate that a message offers.
fn certificate_in(message: &ServerToAgent) -> Option<String> {
    let certificate = message.connection_settings.as_ref()?.opamp.as_ref()?.certificate.as_ref()?;
    Some(String::from_utf8(certificate.cert.to_vec()).expect("PEM is text"))
}

/// Keeps a socket alive, as an agent does: it reads, and answers pings.
fn keep_alive(mut socket: Socket, uid: Bytes) -> tokio::task::JoinHandle<bool> {
    tokio::spawn(async move {
        let is_silent = socket.stays_silent_for(SOON).await;
        is_silent && matches!(socket.exchange(&heartbeat(&uid, 2)).await, answer if answer.error_response.is_none())
    })
}

/// Sends a message over both transports and checks the result.
async fn try_both(case: &str, caller: &Caller, message: &AgentToServer, expected: &str) {
    for transport in BOTH {
        let outcome = caller.says(message, transport).await;
        assert_eq!(outcome.word(), expected, "{case}, {transport:?}: {}", describe(&outcome));
        println!("{case}, {transport:?}: {expected}");
    }
}

fn describe(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Cut(error) => error.clone(),
        Outcome::Status(status) => status.to_string(),
        Outcome::Answered(answer) => format!("{answer:?}").chars().take(400).collect(),
    }
}

//! Tests authentication as a whole against an in-memory API server.

mod attacks;
mod certificates;
mod client_cas;
mod reviews;
mod sessions;
mod token_reviews;

use std::{io, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use fake_api_server::ApiServer;
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use opamp_operator_api::agent_fleet::AgentFleet;
use opamp_operator_core::fleets::{AnonymousNamespaces, FleetEntry, Policy, fleet::Offering};
use opamp_server::{ConnectionRefusal, Peer, now};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use serde_json::{Value, json};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{
    Dispatch,
    subscriber::{DefaultGuard, NoSubscriber},
};
use tracing_subscriber::{filter::Targets, layer::SubscriberExt as _};

use self::token_reviews::TokenReviews;
use super::{Authenticator, service_account::tests::token as jwt};
use crate::{
    authentication::principal::Principal,
    certificates::{certificate_cache::CertificateCache, trust_store::TrustStore},
    fleet_cache::FleetCache,
    kubernetes::{Scope, events::Publisher},
    log_filter::LogFilter,
};

const UID: &str = "0190a5c4-7e2f-7cc0-8000-000000000001";
const TOKEN: &str = "token-of-the-edge-fleet";

fn fleet(namespace: &str, name: &str, enrollment: &Value) -> Arc<FleetEntry> {
    let spec = json!({"selector": {}, "enrollment": enrollment});
    let mut fleet = AgentFleet::new(name, serde_json::from_value(spec).unwrap());
    fleet.metadata.namespace = Some(namespace.into());
    fleet.metadata.uid = Some(format!("uid-of-{name}"));
    Arc::new(FleetEntry::new(&fleet, Offering::NoRevision).unwrap())
}

fn token_secret(namespace: &str, name: &str, fleet: Option<&str>, data: &Value) -> Value {
    let labels = fleet.map_or_else(|| json!({}), |fleet| json!({"opamp.dev/fleet": fleet}));
    secret(namespace, name, "opamp.dev/enrollment-token", &labels, data)
}

fn secret(namespace: &str, name: &str, kind: &str, labels: &Value, data: &Value) -> Value {
    let encode = |(key, value): (&String, &Value)| (key.clone(), json!(STANDARD.encode(value.as_str().unwrap())));
    let data: serde_json::Map<_, _> = data.as_object().unwrap().iter().map(encode).collect();
    json!({"apiVersion": "v1", "kind": "Secret", "type": kind, "data": data,
        "metadata": {"namespace": namespace, "name": name, "labels": labels}})
}

/// A running authenticator with its dependencies.
struct TestAuthenticator {
    server: ApiServer,
    reviews: TokenReviews,
    authenticator: Arc<Authenticator>,
    fleet_cache: Arc<FleetCache>,
    trust: TrustStore,
    _stop: DropGuard,
}

impl TestAuthenticator {
    /// Starts an authenticator with these fleets and Secrets. Anonymous agents are allowed in the namespace `open`.
    async fn new(fleets: Vec<Arc<FleetEntry>>, secrets: Vec<Value>) -> Self {
        let server = ApiServer::default();
        let reviews = TokenReviews::serve(&server);
        secrets.into_iter().for_each(|secret| server.put("secrets", secret));
        let anonymous = AnonymousNamespaces::from_iter(["open".to_owned()]);
        let fleet_cache = FleetCache::fixed(fleets, Policy { anonymous, ..Policy::default() });
        let trust = TrustStore::empty();
        let publisher = Publisher::new(server.client(), "replica");
        let certificates = CertificateCache::new(&Scope::All);
        let authenticator =
            Authenticator::new(server.client(), publisher, Arc::clone(&fleet_cache), trust.clone(), certificates);
        let stop = CancellationToken::new();
        let run = Arc::clone(&authenticator).run(server.client().into(), Scope::All);
        tokio::spawn(stop.clone().run_until_cancelled_owned(run));
        authenticator.synced().wait_for(|synced| *synced).await.unwrap();
        Self { server, reviews, authenticator, fleet_cache, trust, _stop: stop.drop_guard() }
    }

    async fn principal(&self, client: &TestClient) -> Result<Arc<Principal>, ConnectionRefusal> {
        self.authenticator.authenticate(&client.headers, &client.peer, now()).await
    }

    /// Returns the published events.
    fn events(&self) -> Vec<Value> {
        let requests = self.server.requests().into_iter();
        requests.filter(|request| request.resource == "events").map(|request| request.body).collect()
    }

    /// Returns the identity, or the status code of the refusal.
    async fn authenticate(&self, client: &TestClient) -> String {
        match self.principal(client).await {
            Ok(principal) => principal.identity.to_string(),
            Err(refusal) => code(&refusal).into(),
        }
    }

    /// Waits until the client gets this answer.
    async fn until(&self, client: &TestClient, expected: &str) {
        let wait = async {
            while self.authenticate(client).await != expected {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap_or_else(|_| panic!("never {expected}"));
    }
}

fn code(refusal: &ConnectionRefusal) -> &'static str {
    match refusal {
        ConnectionRefusal::Unauthorized { .. } => "401",
        ConnectionRefusal::TooManyFailures { .. } => "429",
        ConnectionRefusal::Unavailable { .. } => "503",
    }
}

/// A client with its address and credentials.
#[derive(Clone)]
struct TestClient {
    headers: HeaderMap,
    peer: Peer,
}

impl TestClient {
    fn from(address: [u8; 4]) -> Self {
        let peer = Peer { address: (address, 4711).into(), certificates: None };
        Self { headers: HeaderMap::new(), peer }
    }

    fn with_authorization(mut self, authorization: &str) -> Self {
        self.headers.append(AUTHORIZATION, HeaderValue::from_bytes(authorization.as_bytes()).unwrap());
        self
    }

    fn with(mut self, certificates: &[CertificateDer<'static>]) -> Self {
        self.peer.certificates = Some(certificates.into());
        self
    }
}

fn client() -> TestClient {
    TestClient::from([192, 0, 2, 1])
}

fn bearer(token: &str) -> TestClient {
    client().with_authorization(&format!("Bearer {token}"))
}

fn basic(pair: &str) -> TestClient {
    client().with_authorization(&format!("Basic {}", STANDARD.encode(pair)))
}

/// Returns a token of a ServiceAccount for this audience, valid for one hour.
fn account_token(namespace: &str, name: &str, audience: &str) -> String {
    let expires = opamp_server::now().wall.as_second() + 3_600;
    let user = format!("system:serviceaccount:{namespace}:{name}");
    jwt(&json!({"alg": "RS256", "kid": "k"}), &json!({"sub": user, "aud": [audience], "exp": expires}))
}

/// The captured log of a test.
#[derive(Clone, Default)]
pub(crate) struct CapturedLog(Arc<Mutex<Vec<u8>>>);

/// Captures the log of this thread until it is dropped.
pub(crate) struct LogCapture {
    _here: DefaultGuard,
    /// If the process has only one subscriber, tracing disables a line for good when a thread without a subscriber
    /// writes it first. This second dispatcher prevents that.
    _nowhere: Dispatch,
}

impl CapturedLog {
    /// Captures what this thread logs from now on. Leaves out the debug lines of libraries, which may quote the API
    /// server and are off by default.
    pub(crate) fn capture() -> (Self, LogCapture) {
        let lines = Self::default();
        let written = lines.clone();
        let nowhere = Dispatch::new(NoSubscriber::new());
        let filter = Targets::from("trace".parse::<LogFilter>().unwrap());
        let format = tracing_subscriber::fmt::layer().json().without_time().with_writer(move || written.clone());
        let here = tracing::subscriber::set_default(tracing_subscriber::registry().with(filter).with(format));
        (lines, LogCapture { _here: here, _nowhere: nowhere })
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.0.lock().clone()).unwrap()
    }

    /// Returns all lines as JSON values.
    pub(crate) fn all(&self) -> Vec<Value> {
        self.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Returns these fields of each audit line since the last call, separated by spaces.
    pub(crate) fn take_audit_fields(&self, fields: &[&str]) -> Vec<String> {
        let lines = self.all().into_iter().filter(|line| line["target"] == "opamp_operator::audit");
        let reported =
            lines.map(|line| fields.iter().map(|it| line["fields"][it].to_string()).collect::<Vec<_>>().join(" "));
        let reported = reported.map(|line| line.replace('"', "")).collect();
        self.0.lock().clear();
        reported
    }
}

impl io::Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

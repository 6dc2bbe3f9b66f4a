//! opamp-go's server, behind the relay of tests/e2e/agents/relay.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::SocketAddr,
    path::PathBuf,
    process::{Child, ChildStdout, Command, Stdio},
    sync::{Arc, mpsc},
    thread,
};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use opamp::messages::{
    AgentToServer, ConnectionSettingsStatuses, DownloadableFile, PackageStatusEnum, RemoteConfigStatuses,
    ServerCapabilities, ServerToAgent, TlsCertificate, any_value::Value,
};
use parking_lot::Mutex;
use prost::Message as _;
use rcgen::KeyPair;
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use serde::{Deserialize, Deserializer};
use serde_json::json;
use tempfile::TempDir;

use super::{Authority, PATIENCE, free_address, offers, provided, wait_for};

/// All capabilities of a server except the one for certificate requests.
const CAPABILITIES: u64 = ServerCapabilities::AcceptsConnectionSettingsRequest as u64 - 1;

#[derive(Clone, Copy)]
pub enum Scheme {
    Ws,
    Wss,
    Http,
    Https,
}

impl Scheme {
    pub fn has_tls(self) -> bool {
        matches!(self, Self::Wss | Self::Https)
    }

    pub fn polls(self) -> bool {
        matches!(self, Self::Http | Self::Https)
    }

    pub fn endpoint(self, address: SocketAddr) -> String {
        let scheme = match self {
            Self::Ws => "ws",
            Self::Wss => "wss",
            Self::Http => "http",
            Self::Https => "https",
        };
        format!("{scheme}://{address}/v1/opamp")
    }
}

/// An OpAMP server, a web server for packages, and a backend for telemetry, on one address.
pub struct Server {
    /// Issues the server's certificate, and those that it accepts.
    pub authority: Authority,
    scheme: Scheme,
    address: SocketAddr,
    folder: TempDir,
    /// The key that signs packages.
    release_key: KeyPair,
    relay: Option<Relay>,
    events: Arc<Mutex<Vec<Event>>>,
}

struct Relay {
    process: Child,
    done: mpsc::Receiver<()>,
}

/// Something that has reached the server.
#[derive(Clone, Deserialize)]
pub struct Event {
    kind: Kind,
    #[serde(default)]
    pub path: String,
    #[serde(default)]
    headers: BTreeMap<String, Vec<String>>,
    #[serde(default, deserialize_with = "from_base64")]
    certificate: Vec<u8>,
    #[serde(default, deserialize_with = "from_base64")]
    pub body: Vec<u8>,
}

#[derive(Clone, Copy, Deserialize, PartialEq)]
enum Kind {
    Done,
    Message,
    Refused,
    Request,
}

impl Server {
    pub fn start(scheme: Scheme) -> Self {
        let mut server = Self {
            authority: Authority::new(),
            scheme,
            address: free_address(),
            folder: TempDir::new().unwrap(),
            release_key: KeyPair::generate().unwrap(),
            relay: None,
            events: Arc::default(),
        };
        let own = server.authority.issue(&server.address.ip().to_string());
        fs::write(server.path("server.pem"), [own.cert, own.private_key].concat()).unwrap();
        fs::write(server.path("ca.pem"), server.authority.pem()).unwrap();
        fs::write(server.path("release.key"), server.release_key.serialize_pem()).unwrap();
        server.restart();
        server
    }

    /// Starts the server anew. It keeps its address, its keys and its files, and forgets everything else.
    pub fn restart(&mut self) {
        self.stop();
        let mut command = Command::new(provided("OPAMP_TEST_RELAY"));
        command.current_dir(&self.folder).args(["-listen", &self.address.to_string()]);
        if self.scheme.has_tls() {
            command.args(["-certificate", "server.pem", "-client-ca", "ca.pem"]);
        }
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        self.events = Arc::default();
        let done = collect(process.stdout.take().unwrap(), Arc::clone(&self.events));
        self.relay.insert(Relay { process, done }).done.recv_timeout(PATIENCE).unwrap();
        self.command(&json!({"capabilities": CAPABILITIES}));
    }

    pub fn stop(&mut self) {
        self.relay = None;
    }

    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    pub fn endpoint(&self) -> String {
        self.scheme.endpoint(self.address)
    }

    pub fn url(&self, path: &str) -> String {
        format!("{}://{}{path}", if self.scheme.has_tls() { "https" } else { "http" }, self.address)
    }

    pub fn release_key(&self) -> String {
        self.release_key.public_key_pem()
    }

    /// Signs a file, and serves it.
    pub fn publish(&self, name: &str, content: &[u8]) -> DownloadableFile {
        fs::write(self.path(name), content).unwrap();
        DownloadableFile {
            download_url: self.url(&format!("/files/{name}")),
            content_hash: offers::hash(content),
            signature: offers::signature(&self.path(name), &self.path("release.key")),
            headers: None,
        }
    }

    pub fn take_certificate_requests(&self) {
        self.command(
            &json!({"capabilities": CAPABILITIES | ServerCapabilities::AcceptsConnectionSettingsRequest as u64}),
        );
    }

    pub fn require_token(&self, token: &str) {
        self.command(&json!({"require": {"token": token}}));
    }

    pub fn require_certificate(&self) {
        self.command(&json!({"require": {"certificate": true}}));
    }

    pub fn close_websocket(&self) {
        self.command(&json!({"disconnect": true}));
    }

    pub fn stall_next_download_after(&self, bytes: usize) {
        self.command(&json!({"stallAfter": bytes}));
    }

    pub fn break_download(&self) {
        self.command(&json!({"breakDownload": true}));
    }

    /// Sends a message now, or with the next reply.
    pub fn send(&self, message: &ServerToAgent) {
        self.command(&json!({"send": BASE64_STANDARD.encode(message.encode_to_vec())}));
    }

    /// Sends an offer, and waits for its outcome. An error has the agent's words.
    #[track_caller]
    pub fn offer(&self, offer: &ServerToAgent) -> Result<(), String> {
        self.forget();
        self.send(offer);
        wait_for("the outcome of the offer", || self.outcome(offer))
    }

    /// Returns the outcome that the agent has last reported for an offer.
    pub fn outcome(&self, offer: &ServerToAgent) -> Option<Result<(), String>> {
        self.messages().into_iter().rev().find_map(|message| outcome(offer, message))
    }

    /// Forgets what has arrived, so that the test sees only what comes next.
    pub fn forget(&self) {
        self.events.lock().clear();
    }

    pub fn messages(&self) -> Vec<AgentToServer> {
        self.events(Kind::Message).iter().map(Event::message).collect()
    }

    /// Returns the downloads and the requests with telemetry.
    pub fn requests(&self) -> Vec<Event> {
        self.events(Kind::Request)
    }

    pub fn refusals(&self) -> Vec<Event> {
        self.events(Kind::Refused)
    }

    /// Waits for a message in which `find` finds something.
    #[track_caller]
    pub fn receive<T>(&self, what: &str, mut find: impl FnMut(AgentToServer) -> Option<T>) -> T {
        wait_for(what, || self.messages().into_iter().find_map(&mut find))
    }

    /// Waits for a message that has come with these credentials.
    #[track_caller]
    pub fn receive_with(&self, what: &str, has_credentials: impl Fn(&Event) -> bool) -> AgentToServer {
        wait_for(what, || self.events(Kind::Message).into_iter().find(&has_credentials)).message()
    }

    /// Waits for the first message of a process.
    #[track_caller]
    pub fn first_report(&self) -> AgentToServer {
        self.receive("the first report", |message| (message.sequence_num == 0).then_some(message))
    }

    #[track_caller]
    pub fn certificate_request(&self) -> Bytes {
        self.receive("a certificate request", |message| {
            Some(message.connection_settings_request?.opamp?.certificate_request?.csr)
        })
    }

    /// Waits until the agent's description has this attribute.
    #[track_caller]
    pub fn await_attribute(&self, key: &str, text: &str) {
        let expected = Some(Value::StringValue(text.to_owned()));
        self.receive(&format!("the attribute {key}={text}"), |message| {
            let description = message.agent_description?;
            let mut attributes =
                description.identifying_attributes.into_iter().chain(description.non_identifying_attributes);
            (attributes.find(|attribute| attribute.key == key)?.value?.value == expected).then_some(())
        });
    }

    #[track_caller]
    pub fn await_healthy(&self) {
        self.receive("a healthy agent", |message| message.health.filter(|health| health.healthy));
    }

    fn events(&self, kind: Kind) -> Vec<Event> {
        self.events.lock().iter().filter(|event| event.kind == kind).cloned().collect()
    }

    fn command(&self, command: &serde_json::Value) {
        let relay = self.relay.as_ref().unwrap();
        writeln!(relay.process.stdin.as_ref().unwrap(), "{command}").unwrap();
        relay.done.recv_timeout(PATIENCE).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

impl Event {
    /// Returns a header by its name in Go's spelling, such as `Content-Type`.
    pub fn header(&self, name: &str) -> Option<&str> {
        Some(self.headers.get(name)?.first()?)
    }

    /// Returns whether the client has proved that it owns this certificate.
    pub fn has_certificate(&self, certificate: &TlsCertificate) -> bool {
        *CertificateDer::from_pem_slice(&certificate.cert).unwrap() == *self.certificate
    }

    fn message(&self) -> AgentToServer {
        AgentToServer::decode(self.body.as_slice()).unwrap()
    }
}

/// Stores the relay's events. The result gets a value when the relay listens, and after each command.
fn collect(output: ChildStdout, events: Arc<Mutex<Vec<Event>>>) -> mpsc::Receiver<()> {
    let (is_done, done) = mpsc::sync_channel(1);
    thread::spawn(move || {
        // The last line of a relay that is killed can be incomplete.
        let lines = BufReader::new(output).lines();
        for event in lines.map_while(|line| serde_json::from_str::<Event>(&line.ok()?).ok()) {
            if event.kind == Kind::Done {
                is_done.send(()).unwrap();
            } else {
                events.lock().push(event);
            }
        }
    });
    done
}

fn outcome(offer: &ServerToAgent, message: AgentToServer) -> Option<Result<(), String>> {
    if let Some(offer) = &offer.remote_config {
        let status =
            message.remote_config_status.filter(|status| status.last_remote_config_hash == offer.config_hash)?;
        return match status.status() {
            RemoteConfigStatuses::Applied => Some(Ok(())),
            RemoteConfigStatuses::Failed => Some(Err(status.error_message)),
            RemoteConfigStatuses::Unset | RemoteConfigStatuses::Applying => None,
        };
    }
    if let Some(offer) = &offer.connection_settings {
        let status =
            message.connection_settings_status.filter(|status| status.last_connection_settings_hash == offer.hash)?;
        return match status.status() {
            ConnectionSettingsStatuses::Applied => Some(Ok(())),
            ConnectionSettingsStatuses::Failed => Some(Err(status.error_message)),
            ConnectionSettingsStatuses::Unset | ConnectionSettingsStatuses::Applying => None,
        };
    }
    let hash = &offer.packages_available.as_ref().unwrap().all_packages_hash;
    let mut statuses = message.package_statuses.filter(|all| all.server_provided_all_packages_hash == hash)?;
    let status = statuses.packages.remove(offers::PACKAGE)?;
    match status.status() {
        PackageStatusEnum::Installed => Some(Ok(())),
        PackageStatusEnum::InstallFailed => Some(Err(status.error_message)),
        PackageStatusEnum::InstallPending | PackageStatusEnum::Downloading | PackageStatusEnum::Installing => None,
    }
}

fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64_STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

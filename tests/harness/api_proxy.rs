//! A proxy in front of the API server that kills the operator twice for each write: first before the write reaches the
//! API server, and then, when the next process repeats it, before the response reaches the operator.
//!
//! It accepts plain HTTP from the operator and uses the operator's credentials for the API server, so that the
//! operator's permissions stay the same.

use std::{collections::BTreeSet, convert::Infallible, net::SocketAddr, sync::Arc};

use http::{Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt as _;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use kube::{Client, client::Body};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::{net::TcpListener, task::JoinHandle};

use super::system::{self, Signal};

/// The proxy. It stops when dropped.
pub struct ApiProxy {
    /// Where it listens.
    pub address: SocketAddr,
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    client: Client,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` from a kill until the next process has started.
    operator_pid: Option<u32>,
    /// The writes that were stopped once, and that may pass next time.
    stopped: BTreeSet<String>,
    /// The writes that the API server has executed.
    executed: Vec<String>,
}

impl State {
    fn kill_operator(&mut self) {
        if let Some(operator_pid) = self.operator_pid.take() {
            system::signal(operator_pid, Signal::Kill);
        }
    }
}

impl ApiProxy {
    /// Starts a proxy that forwards requests with these credentials.
    pub async fn start(client: Client) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it has an address");
        let shared = Arc::new(Shared { client, state: Mutex::default() });
        let task = tokio::spawn(accept(listener, Arc::clone(&shared)));
        Self { address, shared, task }
    }

    /// Sets the process ID of the operator to kill.
    pub fn follow(&self, operator_pid: u32) {
        self.shared.state.lock().operator_pid = Some(operator_pid);
    }

    /// The writes around which the operator was killed, such as `POST secrets (opamp.dev/revision)`.
    pub fn writes(&self) -> Vec<String> {
        self.shared.state.lock().executed.clone()
    }
}

impl Drop for ApiProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Describes a write, so that a repeated write has the same description.
///
/// Returns `None` for reads, and for the writes that each new process makes: Leases, events, and status with its
/// labels. Killing the operator at these would never end.
fn describe_write(method: &Method, path: &str, body: &[u8]) -> Option<String> {
    let (_namespace, object) = path.split_once("/namespaces/")?.1.split_once('/')?;
    if *method == Method::GET || object.starts_with("leases") || object.starts_with("events") {
        return None;
    }
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let secret_type = body["type"].as_str().map(|it| format!(" ({it})")).unwrap_or_default();
    let is_status =
        object.ends_with("/status") || object.starts_with("agents/") && body["metadata"]["labels"].is_object();
    (!is_status).then(|| format!("{method} {object}{secret_type}"))
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    while let Ok((stream, _)) = listener.accept().await {
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            let service = service_fn(|request| pass(request, Arc::clone(&shared)));
            // A killed operator leaves broken connections.
            let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

async fn pass(request: Request<Incoming>, shared: Arc<Shared>) -> Result<Response<Body>, Infallible> {
    let (mut parts, body) = request.into_parts();
    let body = body.collect().await.map(|collected| collected.to_bytes().to_vec()).unwrap_or_default();
    let write = describe_write(&parts.method, parts.uri.path(), &body);
    if let Some(write) = &write {
        let mut state = shared.state.lock();
        if state.operator_pid.is_none() || state.stopped.insert(write.clone()) {
            state.kill_operator();
            return Ok(unavailable());
        }
    }
    for name in [header::AUTHORIZATION, header::HOST, header::CONTENT_LENGTH, header::CONNECTION] {
        parts.headers.remove(name);
    }
    let answer = shared.client.send(Request::from_parts(parts, Body::from(body))).await;
    if let Some(write) = write.filter(|_| answer.as_ref().is_ok_and(|answer| answer.status().is_success())) {
        let mut state = shared.state.lock();
        state.stopped.remove(&write);
        state.executed.push(write);
        state.kill_operator();
        return Ok(unavailable());
    }
    Ok(answer.unwrap_or_else(|_| unavailable()))
}

fn unavailable() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

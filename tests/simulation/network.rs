//! The connections of a replica: from its agents, to the other replicas, and to the API server.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::pending,
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
};

use anyhow::Context as _;
use axum::{Router, body::Body};
use bytes::Bytes;
use fake_api_server::ApiServer;
use futures::StreamExt as _;
use http_body_util::{BodyStream, Full, StreamBody};
use kube::Client;
use opamp::messages::ServerToAgent;
use opamp_operator::replicas::client::ReplicaClient;
use opamp_server::ConnectionTransport;
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::watch};
use tower::{ServiceExt as _, service_fn};

use crate::Moment;

/// A WebSocket or one HTTP request. The agent and the replica share it.
pub type Socket = Rc<RefCell<SocketState>>;

pub struct SocketState {
    pub transport: ConnectionTransport,
    pub remote: SocketAddr,
    pub to_server: VecDeque<Bytes>,
    pub to_agent: VecDeque<ServerToAgent>,
    pub end: Option<SocketEnd>,
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub enum SocketEnd {
    /// Both sides notice it.
    Closed,
    /// The agent's machine has gone at this moment, without a word.
    HalfOpen(Moment),
}

pub fn socket(transport: ConnectionTransport, remote: SocketAddr) -> Socket {
    Rc::new(RefCell::new(SocketState {
        transport,
        remote,
        to_server: VecDeque::new(),
        to_agent: VecDeque::new(),
        end: None,
    }))
}

/// The network between the replicas. Clones share it.
#[derive(Clone, Default)]
pub struct ReplicaNetwork(Arc<Mutex<Hosts>>);

#[derive(Default)]
struct Hosts {
    listeners: BTreeMap<SocketAddr, (Handle, Router)>,
    cut_off: BTreeSet<SocketAddr>,
}

impl ReplicaNetwork {
    /// Serves the routes in the current runtime.
    pub fn listen(&self, address: SocketAddr, routes: Router) {
        self.0.lock().listeners.insert(address, (Handle::current(), routes));
    }

    pub fn close(&self, address: SocketAddr) {
        self.0.lock().listeners.remove(&address);
    }

    pub fn set_cut_off(&self, addresses: BTreeSet<SocketAddr>) {
        self.0.lock().cut_off = addresses;
    }

    pub fn client(&self, own: SocketAddr) -> ReplicaClient {
        let network = self.clone();
        ReplicaClient::over(service_fn(move |request| network.clone().send(own, request)))
    }

    async fn send(self, from: SocketAddr, request: http::Request<Full<Bytes>>) -> anyhow::Result<http::Response<Body>> {
        let to = request.uri().authority().unwrap().as_str().parse()?;
        self.lose_if_cut_off([from, to]).await;
        let (runtime, routes) = self.0.lock().listeners.get(&to).cloned().context("connection refused")?;
        let response = runtime.spawn(routes.oneshot(request)).await??;
        self.lose_if_cut_off([from, to]).await;
        Ok(response)
    }

    async fn lose_if_cut_off(&self, ends: [SocketAddr; 2]) {
        if ends.iter().any(|end| self.0.lock().cut_off.contains(end)) {
            pending::<()>().await;
        }
    }
}

/// The state of the connection between one replica and the API server.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum ApiLink {
    #[default]
    Open,
    WatchesDelayed,
    Cut,
}

/// Returns a client whose requests and responses wait while the link does not let them pass.
pub fn api_client(server: &ApiServer, link: &watch::Sender<ApiLink>) -> Client {
    let server = server.clone();
    let link = link.clone();
    let send = move |request: http::Request<kube::client::Body>| {
        let server = server.clone();
        let link = link.clone();
        async move {
            let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
            link.subscribe().wait_for(|link| *link != ApiLink::Cut).await.unwrap();
            let response = server.oneshot(request).await?;
            let delayed = move |frame| {
                let link = link.clone();
                async move {
                    let lets_pass =
                        |link: &ApiLink| if is_watch { *link == ApiLink::Open } else { *link != ApiLink::Cut };
                    link.subscribe().wait_for(lets_pass).await.unwrap();
                    frame
                }
            };
            Ok::<_, std::io::Error>(response.map(|body| StreamBody::new(BodyStream::new(body).then(delayed))))
        }
    };
    Client::new(service_fn(send), "default")
}

//! An HTTP server outside the operator: it serves packages, takes telemetry, and remembers each request.

use std::{collections::BTreeMap, convert::Infallible, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;

/// A server that runs until the test ends. It answers each request with 200.
pub struct WebServer {
    /// Where it listens.
    pub address: SocketAddr,
    paths: Arc<Mutex<BTreeMap<String, Served>>>,
}

#[derive(Default)]
struct Served {
    body: Bytes,
    requests: usize,
}

impl WebServer {
    /// Starts it on a free port.
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let server = Self { address: listener.local_addr().expect("an address"), paths: Arc::default() };
        let paths = Arc::clone(&server.paths);
        let service = service_fn(move |request: Request<Incoming>| {
            let mut paths = paths.lock();
            let entry = paths.entry(request.uri().path().to_owned()).or_default();
            entry.requests += 1;
            let response = Response::new(Full::new(entry.body.clone()));
            async move {
                let _ = request.collect().await; // a collector that stops may break its request
                Ok::<_, Infallible>(response)
            }
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        server
    }

    /// The URL of a path.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Serves a file.
    pub fn publish(&self, path: &str, body: Vec<u8>) {
        self.paths.lock().entry(path.to_owned()).or_default().body = body.into();
    }

    /// How many requests a path has got.
    pub fn requests(&self, path: &str) -> usize {
        self.paths.lock().get(path).map_or(0, |served| served.requests)
    }
}

//! The admin server: `/healthz`, `/readyz`, `/metrics` and `/crl` on a separate port.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use anyhow::Context as _;
use axum::{
    Router,
    extract::State,
    response::{IntoResponse as _, Response},
    routing::get,
};
use http::{StatusCode, header::CONTENT_TYPE};
use parking_lot::RwLock;
use prometheus_client::{encoding::text::encode, registry::Registry};
use tokio::net::TcpListener;

use super::http_server::HttpServer;

/// Maximum number of open connections: probes and a few scrapers.
const CONNECTIONS: usize = 64;

/// What is still missing before the operator is ready. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Readiness(Arc<RwLock<BTreeSet<&'static str>>>);

impl Readiness {
    /// Marks `what` as missing, so that the operator is not ready. `what` is one or two words for users, such as
    /// `fleets`.
    pub fn mark_missing(&self, what: &'static str) {
        self.0.write().insert(what);
    }

    /// Marks `what` as available.
    pub fn mark_available(&self, what: &'static str) {
        self.0.write().remove(what);
    }

    fn missing(&self) -> Vec<&'static str> {
        self.0.read().iter().copied().collect()
    }
}

/// The content of the admin server.
pub struct AdminPages {
    /// The content of `/readyz`.
    pub readiness: Readiness,
    /// The content of `/metrics`.
    pub registry: Registry,
    /// The content of `/crl`: the certificate revocation list in PEM, or `None` if there is no list yet.
    pub revocations: Box<dyn Fn() -> Option<String> + Send + Sync>,
}

/// Starts the admin server, and returns its address. It runs until the process ends, also while the operator drains.
pub async fn start(address: SocketAddr, pages: AdminPages) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
    let local = listener.local_addr()?;
    tokio::spawn(HttpServer { router: router(pages), tls: None, max_connections: CONNECTIONS }.serve(listener));
    Ok(local)
}

fn router(pages: AdminPages) -> Router {
    Router::new()
        // A response proves that the runtime is running.
        .route("/healthz", get("ok\n"))
        .route("/readyz", get(readiness))
        .route("/metrics", get(metrics))
        .route("/crl", get(revocations))
        .method_not_allowed_fallback((StatusCode::METHOD_NOT_ALLOWED, "use GET\n"))
        .fallback((StatusCode::NOT_FOUND, "not found; available paths: /healthz, /readyz, /metrics, /crl\n"))
        .with_state(Arc::new(pages))
}

async fn readiness(State(pages): State<Arc<AdminPages>>) -> (StatusCode, String) {
    let missing = pages.readiness.missing();
    if missing.is_empty() {
        return (StatusCode::OK, "ready\n".into());
    }
    (StatusCode::SERVICE_UNAVAILABLE, format!("not ready, missing: {}\n", missing.join(", ")))
}

async fn metrics(State(pages): State<Arc<AdminPages>>) -> Response {
    let mut text = String::new();
    match encode(&mut text, &pages.registry) {
        Ok(()) => {
            ([(CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], text).into_response()
        }
        Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "cannot encode the metrics\n").into_response(),
    }
}

/// Like RFC 2585 §4.2, but in PEM, which users and proxies can read.
async fn revocations(State(pages): State<Arc<AdminPages>>) -> Response {
    match (pages.revocations)() {
        Some(list) => ([(CONTENT_TYPE, "application/x-pem-file")], list).into_response(),
        None => (StatusCode::NOT_FOUND, "no revocation list has been published yet\n").into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prometheus_client::metrics::gauge::ConstGauge;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };

    use super::*;

    async fn start(readiness: Readiness) -> SocketAddr {
        let revocations = Box::new(|| Some("a list".into()));
        let mut metrics = Registry::default();
        metrics.register("answer", "A test", ConstGauge::new(42_i64));
        super::start(([127, 0, 0, 1], 0).into(), AdminPages { readiness, registry: metrics, revocations })
            .await
            .unwrap()
    }

    /// Sends a request, and checks the status and the end of the response. Returns the response.
    async fn expect(address: SocketAddr, request: &str, status: u16, end: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(format!("{request} HTTP/1.1\r\nconnection: close\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        tokio::time::timeout(Duration::from_secs(5), stream.read_to_string(&mut response)).await.unwrap().unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")) && response.ends_with(end), "{response}");
        response
    }

    #[tokio::test]
    async fn admin_endpoint_serves_the_certificate_revocation_list() {
        expect(start(Readiness::default()).await, "GET /crl", 200, "\na list").await;
    }

    #[tokio::test]
    async fn readyz_names_missing_parts_and_healthz_always_succeeds() {
        let readiness = Readiness::default();
        readiness.mark_missing("fleets");
        readiness.mark_missing("agents");
        let address = start(readiness.clone()).await;
        expect(address, "GET /healthz", 200, "ok\n").await;
        expect(address, "GET /readyz", 503, "not ready, missing: agents, fleets\n").await;
        readiness.mark_available("agents");
        expect(address, "GET /readyz", 503, "not ready, missing: fleets\n").await;
        readiness.mark_available("fleets");
        expect(address, "GET /readyz", 200, "\nready\n").await;
        expect(address, "GET /elsewhere", 404, "/crl\n").await;
        expect(address, "POST /healthz", 405, "use GET\n").await;
    }

    #[tokio::test]
    async fn idle_connections_do_not_block_probes() {
        let address = start(Readiness::default()).await;
        let mut idle = Vec::new();
        for _ in 0..200 {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        expect(address, "GET /healthz", 200, "ok\n").await;
        assert_eq!(idle[0].read(&mut [0; 1]).await.unwrap_or_default(), 0, "the oldest connection is closed");
    }

    #[tokio::test]
    async fn metrics_are_in_the_openmetrics_format() {
        let response = expect(start(Readiness::default()).await, "GET /metrics", 200, "answer 42\n# EOF\n").await;
        assert!(response.contains("content-type: application/openmetrics-text; version=1.0.0; charset=utf-8"));
    }
}

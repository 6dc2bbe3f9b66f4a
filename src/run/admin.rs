//! The admin server: `/healthz`, `/readyz`, `/metrics` and `/crl` on a separate port.

use std::{
    collections::{BTreeSet, VecDeque},
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use futures::{FutureExt as _, future::ready};
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::Full;
use hyper::{
    Response,
    body::{Body, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::RwLock;
use prometheus_client::{encoding::text::encode, registry::Registry};
use tokio::{
    net::{TcpListener, TcpStream},
    task::AbortHandle,
    time::sleep,
};

/// Maximum number of open connections: probes and a few scrapers. Each further connection closes the oldest one.
/// Otherwise a client with many open connections could make the probes fail, and Kubernetes would restart the operator.
const CONNECTIONS: usize = 64;

/// Timeout for an idle connection and for the head of a request. Covers the usual intervals of probes and scrapes; a
/// longer timeout would only keep unused connections.
const HEAD_TIMEOUT: Duration = Duration::from_secs(90);

/// Pause after an accept error.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The content type of short texts.
const PLAIN: &str = "text/plain; charset=utf-8";

type AdminResponse = Response<Full<bytes::Bytes>>;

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

    fn page(&self) -> (StatusCode, &'static str, String) {
        let missing: Vec<_> = self.0.read().iter().copied().collect();
        if missing.is_empty() {
            return (StatusCode::OK, PLAIN, "ready\n".into());
        }
        (StatusCode::SERVICE_UNAVAILABLE, PLAIN, format!("not ready, missing: {}\n", missing.join(", ")))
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
    let pages = Arc::new(pages);
    let answer = move |request: Request<()>| ready(answer(request.method(), request.uri().path(), &pages));
    tokio::spawn(accept(listener, CONNECTIONS, move |stream| serve(stream, answer.clone())));
    Ok(local)
}

/// Serves at most `limit` connections. Each further one closes the oldest of the address that has the most.
pub async fn accept<F>(listener: TcpListener, limit: usize, serve: impl Fn(TcpStream) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut open: VecDeque<(IpAddr, AbortHandle)> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((stream, remote)) => {
                open.retain(|(_, connection)| !connection.is_finished());
                if open.len() >= limit
                    && let Some((_, oldest)) = oldest_of_busiest(&open).and_then(|index| open.remove(index))
                {
                    oldest.abort();
                }
                open.push_back((remote.ip(), tokio::spawn(serve(stream)).abort_handle()));
            }
            Err(error) => {
                tracing::warn!(%error, port = listener.local_addr().ok().map(|it| it.port()), "cannot accept a connection");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

fn oldest_of_busiest<T>(open: &VecDeque<(IpAddr, T)>) -> Option<usize> {
    (0..open.len()).rev().max_by_key(|index| open.iter().filter(|(address, _)| *address == open[*index].0).count())
}

/// Answers the requests of one connection. Ignores their bodies.
pub async fn serve<F, B>(stream: TcpStream, answer: impl Fn(Request<()>) -> F)
where
    F: Future<Output = Response<B>>,
    B: Body<Error = Infallible> + 'static,
{
    // A small event must not wait for the acknowledgement of the previous one. A failure only costs time.
    let _ = stream.set_nodelay(true);
    let service = service_fn(move |request: Request<Incoming>| answer(request.map(drop)).never_error());
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a connection to the admin port or the page failed");
    }
}

fn answer(method: &Method, path: &str, pages: &AdminPages) -> AdminResponse {
    let (status, content_type, text) = match path {
        _ if method != Method::GET && method != Method::HEAD => {
            (StatusCode::METHOD_NOT_ALLOWED, PLAIN, "use GET\n".into())
        }
        // A response proves that the runtime is running.
        "/healthz" => (StatusCode::OK, PLAIN, "ok\n".into()),
        "/readyz" => pages.readiness.page(),
        "/metrics" => {
            let mut text = String::new();
            match encode(&mut text, &pages.registry) {
                Ok(()) => (StatusCode::OK, "application/openmetrics-text; version=1.0.0; charset=utf-8", text),
                Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, PLAIN, "cannot encode the metrics\n".into()),
            }
        }
        // RFC 2585 §4.2, but in PEM, which users and proxies can read.
        "/crl" => match (pages.revocations)() {
            Some(list) => (StatusCode::OK, "application/x-pem-file", list),
            None => (StatusCode::NOT_FOUND, PLAIN, "no revocation list has been published yet\n".into()),
        },
        _ => (StatusCode::NOT_FOUND, PLAIN, "not found; available paths: /healthz, /readyz, /metrics, /crl\n".into()),
    };
    let mut reply = Response::new(Full::from(text));
    *reply.status_mut() = status;
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    reply
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::gauge::ConstGauge;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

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

    #[test]
    fn address_with_the_most_connections_loses_its_oldest() {
        let open = VecDeque::from([1_u8, 2, 3, 2].map(|host| (IpAddr::from([10, 0, 0, host]), ())));
        assert_eq!(oldest_of_busiest(&open), Some(1));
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

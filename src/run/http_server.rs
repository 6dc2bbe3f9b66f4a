//! Serves an axum router on the ports for probes, for the page and for custom messages.
//!
//! `axum::serve` limits neither the number of connections nor the time for a request's head.

use std::{
    collections::VecDeque,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use axum::{Router, extract::ConnectInfo};
use http::Request;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use opamp_server::{ListenerTls, ShortReads};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
    task::AbortHandle,
    time::{sleep, timeout},
};
use tokio_io_timeout::TimeoutWriter;
use tokio_util::either::Either;
use tower::ServiceExt as _;

const TLS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client may read nothing of a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for an idle connection and for the head of a request. Most clients close theirs after 90 s, so they never
/// use one that is closing.
const HEAD_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum size of the head of a request in bytes. A browser sends all cookies of `localhost`.
const HEAD_BYTES: usize = 64 << 10;

/// Pause after an accept error, because the next attempt would probably fail, too.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A server for one port.
pub struct HttpServer {
    pub router: Router,
    /// `None` means plain text.
    pub tls: Option<ListenerTls>,
    /// Maximum number of open connections. Each further one closes the oldest of the address that has the most.
    /// Otherwise one client could lock out all others, such as the probes of Kubernetes.
    pub max_connections: usize,
}

impl HttpServer {
    /// Serves until the future is dropped.
    pub async fn serve(self, listener: TcpListener) {
        let mut open: VecDeque<(IpAddr, AbortHandle)> = VecDeque::new();
        loop {
            let (stream, remote) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    let port = listener.local_addr().ok().map(|address| address.port());
                    tracing::warn!(%error, port, "cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            open.retain(|(_, connection)| !connection.is_finished());
            if open.len() >= self.max_connections
                && let Some((_, oldest)) = oldest_of_busiest(&open).and_then(|index| open.remove(index))
            {
                oldest.abort();
            }
            // A small event must not wait for the acknowledgement of the previous one. This fails only if the
            // connection has ended.
            let _ = stream.set_nodelay(true);
            let connection = serve_connection(stream, remote, self.router.clone(), self.tls.clone());
            let task = tokio::spawn(async move {
                if let Err(error) = connection.await {
                    tracing::debug!(%remote, %error, "an HTTP connection failed");
                }
            });
            open.push_back((remote.ip(), task.abort_handle()));
        }
    }
}

fn oldest_of_busiest<T>(open: &VecDeque<(IpAddr, T)>) -> Option<usize> {
    (0..open.len()).rev().max_by_key(|index| open.iter().filter(|(address, _)| *address == open[*index].0).count())
}

async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Send + 'static,
    remote: SocketAddr,
    router: Router,
    tls: Option<ListenerTls>,
) -> anyhow::Result<()> {
    let mut stream = Box::pin(TimeoutWriter::new(stream));
    stream.as_mut().set_timeout_pinned(Some(WRITE_TIMEOUT));
    let stream = match tls {
        Some(tls) => Either::Left(timeout(TLS_TIMEOUT, tls.accept(stream, remote)).await??),
        None => Either::Right(stream),
    };
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(remote));
        router.clone().oneshot(request)
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES);
    Ok(http.serve_connection(TokioIo::new(ShortReads::new(stream)), service).await?)
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncWriteExt as _, duplex},
        time::Instant,
    };

    use super::*;

    #[test]
    fn address_with_the_most_connections_loses_its_oldest() {
        let open = VecDeque::from([1_u8, 2, 3, 2].map(|host| (IpAddr::from([10, 0, 0, host]), ())));
        assert_eq!(oldest_of_busiest(&open), Some(1));
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_does_not_read_is_disconnected_after_10_seconds() {
        let (mut client, stream) = duplex(1_000);
        client.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
        let router = Router::new().fallback(async || "x".repeat(2_000));
        let start = Instant::now();
        let connection = serve_connection(stream, ([127, 0, 0, 1], 40_000).into(), router, None);
        timeout(Duration::from_secs(3_600), connection).await.unwrap().unwrap_err();
        assert_eq!(start.elapsed().as_secs(), 10);
    }
}

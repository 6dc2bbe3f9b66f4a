//! Serves one connection with hyper.

use std::{
    error::Error as _,
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::Poll,
    time::Instant,
};

use futures::FutureExt as _;
use http::Request;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use opamp::{
    memory::{MemoryAccount, Reservation},
    time::TokenBucket,
};
use parking_lot::Mutex;
use tokio::{
    io::BufReader,
    time::{sleep_until, timeout},
};
use tokio_util::io::InspectReader;
use tower::ServiceExt as _;

use super::ShortReads;
use crate::{
    clock::now,
    connection::ConnectionTransport,
    connection_limiter::{Slot, Unauthenticated},
    limits::HTTP_CONNECTION_BYTES,
    listener_state::ListenerState,
    message_buffer::StoreError,
    peer::Peer,
    proxies::CertificateHeader,
    stream::{Stream, first_byte, linger},
    tls::TlsBuffers,
    websocket::{self, Admission},
};

/// Maximum size of the head of a request, and hyper's buffer size for bodies: several times the largest common token,
/// and at least the minimum of hyper.
const HEAD_BYTES: usize = 16 << 10;

/// Maximum number of headers in a request. Browsers and proxies send about thirty.
const HEADERS: usize = 64;

/// What the requests of one connection share. Each request has it as an extension.
pub struct HttpConnection {
    pub shared: Arc<ListenerState>,
    /// The peer as the connection identifies it.
    pub peer: Peer,
    pub certificate_header: CertificateHeader,
    pub slot: Arc<Slot>,
    /// `None` without TLS.
    tls_buffers: Option<Arc<TlsBuffers>>,
    state: Mutex<ConnectionState>,
}

struct ConnectionState {
    phase: Phase,
    payer: Payer,
    messages: TokenBucket,
    /// Set once a request may open a WebSocket.
    admission: Option<Admission>,
}

/// What the connection waits for. hyper's own timeout does not distinguish the first two.
#[derive(Clone, Copy)]
enum Phase {
    /// The next request must begin before this time.
    Idle(Instant),
    /// The head of the request must be complete before this time.
    Head(Instant),
    /// A handler has the request. Handlers have their own timeouts.
    Handling,
}

/// Who pays for the buffers of the connection.
enum Payer {
    /// No byte has arrived, so there are no buffers.
    Nobody,
    /// The client is not known yet. The server limits the number of such connections.
    Server { _place: Unauthenticated },
    /// The client of the last request.
    Client { _reservation: Reservation },
}

/// How the work of hyper on a connection has ended.
enum HttpEnd {
    /// hyper has sent its last response, which may open a WebSocket.
    Done,
    Failed(hyper::Error),
    TimedOut,
}

impl HttpConnection {
    /// Creates the state of a new connection. After a TLS handshake, it already counts as unauthenticated.
    pub fn new(
        shared: Arc<ListenerState>,
        peer: Peer,
        certificate_header: CertificateHeader,
        slot: Arc<Slot>,
        tls: Option<(Unauthenticated, Arc<TlsBuffers>)>,
    ) -> Arc<Self> {
        let (unauthenticated, tls_buffers) = tls.unzip();
        let state = ConnectionState {
            phase: Phase::Head(now().instant + shared.limits.head_timeout),
            payer: unauthenticated.map_or(Payer::Nobody, |place| Payer::Server { _place: place }),
            messages: TokenBucket::default(),
            admission: None,
        };
        Arc::new(Self { shared, peer, certificate_header, slot, tls_buffers, state: Mutex::new(state) })
    }

    /// Makes the client of a request pay for the connection.
    pub fn charge_to(&self, account: &MemoryAccount) -> Result<(), StoreError> {
        if let Some(buffers) = &self.tls_buffers {
            buffers.charge_to(account);
        }
        let reservation = account.reserve_in_transit(HTTP_CONNECTION_BYTES)?;
        self.state.lock().payer = Payer::Client { _reservation: reservation };
        Ok(())
    }

    /// Counts messages towards the rate of the connection. Returns until when the connection exceeds the rate.
    pub fn count_messages(&self, messages: u32) -> Option<Instant> {
        self.state.lock().messages.take(messages, self.shared.message_rate, now().instant)
    }

    /// Stops the timeouts of the connection, because a handler has the request.
    pub fn begin_request(&self) {
        self.state.lock().phase = Phase::Handling;
    }

    /// Starts the wait for the next request.
    pub fn end_request(&self) {
        self.state.lock().phase = Phase::Idle(now().instant + self.shared.limits.keep_alive);
    }

    /// Makes the connection a WebSocket after the current response.
    pub fn upgrade(&self, admission: Admission) {
        self.state.lock().admission = Some(admission);
    }

    fn bytes_arrived(&self) {
        let mut state = self.state.lock();
        if let Phase::Idle(_) = state.phase {
            state.phase = Phase::Head(now().instant + self.shared.limits.head_timeout);
        }
    }

    fn count_as_unauthenticated(&self) {
        let mut state = self.state.lock();
        if let Payer::Nobody = state.payer {
            state.payer = Payer::Server { _place: self.shared.limiter.unauthenticated(&self.slot) };
        }
    }

    fn deadline(&self) -> Option<Instant> {
        match self.state.lock().phase {
            Phase::Idle(deadline) | Phase::Head(deadline) => Some(deadline),
            Phase::Handling => None,
        }
    }

    fn record_timeout(&self) {
        self.shared.metrics.timeouts.inc();
        tracing::debug!(remote = %self.peer.address, "an HTTP connection timed out");
    }
}

/// Serves a connection until it ends or becomes a WebSocket, which gets a separate task.
pub async fn serve<S: Stream>(stream: S, connection: Arc<HttpConnection>) {
    let shared = &connection.shared;
    let _open = shared.metrics.count_connection(ConnectionTransport::Http);
    // Only the first byte passes through this buffer, so it is empty when the connection is upgraded.
    let mut stream = BufReader::with_capacity(1, stream);
    let first = tokio::select! {
        biased;
        first = timeout(shared.limits.head_timeout, first_byte(&mut stream)) => first,
        () = shared.drain.started() => return,
    };
    let first = match first {
        Ok(Some(first)) => first,
        Ok(None) => return,
        Err(_) => return connection.record_timeout(),
    };
    connection.count_as_unauthenticated();

    // Boxed, because a silent connection would otherwise have the memory for it, too.
    let (end, early) = Box::pin(run_hyper(&mut stream, first, &connection)).await;
    match end {
        HttpEnd::TimedOut => return connection.record_timeout(),
        HttpEnd::Failed(error) => {
            tracing::debug!(remote = %connection.peer.address, %error, "an HTTP connection failed");
        }
        HttpEnd::Done => {
            let admission = connection.state.lock().admission.take();
            if let Some(admission) = admission {
                return websocket::spawn(stream.into_inner(), early, admission, shared);
            }
        }
    }
    drop(early);
    linger(&mut stream, shared.limits.close_timeout).await;
}

/// Serves requests until the connection ends, times out or is upgraded. Also returns the bytes after the last request.
async fn run_hyper<S: Stream>(stream: &mut S, first_byte: u8, connection: &Arc<HttpConnection>) -> (HttpEnd, Vec<u8>) {
    let service = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(Arc::clone(connection));
        connection.shared.router.clone().oneshot(request)
    });
    // A client may close its write side after a `POST`, and still wait for the response. After a `GET`, it has given up
    // its WebSocket, and must leave the queue of handshakes. hyper has one setting for the connection, so the first
    // request decides.
    let allows_half_close = first_byte != b'G';
    let stream = ShortReads::new(InspectReader::new(stream, |_| connection.bytes_arrived()));
    let mut hyper = http1::Builder::new()
        .header_read_timeout(None)
        .max_buf_size(HEAD_BYTES)
        .max_headers(HEADERS)
        .half_close(allows_half_close)
        // Otherwise hyper may copy a whole response, which thousands of agents share.
        .writev(true)
        .serve_connection(TokioIo::new(stream), service);

    let mut drain = pin!(connection.shared.drain.started().fuse());
    let mut timer = pin!(sleep_until(now().instant.into()));
    let end = poll_fn(|context| {
        if drain.poll_unpin(context).is_ready() {
            Pin::new(&mut hyper).graceful_shutdown();
        }
        if let Poll::Ready(result) = hyper.poll_unpin(context) {
            return Poll::Ready(HttpEnd::of(result));
        }
        // Only hyper and the handlers change the deadline, and both have just run.
        let Some(deadline) = connection.deadline() else { return Poll::Pending };
        timer.as_mut().reset(deadline.into());
        timer.poll_unpin(context).map(|()| HttpEnd::TimedOut)
    })
    .await;
    // The copy frees hyper's buffer.
    (end, hyper.into_parts().read_buf.to_vec())
}

impl HttpEnd {
    fn of(result: hyper::Result<()>) -> Self {
        let Err(error) = result else { return Self::Done };
        match error.source().and_then(|source| source.downcast_ref::<io::Error>()) {
            Some(cause) if cause.kind() == io::ErrorKind::TimedOut => Self::TimedOut,
            Some(_) | None => Self::Failed(error),
        }
    }
}

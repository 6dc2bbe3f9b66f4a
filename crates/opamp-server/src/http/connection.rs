//! Serves one connection with hyper.

use std::{
    future::{Future, poll_fn},
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Instant,
};

use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use opamp::time::{Rate, TokenBucket};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{sleep_until, timeout},
};

use super::{
    router::Router,
    upgrade::{self, Handshake},
};
use crate::{
    clock::now,
    connection::ConnectionTransport,
    connection_limiter::Slot,
    listener_state::ListenerState,
    peer::Peer,
    proxies::CertificateHeader,
    stream::{PrefixedStream, Stream, linger, read_first_bytes},
};

/// Maximum size of the head of a request, and hyper's buffer size for bodies: several times the largest common token,
/// and at least the minimum of hyper.
const HEAD_BYTES: usize = 16 << 10;

/// Maximum number of headers in a request. Browsers and proxies send about thirty.
const HEADERS: usize = 64;

/// Serves a connection until it ends or becomes a WebSocket, which gets a separate task.
pub async fn serve<S: Stream>(
    mut stream: S,
    peer: Peer,
    certificate_header: CertificateHeader,
    slot: Arc<Slot>,
    shared: Arc<ListenerState>,
) {
    let (open, remote) = (shared.metrics.count_connection(ConnectionTransport::Http), peer.address);
    let progress = Arc::new(RequestProgress::new(&shared, now().instant));
    let first = match timeout(shared.limits.head_timeout, read_first_bytes(&mut stream)).await {
        Ok(first) if !first.is_empty() => first,
        Ok(_) => return,
        Err(_) => {
            shared.metrics.timeouts.inc();
            return;
        }
    };
    let router = Router {
        shared: Arc::clone(&shared),
        peer: Arc::new(peer),
        certificate_header,
        slot: Arc::clone(&slot),
        progress: Arc::clone(&progress),
    };
    let stream = PrefixedStream::new(first, stream);
    let watched = MonitoredStream { stream, progress: Arc::clone(&progress), shared: Arc::clone(&shared) };
    let mut connection = builder().serve_connection(TokioIo::new(watched), router);
    let outcome = drive(&mut connection, &progress, &shared).await;
    let parts = connection.into_parts();
    let mut stream = parts.io.into_inner().stream.into_stream();
    drop(open);
    match outcome {
        HttpConnectionOutcome::Handshake(handshake) => {
            let opening = upgrade::serve_handshake(stream, parts.read_buf, handshake, slot, Arc::clone(&shared));
            shared.tasks.spawn(opening);
        }
        HttpConnectionOutcome::TimedOut => {
            shared.metrics.timeouts.inc();
            tracing::debug!(%remote, "an HTTP connection timed out");
        }
        HttpConnectionOutcome::Done(result) => {
            if let Err(error) = result {
                tracing::debug!(%remote, %error, "an HTTP connection failed");
            }
            // Drop the connection if the peer does not close it in time.
            let _ = timeout(shared.limits.close_timeout, linger(&mut stream)).await;
        }
    }
}

fn builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        // hyper's timeout does not distinguish an idle connection from an incomplete request.
        .header_read_timeout(None)
        .max_buf_size(HEAD_BYTES)
        .max_headers(HEADERS)
        // A client may close its write side and still wait for the response.
        .half_close(true);
    builder
}

/// How the work of hyper on a connection ended.
enum HttpConnectionOutcome {
    Done(hyper::Result<()>),
    Handshake(Handshake),
    TimedOut,
}

async fn drive<S: Stream>(
    connection: &mut http1::Connection<TokioIo<MonitoredStream<S>>, Router>,
    progress: &RequestProgress,
    shared: &ListenerState,
) -> HttpConnectionOutcome {
    let mut drain = pin!(shared.drain.started());
    let mut timer = pin!(sleep_until(now().instant.into()));
    let mut draining = false;
    poll_fn(|context| {
        if !draining && drain.as_mut().poll(context).is_ready() {
            draining = true;
            Pin::new(&mut *connection).graceful_shutdown();
        }
        if let Poll::Ready(result) = connection.poll_without_shutdown(context) {
            return Poll::Ready(HttpConnectionOutcome::Done(result));
        }
        if let Some(handshake) = progress.take_handshake() {
            return Poll::Ready(HttpConnectionOutcome::Handshake(handshake));
        }
        let Some(deadline) = progress.deadline() else { return Poll::Pending };
        if timer.deadline().into_std() != deadline {
            timer.as_mut().reset(deadline.into());
        }
        timer.as_mut().poll(context).map(|()| HttpConnectionOutcome::TimedOut)
    })
    .await
}

/// The progress of the requests on a connection. The stream, the router and the task that runs both share it.
pub struct RequestProgress(Mutex<RequestProgressState>);

struct RequestProgressState {
    phase: Phase,
    bucket: TokenBucket,
    handshake: Option<Handshake>,
}

/// The current phase of a connection, with its deadline.
enum Phase {
    /// The server receives the head of a request.
    Head(Instant),
    /// The server handles a request, which has separate timeouts.
    Busy,
    /// The server writes the response and waits for the next request.
    Idle(Instant),
    /// The same as `Idle`, but the peer does not read the response.
    Stalled { until: Instant, idle_until: Instant },
}

impl RequestProgress {
    fn new(shared: &ListenerState, now: Instant) -> Self {
        let limits = &shared.limits;
        Self(Mutex::new(RequestProgressState {
            phase: Phase::Head(now + limits.head_timeout),
            bucket: TokenBucket::default(),
            handshake: None,
        }))
    }

    /// Records that the head of a request is complete.
    pub fn request_started(&self) {
        self.0.lock().phase = Phase::Busy;
    }

    /// Records that the response is ready. The next request must start before `until`.
    pub fn response_ready(&self, until: Instant) {
        self.0.lock().phase = Phase::Idle(until);
    }

    /// Counts messages towards the rate of the connection. Returns until when the connection exceeds the rate.
    pub fn charge(&self, messages: u32, rate: Rate) -> Option<Instant> {
        self.0.lock().bucket.take(messages, rate, now().instant)
    }

    /// Stores a handshake that opens a WebSocket. hyper no longer handles the connection after that.
    pub fn store_handshake(&self, handshake: Handshake) {
        self.0.lock().handshake = Some(handshake);
    }

    fn take_handshake(&self) -> Option<Handshake> {
        self.0.lock().handshake.take()
    }

    /// Records that bytes have arrived. If they start a request, its head must be complete before `until`.
    fn bytes_received(&self, until: Instant) {
        let mut state = self.0.lock();
        if let Phase::Idle(_) = state.phase {
            state.phase = Phase::Head(until);
        }
    }

    /// Records that the peer does not read the response. It must read more before `until`.
    fn write_blocked(&self, until: Instant) {
        let mut state = self.0.lock();
        if let Phase::Idle(idle_until) = state.phase {
            state.phase = Phase::Stalled { until, idle_until };
        }
    }

    /// Records that the peer has read a part of the response.
    fn write_progressed(&self) {
        let mut state = self.0.lock();
        if let Phase::Stalled { idle_until, .. } = state.phase {
            state.phase = Phase::Idle(idle_until);
        }
    }

    fn deadline(&self) -> Option<Instant> {
        match self.0.lock().phase {
            Phase::Head(until) | Phase::Idle(until) => Some(until),
            Phase::Stalled { until, idle_until } => Some(until.min(idle_until)),
            Phase::Busy => None,
        }
    }
}

/// A stream that records when data arrives, and when the peer does not read.
struct MonitoredStream<S> {
    stream: PrefixedStream<S>,
    progress: Arc<RequestProgress>,
    shared: Arc<ListenerState>,
}

impl<S> MonitoredStream<S> {
    fn record_write<T>(&self, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match written {
            Poll::Ready(_) => self.progress.write_progressed(),
            Poll::Pending => self.progress.write_blocked(now().instant + self.shared.limits.write_timeout),
        }
        written
    }
}

impl<S: Stream> AsyncRead for MonitoredStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        if buffer.filled().len() > before {
            self.progress.bytes_received(now().instant + self.shared.limits.head_timeout);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncWrite for MonitoredStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.record_write(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // TLS accepts more data than it can write to the socket.
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.record_write(flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

//! Serves one connection with hyper.

use std::{
    convert::Infallible,
    future::poll_fn,
    io::{IoSlice, Result},
    ops::ControlFlow,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::FutureExt as _;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::sleep_until,
};

use super::{
    router::Router,
    upgrade::{Handshake, serve_handshake},
};
use crate::{
    clock::now,
    connection::ConnectionTransport,
    peer::Peer,
    stream::{Stream, linger, read_some},
};

/// Maximum size of the head of a request, and hyper's buffer size for bodies: several times the largest common token,
/// and at least the minimum of hyper.
const HEAD_BYTES: usize = 16 << 10;

/// Maximum number of headers in a request. Browsers and proxies send about thirty.
const HEADERS: usize = 64;

/// Serves a connection until it ends or becomes a WebSocket, which gets a separate task.
pub async fn serve<S: Stream>(mut stream: S, router: Router) {
    let outcome = drive(&mut stream, &router).await;
    let Router { shared, slot, peer: Peer { address: remote, .. }, progress, .. } = router;
    // It also covers a closing connection whose client is unknown.
    let _unauthenticated = progress.into_inner().unauthenticated;
    match outcome {
        HttpConnectionOutcome::Handshake { handshake, early } => {
            shared.tasks.spawn(serve_handshake(stream, early, handshake, slot, Arc::clone(&shared)));
        }
        HttpConnectionOutcome::TimedOut => {
            shared.metrics.timeouts.inc();
            tracing::debug!(%remote, "an HTTP connection timed out");
        }
        HttpConnectionOutcome::Done(result) => {
            if let Err(error) = result {
                tracing::debug!(%remote, %error, "an HTTP connection failed");
            }
            linger(&mut stream, shared.limits.close_timeout).await;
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
    /// `early` are the bytes that the peer sent directly after its request.
    Handshake {
        handshake: Box<Handshake>,
        early: Vec<u8>,
    },
    TimedOut,
}

/// Serves requests until the connection ends, times out or requests a WebSocket.
///
/// hyper allocates 16 kB of buffers at once, so the connection waits for each request without hyper.
async fn drive<S: Stream>(stream: &mut S, router: &Router) -> HttpConnectionOutcome {
    let shared = &router.shared;
    let _open = shared.metrics.count_connection(ConnectionTransport::Http);
    let mut first = Bytes::new();
    loop {
        let deadline =
            *router.progress.lock().deadline.get_or_insert_with(|| now().instant + shared.limits.head_timeout);
        if first.is_empty() {
            first = tokio::select! {
                biased;
                first = read_some(stream) => first,
                () = shared.drain.started() => Bytes::new(),
                () = sleep_until(deadline.into()) => return HttpConnectionOutcome::TimedOut,
            };
        }
        if first.is_empty() {
            return HttpConnectionOutcome::Done(Ok(()));
        }
        router.begin_request();
        first = match Box::pin(run_hyper(MonitoredStream { first, stream, router }, router)).await {
            ControlFlow::Continue(unparsed) => unparsed,
            ControlFlow::Break(outcome) => return outcome,
        };
        if first.is_empty() {
            router.pay_for_idle_connection(stream);
        }
    }
}

/// Runs hyper until it has sent all responses and waits for a request. Continues with the start of that request, if
/// hyper has already read it.
async fn run_hyper<S: Stream>(
    stream: MonitoredStream<'_, S>,
    router: &Router,
) -> ControlFlow<HttpConnectionOutcome, Bytes> {
    let service = service_fn(|request| router.answer(request).map(Ok::<_, Infallible>).boxed());
    let mut connection = builder().serve_connection(TokioIo::new(stream), service);
    let mut drain = pin!(router.shared.drain.started().fuse());
    let mut timer = pin!(sleep_until(now().instant.into()));
    let handshake = poll_fn(|context| {
        if drain.poll_unpin(context).is_ready() {
            Pin::new(&mut connection).graceful_shutdown();
        }
        // Not `poll_without_shutdown`, which finishes before it has written all of the last response.
        if let Poll::Ready(result) = connection.poll_unpin(context) {
            return Poll::Ready(ControlFlow::Break(HttpConnectionOutcome::Done(result)));
        }
        let mut progress = router.progress.lock();
        if progress.handshake.is_some() || (progress.awaits_request && progress.write_deadline.is_none()) {
            return Poll::Ready(ControlFlow::Continue(progress.handshake.take()));
        }
        let Some(deadline) = progress.deadline.into_iter().chain(progress.write_deadline).min() else {
            return Poll::Pending;
        };
        timer.as_mut().reset(deadline.into());
        timer.poll_unpin(context).map(|()| ControlFlow::Break(HttpConnectionOutcome::TimedOut))
    });
    let handshake = handshake.await?;
    // The copy frees hyper's buffer.
    let early = connection.into_parts().read_buf.to_vec();
    match handshake {
        Some(handshake) => ControlFlow::Break(HttpConnectionOutcome::Handshake { handshake, early }),
        None => ControlFlow::Continue(early.into()),
    }
}

/// A stream that records when a request starts, and when the peer does not read.
struct MonitoredStream<'a, S> {
    /// Bytes that were read before hyper started.
    first: Bytes,
    stream: &'a mut S,
    router: &'a Router,
}

impl<S: Stream> MonitoredStream<'_, S> {
    fn monitor_write<T>(&mut self, write: impl FnOnce(Pin<&mut S>) -> Poll<T>) -> Poll<T> {
        let written = write(Pin::new(self.stream));
        let deadline = &mut self.router.progress.lock().write_deadline;
        let timeout = self.router.shared.limits.write_timeout;
        *deadline = written.is_pending().then(|| deadline.unwrap_or_else(|| now().instant + timeout));
        written
    }
}

impl<S: Stream> AsyncRead for MonitoredStream<'_, S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        let Self { first, stream, router } = self.get_mut();
        let before = buffer.filled().len();
        let read = if first.is_empty() {
            Pin::new(stream).poll_read(context, buffer)
        } else {
            buffer.put_slice(&first.split_to(first.len().min(buffer.remaining())));
            Poll::Ready(Ok(()))
        };
        let mut progress = router.progress.lock();
        progress.awaits_request = progress.is_idle && read.is_pending();
        if buffer.filled().len() > before && progress.is_idle && progress.write_deadline.is_none() {
            progress.is_idle = false;
            progress.deadline = Some(now().instant + router.shared.limits.head_timeout);
        }
        read
    }
}

impl<S: Stream> AsyncWrite for MonitoredStream<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        self.monitor_write(|stream| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(self: Pin<&mut Self>, context: &mut Context<'_>, parts: &[IoSlice]) -> Poll<Result<usize>> {
        self.get_mut().monitor_write(|stream| stream.poll_write_vectored(context, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        self.monitor_write(|stream| stream.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        self.monitor_write(|stream| stream.poll_shutdown(context))
    }
}

//! Reads and writes the bytes of one WebSocket, from its upgrade to its end.

use std::{
    future::poll_fn,
    io,
    mem::{self, MaybeUninit},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Instant,
};

use bytes::Buf;
use tokio::{
    io::{AsyncWriteExt, ReadBuf},
    time::{Sleep, sleep_until, timeout},
};

use super::{
    encoder::Outgoing,
    protocol::{WebSocketClosure, WebSocketState},
};
use crate::{
    clock::now,
    connection::{CloseReason, Connection, ConnectionTransport},
    connection_limiter::SharePermit,
    listener_state::ListenerState,
    stream::{Stream, linger},
};

/// Maximum number of bytes per read, which are stored on the stack: one TLS record.
const READ_BYTES: usize = 16 << 10;

/// Serves a WebSocket until it ends.
///
/// State that an idle connection does not need is boxed.
#[expect(clippy::manual_async_fn, reason = "an `async fn` would reserve memory for its arguments twice")]
pub fn serve<S: Stream>(
    mut stream: S,
    mut state: Box<WebSocketState>,
    permit: SharePermit,
) -> impl Future<Output = ()> {
    async move {
        let shared = Arc::clone(&state.shared);
        let _open = shared.metrics.count_connection(ConnectionTransport::WebSocket);
        let closure = run(&mut stream, &mut state, &shared).await;
        Box::pin(end(stream, state, closure, &shared)).await;
        drop(permit);
    }
}

/// Ends a WebSocket: disconnects its agents, then does the closing handshake (RFC 6455 §7.1, CONN-04, CONN-05).
async fn end<S: Stream>(mut stream: S, state: Box<WebSocketState>, closure: WebSocketClosure, shared: &ListenerState) {
    let remote = state.connection.remote;
    drop(state);
    let (cause, frame) = match closure {
        WebSocketClosure::ByServer(reason) => (reason.description().1, Some(Outgoing::Close(reason))),
        WebSocketClosure::Aborted(reason) => (reason.description().1, None),
        WebSocketClosure::ByPeer(code) => ("peer", Some(Outgoing::CloseReply(code))),
        WebSocketClosure::Lost => ("lost", None),
    };
    shared.metrics.closes.get_or_create(&[("cause", cause)]).inc();
    tracing::debug!(%remote, cause, "WebSocket closed");
    let Some(frame) = frame else { return };
    let handshake = async {
        if write(&mut stream, frame, shared).await.is_ok() {
            linger(&mut stream, shared.limits.close_timeout).await;
        }
    };
    if timeout(shared.limits.close_timeout, handshake).await.is_err() {
        tracing::debug!(%remote, "the peer did not complete the closing handshake");
    }
}

async fn run<S: Stream>(stream: &mut S, state: &mut WebSocketState, shared: &ListenerState) -> WebSocketClosure {
    // These futures outlive each message, so a heartbeat resets no timer.
    let mut drain_started = pin!(shared.drain.started());
    let mut timer = pin!(sleep_until(now().instant.into()));
    loop {
        if state.has_outgoing()
            && let Err(closure) = Box::pin(flush(stream, state, shared)).await
        {
            return closure;
        }
        if let Some(closure) = state.closure {
            return closure;
        }
        let mut was_polled = false;
        let event = poll_fn(|context| {
            // Usually the task wakes up because bytes have arrived. Directly after an event, it polls the other sources
            // first, so that a client that never pauses cannot delay them.
            let reads_first = mem::replace(&mut was_polled, true);
            if reads_first && let Poll::Ready(read) = poll_receive(stream, state, context) {
                return Poll::Ready(read);
            }
            state.connection.register(context.waker());
            if state.connection.is_signalled() {
                state.handle_signals(now());
            } else if state.closes_at.is_none() && drain_started.as_mut().poll(context).is_ready() {
                state.closes_at = Some(shared.drain.closing_time(now().instant));
            } else if poll_deadline(timer.as_mut(), state.deadline(), context).is_ready() {
                state.expire(now());
            } else {
                return if reads_first { Poll::Pending } else { poll_receive(stream, state, context) };
            }
            Poll::Ready(Ok(()))
        });
        if let Err(error) = event.await {
            tracing::debug!(remote = %state.connection.remote, %error, "WebSocket connection failed");
            state.close(WebSocketClosure::Lost);
        }
    }
}

/// Waits for the deadline. Most deadlines move with every message, so the timer is reset only when it fires too early,
/// and not for every message.
fn poll_deadline(mut timer: Pin<&mut Sleep>, deadline: Option<Instant>, context: &mut Context<'_>) -> Poll<()> {
    let Some(deadline) = deadline else { return Poll::Pending };
    if deadline < timer.deadline().into_std() {
        timer.as_mut().reset(deadline.into());
    }
    loop {
        ready!(timer.as_mut().poll(context));
        if deadline <= now().instant {
            return Poll::Ready(());
        }
        timer.as_mut().reset(deadline.into());
    }
}

/// Reads once. The buffer is on the stack, so an idle connection needs none.
fn poll_receive<S: Stream>(
    stream: &mut S,
    state: &mut WebSocketState,
    context: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    if !state.wants_read() {
        return Poll::Pending;
    }
    let mut storage = [const { MaybeUninit::uninit() }; READ_BYTES];
    let mut buffer = ReadBuf::uninit(&mut storage);
    ready!(Pin::new(&mut *stream).poll_read(context, &mut buffer))?;
    let (bytes, now) = (buffer.filled(), now());
    if bytes.is_empty() {
        state.close(WebSocketClosure::Lost);
    } else if let Some(reply) = state.acknowledge(bytes, now) {
        if let Some(rest) = write_now(stream, &reply, context)? {
            state.send_rest(rest);
        }
    } else {
        state.receive_bytes(bytes, now);
    }
    Poll::Ready(Ok(()))
}

/// Writes a frame without waiting. Returns the rest if the socket did not accept or send all of it.
fn write_now<'f, S: Stream>(
    stream: &mut S,
    frame: &'f [u8],
    context: &mut Context<'_>,
) -> io::Result<Option<&'f [u8]>> {
    let written = match Pin::new(&mut *stream).poll_write(context, frame)? {
        Poll::Ready(written) => written,
        Poll::Pending => 0,
    };
    let is_sent = written == frame.len() && Pin::new(stream).poll_flush(context)?.is_ready();
    Ok((!is_sent).then(|| &frame[written..]))
}

/// Writes all queued frames, and the replies to messages that were deferred in the meantime.
async fn flush<S: Stream>(
    stream: &mut S,
    state: &mut WebSocketState,
    shared: &ListenerState,
) -> Result<(), WebSocketClosure> {
    let mut overdue = pin!(close_timeout(Arc::clone(&state.connection), shared));
    while let Some(outgoing) = state.next_outgoing() {
        tokio::select! {
            biased;
            written = write(stream, outgoing, shared) => written?,
            reason = &mut overdue => return Err(WebSocketClosure::Aborted(reason)),
        }
        if !state.has_outgoing() {
            state.resume(now());
        }
    }
    Ok(())
}

/// Waits until the connection must close and the peer has had its time to read the queued frames.
async fn close_timeout(connection: Arc<Connection>, shared: &ListenerState) -> CloseReason {
    let closed = poll_fn(|context| {
        connection.register(context.waker());
        connection.close_reason().map_or(Poll::Pending, Poll::Ready)
    });
    let reason = closed.await;
    tokio::time::sleep(shared.limits.close_timeout).await;
    reason
}

/// Writes one frame. The timeout applies to each write, not to the whole frame.
async fn write<S: Stream>(stream: &mut S, outgoing: Outgoing, shared: &ListenerState) -> Result<(), WebSocketClosure> {
    let traffic = &shared.websocket_traffic;
    if let Outgoing::Message(_) = outgoing {
        traffic.messages_sent.inc();
    }
    let is_counted = matches!(outgoing, Outgoing::Rest(_));
    let mut buffer = outgoing.into_buffer();
    if !is_counted {
        traffic.sent(buffer.remaining());
    }
    while buffer.has_remaining() {
        match timeout(shared.limits.write_timeout, stream.write_buf(&mut buffer)).await {
            Ok(Ok(1..)) => {}
            Ok(Ok(0) | Err(_)) => return Err(WebSocketClosure::Lost),
            Err(_) => return Err(WebSocketClosure::Aborted(CloseReason::WriteTimeout)),
        }
    }
    // TLS accepts more data than it can write to the socket.
    match timeout(shared.limits.write_timeout, stream.flush()).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(WebSocketClosure::Lost),
        Err(_) => Err(WebSocketClosure::Aborted(CloseReason::WriteTimeout)),
    }
}

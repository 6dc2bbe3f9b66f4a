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
use pin_project_lite::pin_project;
use tokio::{
    io::{AsyncWriteExt, ReadBuf},
    time::{Sleep, sleep_until, timeout},
};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::{
    encoder::Outgoing,
    protocol::{WebSocketClosure, WebSocketState},
};
use crate::{
    clock::now,
    connection::{CloseReason, Connection},
    listener_state::ListenerState,
    stream::{Stream, linger},
};

/// Maximum number of bytes per read, which are stored on the stack: one TLS record.
const READ_BYTES: usize = 16 << 10;

/// An open WebSocket.
pub struct WebSocket<S> {
    pub stream: S,
    pub state: Box<WebSocketState>,
}

/// Serves a WebSocket until it ends.
///
/// tokio allocates tasks in steps of 128 bytes, and this one just fits into three. State that an idle connection does
/// not need is boxed.
#[expect(clippy::manual_async_fn, reason = "an `async fn` would reserve memory for its arguments twice")]
pub fn serve<S: Stream>(mut socket: WebSocket<S>) -> impl Future<Output = ()> {
    async move {
        let closure = {
            // These futures outlive each message, so a heartbeat resets no timer.
            let mut timers = pin!(WebSocketTimers {
                drain_started: socket.state.shared.drain.started(),
                deadline: sleep_until(now().instant.into()),
            });
            loop {
                if socket.state.has_outgoing()
                    && let Err(closure) = Box::pin(flush(&mut socket)).await
                {
                    break closure;
                }
                if let Some(closure) = socket.state.closure {
                    break closure;
                }
                if socket.state.has_work() {
                    Box::pin(work(&mut socket.state)).await;
                } else if let Err(error) = next_event(&mut socket, timers.as_mut()).await {
                    tracing::debug!(remote = %socket.state.connection.remote, %error, "WebSocket connection failed");
                    socket.state.close(WebSocketClosure::Lost);
                }
            }
        };
        Box::pin(end(socket, closure)).await;
    }
}

pin_project! {
    /// What a WebSocket waits for, besides bytes and signals.
    struct WebSocketTimers {
        #[pin]
        drain_started: WaitForCancellationFutureOwned,
        #[pin]
        deadline: Sleep,
    }
}

/// Ends a WebSocket: disconnects its agents, then does the closing handshake (RFC 6455 §7.1, CONN-04, CONN-05).
async fn end<S: Stream>(WebSocket { mut stream, mut state }: WebSocket<S>, closure: WebSocketClosure) {
    let (shared, remote) = (&Arc::clone(&state.shared), state.connection.remote);
    let _open = state.open.take();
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

/// Waits for bytes, a signal or a timer, and handles what comes first.
fn next_event<S: Stream>(
    socket: &mut WebSocket<S>,
    mut timers: Pin<&mut WebSocketTimers>,
) -> impl Future<Output = io::Result<()>> {
    let mut was_polled = false;
    poll_fn(move |context| {
        let (WebSocket { stream, state }, timers) = (&mut *socket, timers.as_mut().project());
        // Usually the task wakes up because bytes have arrived. Directly after an event, it polls the other sources
        // first, so that a client that never pauses cannot delay them.
        let reads_first = mem::replace(&mut was_polled, true);
        if reads_first && let Poll::Ready(read) = poll_receive(stream, state, context) {
            return Poll::Ready(read);
        }
        state.connection.register(context.waker());
        if state.connection.is_signalled() {
            state.handle_signals();
        } else if state.closes_at.is_none() && timers.drain_started.poll(context).is_ready() {
            state.closes_at = Some(Box::new(state.shared.drain.closing_time(now().instant)));
        } else if poll_deadline(timers.deadline, state.deadline(), context).is_ready() {
            state.expire(now());
        } else {
            return if reads_first { Poll::Pending } else { poll_receive(stream, state, context) };
        }
        Poll::Ready(Ok(()))
    })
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

/// Waits for the turn of the client, and does one piece of work. A connection that must close does not wait for long.
async fn work(state: &mut WebSocketState) {
    let (shared, connection) = (Arc::clone(&state.shared), Arc::clone(&state.connection));
    let overdue = tokio::select! {
        biased;
        () = shared.turns.run(connection.share, || state.work(now())) => return,
        reason = close_timeout(Arc::clone(&connection), &shared) => reason,
    };
    state.close(WebSocketClosure::ByServer(overdue));
}

/// Writes all queued frames.
async fn flush<S: Stream>(WebSocket { stream, state }: &mut WebSocket<S>) -> Result<(), WebSocketClosure> {
    let shared = &Arc::clone(&state.shared);
    let mut overdue = pin!(close_timeout(Arc::clone(&state.connection), shared));
    while let Some(outgoing) = state.next_outgoing() {
        tokio::select! {
            biased;
            written = write(stream, outgoing, shared) => written?,
            reason = &mut overdue => return Err(WebSocketClosure::Aborted(reason)),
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

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    /// tokio adds 104 bytes, the task tracker 8.
    #[test]
    fn task_of_a_websocket_fits_into_384_bytes() {
        fn size<F>(_: fn(WebSocket<TcpStream>) -> F) -> usize {
            size_of::<F>()
        }
        assert!(size(serve) + 112 <= 384, "{} bytes", size(serve));
    }
}

//! Authenticates a WebSocket handshake, waits for its turn and opens the WebSocket.
//!
//! Thousands of handshakes may wait at the same time, so this module writes its responses itself, without hyper. The
//! buffers of hyper need 12 kB per connection, and the allocator does not return memory to the system if it is freed in
//! small pieces.

use std::{
    future::poll_fn,
    mem::MaybeUninit,
    pin::Pin,
    sync::Arc,
    task::{Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderValue, Response, StatusCode, header, request::Parts};
use http_body_util::{BodyExt, Collected};
use tokio::{
    io::{AsyncWriteExt, ReadBuf},
    time::timeout,
};

use super::{
    rejection::{Overload, Rejection},
    router::{OpampHttpResponse, text},
};
use crate::{
    clock::now,
    connection::{Connection, ConnectionTransport},
    connection_limiter::{Slot, UnreportedPermit},
    listener_state::ListenerState,
    metrics::{GaugeGuard, HandshakeOutcome},
    peer::Peer,
    stream::{Stream, linger},
    websocket::{self, Opened, WebSocketState},
};

/// Bytes that the server reads before the 101 response, although a client should not send any. More bytes stay in the
/// client's socket.
const EARLY_BYTES: usize = 16 << 10;

/// A request to open a WebSocket, before authentication.
pub struct Handshake {
    /// The value of `Sec-WebSocket-Accept`.
    pub accept: HeaderValue,
    pub request: Box<Parts>,
    pub peer: Arc<Peer>,
}

/// Authenticates the client, waits for its turn, answers the handshake, and serves the WebSocket until it ends.
pub async fn serve_handshake<S: Stream>(
    mut stream: S,
    early: Bytes,
    handshake: Handshake,
    slot: Arc<Slot>,
    shared: Arc<ListenerState>,
) {
    let Handshake { accept, request, peer } = handshake;
    let mut early = BytesMut::from(early);
    let admitted = tokio::select! {
        biased;
        admitted = admit(request, peer, &slot, &shared) => admitted,
        () = slot.evicted() => return,
        // A client that disconnects leaves nothing behind.
        () = client_disconnected(&mut stream, &mut early) => return,
    };
    let (connection, unreported) = match admitted {
        Ok(admitted) => admitted,
        Err(rejection) => {
            return tokio::select! {
                () = send_rejection(stream, &rejection, &shared) => {}
                () = slot.evicted() => {}
            };
        }
    };
    shared.metrics.record_handshake(HandshakeOutcome::Opened);
    if !write(&mut stream, switching_protocols(accept), &shared).await {
        return;
    }
    let state = Box::new(WebSocketState::new(Arc::clone(&shared), Arc::clone(&connection), unreported, now()));
    let opened = Opened { stream, early: early.freeze(), state, connection, slot };
    // In its own task, which needs a third of the memory of this one.
    shared.tasks.spawn(websocket::serve(opened, Arc::clone(&shared)));
}

/// Admits a client that may open a WebSocket, if the server has capacity (AUTH-02, THR-04).
async fn admit(
    request: Box<Parts>,
    peer: Arc<Peer>,
    slot: &Slot,
    shared: &ListenerState,
) -> Result<(Arc<Connection>, UnreportedPermit), Rejection> {
    let principal = tokio::select! {
        biased;
        () = shared.drain.started() => return Err(Overload::Draining.into()),
        principal = shared.authenticate(&request, &peer) => principal?,
    };
    drop(request);
    let client = principal.share_key(peer.address.ip());
    if !slot.convert_to_websocket(client) {
        return Err(Overload::Connections.into());
    }
    if shared.limiter.has_too_many_unreported(client) {
        return Err(Overload::Unreported.into());
    }
    let waiting = GaugeGuard::new(&shared.metrics.handshakes_waiting);
    tokio::select! {
        biased;
        () = shared.drain.started() => return Err(Overload::Draining.into()),
        has_turn = shared.limiter.handshake_turn() => if !has_turn { return Err(Overload::Handshakes.into()) },
    }
    drop(waiting);
    let unreported = shared.limiter.unreported(client).ok_or(Overload::Unreported)?;
    Ok((shared.connection(ConnectionTransport::WebSocket, principal, &peer), unreported))
}

/// Sends a rejection and closes the connection.
async fn send_rejection<S: Stream>(mut stream: S, rejection: &Rejection, shared: &ListenerState) {
    tracing::debug!(status = rejection.status().as_u16(), %rejection, "handshake rejected");
    shared.metrics.record_handshake(rejection.outcome());
    if write(&mut stream, rejection.reply(shared.retry_after()), shared).await {
        // Drop the connection if the client does not close it in time.
        let _ = timeout(shared.limits.close_timeout, linger(&mut stream)).await;
    }
}

/// Waits until the client closes the connection. Stores the bytes that it sends in the meantime in `early`.
async fn client_disconnected<S: Stream>(stream: &mut S, early: &mut BytesMut) {
    poll_fn(|context| {
        while early.len() < EARLY_BYTES {
            let mut storage = [const { MaybeUninit::uninit() }; 512];
            let mut buffer = ReadBuf::uninit(&mut storage);
            let read = ready!(Pin::new(&mut *stream).poll_read(context, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                return Poll::Ready(());
            }
            early.extend_from_slice(buffer.filled());
        }
        Poll::Pending
    })
    .await;
}

/// Returns the response that opens a WebSocket (RFC 6455 §4.2.2). The server selects no subprotocol (WS-08).
fn switching_protocols(accept: HeaderValue) -> OpampHttpResponse {
    let mut reply = Response::new(text(String::new()));
    *reply.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = reply.headers_mut();
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    reply
}

/// Writes a response. Returns whether all of it was written.
async fn write<S: Stream>(stream: &mut S, reply: OpampHttpResponse, shared: &ListenerState) -> bool {
    shared.metrics.record_response(reply.status().as_u16());
    let mut bytes = encode(reply).await;
    let written = async {
        stream.write_all_buf(&mut bytes).await?;
        stream.flush().await
    };
    matches!(timeout(shared.limits.write_timeout, written).await, Ok(Ok(())))
}

/// Encodes a response for HTTP/1.1.
async fn encode(reply: OpampHttpResponse) -> Bytes {
    let (parts, body) = reply.into_parts();
    let Ok(body) = body.collect().await.map(Collected::to_bytes);
    let mut bytes = BytesMut::new();
    let reason = parts.status.canonical_reason().unwrap_or_default();
    bytes.extend_from_slice(format!("HTTP/1.1 {} {reason}\r\n", parts.status.as_u16()).as_bytes());
    for (name, value) in &parts.headers {
        for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            bytes.extend_from_slice(part);
        }
    }
    if body.has_remaining() {
        bytes.extend_from_slice(format!("content-length: {}\r\n", body.len()).as_bytes());
    }
    bytes.extend_from_slice(b"\r\n");
    bytes.extend_from_slice(&body);
    bytes.freeze()
}

#[cfg(test)]
mod tests {
    use super::{
        super::super::{
            Limits,
            tests::{Harness, peer},
        },
        *,
    };

    #[tokio::test]
    async fn encodes_upgrade_replies_as_http_responses() {
        let accept = HeaderValue::from_static("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
        for (reply, expected) in [
            (
                switching_protocols(accept),
                "HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: Upgrade\r\n\
                 sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n",
            ),
            (
                Rejection::from(Overload::Unreported).reply(42),
                "HTTP/1.1 503 Service Unavailable\r\ncontent-type: text/plain; charset=utf-8\r\n\
                 connection: close\r\nretry-after: 42\r\ncontent-length: 48\r\n\r\ntoo many connections that have not reported yet\n",
            ),
        ] {
            assert_eq!(encode(reply).await, expected);
        }
    }

    #[tokio::test]
    async fn a_websocket_costs_little_memory_while_waiting_or_idle() {
        let harness = Harness::new(Limits::default());
        let slot = Arc::new(harness.shared.limiter.slot());
        let (stream, _peer) = tokio::io::duplex(1);
        let (request, ()) = http::Request::new(()).into_parts();
        let handshake =
            Handshake { accept: HeaderValue::from_static(""), request: Box::new(request), peer: Arc::new(peer()) };
        let task = serve_handshake(stream, Bytes::new(), handshake, slot, Arc::clone(&harness.shared));
        let bytes = size_of_val(&task) + size_of::<WebSocketState>() + size_of::<Connection>();
        assert!(bytes < 2_500, "{bytes}");
    }
}

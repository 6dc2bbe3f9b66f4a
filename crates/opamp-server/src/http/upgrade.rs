//! Authenticates a WebSocket handshake, waits for its turn and opens the WebSocket.
//!
//! Thousands of handshakes may wait at the same time, so this module writes its responses itself, without hyper. The
//! buffers of hyper need 12 kB per connection, and the allocator does not return memory to the system if it is freed in
//! small pieces.

use std::{future::pending, sync::Arc};

use http::{HeaderValue, Response, StatusCode, header, request::Parts};
use opamp::memory::Reservation;
use tokio::{io::AsyncWriteExt, time::timeout};

use super::rejection::{Overload, Rejection};
use crate::{
    clock::now,
    connection::{Connection, ConnectionTransport},
    connection_limiter::{SharePermit, Slot, Unauthenticated},
    limits::IDLE_CONNECTION_BYTES,
    listener_state::ListenerState,
    message_buffer::StoreError,
    metrics::{GaugeGuard, HandshakeOutcome},
    peer::Peer,
    stream::{Stream, linger, read_some},
    websocket::{self, WebSocketState},
};

/// Bytes that the server reads before the 101 response, although a client should not send any. More bytes stay in the
/// client's socket.
const EARLY_BYTES: usize = 1 << 10;

/// A request to open a WebSocket, before authentication.
pub struct Handshake {
    /// The value of `Sec-WebSocket-Accept`.
    pub accept: HeaderValue,
    pub request: Parts,
    pub peer: Peer,
    /// Counts the connection until its client is known.
    pub _unauthenticated: Option<Unauthenticated>,
}

/// Authenticates the client, waits for its turn, answers the handshake, and serves the WebSocket until it ends.
pub async fn serve_handshake<S: Stream>(
    mut stream: S,
    mut early: Vec<u8>,
    handshake: Box<Handshake>,
    slot: Arc<Slot>,
    shared: Arc<ListenerState>,
) {
    let accept = handshake.accept.clone();
    let admitted = tokio::select! {
        biased;
        admitted = admit(handshake, &slot, &shared) => admitted,
        () = slot.evicted() => return,
        // A client that disconnects leaves nothing behind.
        () = client_disconnected(&mut stream, &mut early) => return,
    };
    let Admission { connection, open, unreported, reservation } = match admitted {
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
    stream.charge_to(reservation.account());
    let mut state = Box::new(WebSocketState::new(Arc::clone(&shared), connection, unreported, reservation, now()));
    state.open = Some((open, shared.metrics.count_connection(ConnectionTransport::WebSocket)));
    state.receive_bytes(&early, now());
    // In its own task, which needs a third of the memory of this one.
    shared.tasks.spawn(websocket::serve(websocket::WebSocket { stream, state }));
}

/// What an admitted client holds.
struct Admission {
    connection: Arc<Connection>,
    open: SharePermit,
    unreported: SharePermit,
    reservation: Reservation,
}

/// Admits a client that may open a WebSocket, if the server has capacity (AUTH-02, THR-04).
async fn admit(handshake: Box<Handshake>, slot: &Slot, shared: &ListenerState) -> Result<Admission, Rejection> {
    let peer = handshake.peer.clone();
    let principal = tokio::select! {
        biased;
        () = shared.drain.started() => return Err(Overload::Draining.into()),
        principal = shared.authenticate(&handshake.request, &peer) => principal?,
    };
    // The request refers to hyper's buffer.
    drop(handshake);
    let client = principal.share_key(peer.address.ip());
    let reservation = shared.account(client).reserve(IDLE_CONNECTION_BYTES).map_err(StoreError::from)?;
    let open = shared.limiter.websocket(slot, client).ok_or(Overload::Connections)?;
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
    let connection = shared.connection(ConnectionTransport::WebSocket, principal, &peer);
    Ok(Admission { connection, open, unreported, reservation })
}

/// Sends a rejection and closes the connection.
async fn send_rejection<S: Stream>(mut stream: S, rejection: &Rejection, shared: &ListenerState) {
    tracing::debug!(status = rejection.status().as_u16(), %rejection, "handshake rejected");
    shared.metrics.record_handshake(rejection.outcome());
    if write(&mut stream, rejection.reply(shared.retry_after()), shared).await {
        linger(&mut stream, shared.limits.close_timeout).await;
    }
}

/// Waits until the client closes the connection. Stores the bytes that it sends in the meantime in `early`.
async fn client_disconnected<S: Stream>(stream: &mut S, early: &mut Vec<u8>) {
    while early.len() < EARLY_BYTES {
        match &*read_some(stream).await {
            [] => return,
            bytes => early.extend_from_slice(bytes),
        }
    }
    pending::<()>().await;
}

/// Returns the response that opens a WebSocket (RFC 6455 §4.2.2). The server selects no subprotocol (WS-08).
fn switching_protocols(accept: HeaderValue) -> Response<String> {
    let mut reply = Response::new(String::new());
    *reply.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = reply.headers_mut();
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    reply
}

/// Writes a response. Returns whether all of it was written.
async fn write<S: Stream>(stream: &mut S, reply: Response<String>, shared: &ListenerState) -> bool {
    shared.metrics.record_response(reply.status().as_u16());
    let text = encode(&reply);
    let written = async {
        stream.write_all(text.as_bytes()).await?;
        stream.flush().await
    };
    matches!(timeout(shared.limits.write_timeout, written).await, Ok(Ok(())))
}

/// Encodes a response for HTTP/1.1.
fn encode(reply: &Response<String>) -> String {
    let mut text = format!("HTTP/1.1 {}\r\n", reply.status());
    for (name, value) in reply.headers() {
        text.extend([name.as_str(), ": ", value.to_str().unwrap_or_default(), "\r\n"]);
    }
    if !reply.body().is_empty() {
        text.extend(["content-length: ", &reply.body().len().to_string(), "\r\n"]);
    }
    text + "\r\n" + reply.body()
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

    #[test]
    fn encodes_upgrade_replies_as_http_responses() {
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
            assert_eq!(encode(&reply), expected);
        }
    }

    #[tokio::test]
    async fn a_websocket_costs_little_memory_while_waiting_or_idle() {
        let harness = Harness::new(Limits::default());
        let slot = Arc::new(harness.shared.limiter.slot());
        let (stream, _peer) = tokio::io::duplex(1);
        let (request, ()) = http::Request::new(()).into_parts();
        let handshake =
            Handshake { _unauthenticated: None, accept: HeaderValue::from_static(""), request, peer: peer() };
        let task = serve_handshake(stream, Vec::new(), Box::new(handshake), slot, Arc::clone(&harness.shared));
        let bytes = size_of_val(&task) + size_of::<WebSocketState>() + size_of::<Connection>();
        assert!(bytes < 2_500, "{bytes}");
    }
}

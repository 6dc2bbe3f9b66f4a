//! Authenticates a WebSocket handshake, waits for its turn and answers it.

use std::sync::Arc;

use axum::{Extension, body::Body, extract::Request, response::Response};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderMap, Method, header, request::Parts};
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;

use super::{
    connection::HttpConnection,
    message::is_protobuf,
    rejection::{Overload, Rejection},
};
use crate::{
    connection::ConnectionTransport,
    limits::WEBSOCKET_BYTES,
    message_buffer::StoreError,
    metrics::{GaugeGuard, HandshakeOutcome},
    peer::Peer,
    websocket::Admission,
};

/// Answers a request to open a WebSocket (RFC 6455 §4.2). The server selects no subprotocol (WS-08).
///
/// axum's own extractor would keep hyper's buffers, and hide the socket behind them.
pub async fn open_websocket(
    Extension(http): Extension<Arc<HttpConnection>>,
    Extension(peer): Extension<Peer>,
    request: Request,
) -> Result<Response, Rejection> {
    // axum also routes `HEAD` here. The `Content-Type` of a message decides, even with an upgrade (AMB-20).
    if request.method() != Method::GET || is_protobuf(request.headers()) {
        return Err(Rejection::Method);
    }
    let mut response = create_response_with_body(&request, Body::empty).map_err(Rejection::of_handshake)?;
    if !has_valid_key(request.headers()) {
        return Err(Rejection::WebSocketKey);
    }
    let (request, _) = request.into_parts();
    let admission = tokio::select! {
        biased;
        () = http.shared.drain.started() => return Err(Overload::Draining.into()),
        admission = admit(&request, &peer, &http) => admission?,
    };
    http.upgrade(admission);
    response.extensions_mut().insert(HandshakeOutcome::Opened);
    Ok(response)
}

/// Returns whether the key is 16 bytes in base64 (RFC 6455 §4.2.1). tungstenite accepts any text.
fn has_valid_key(headers: &HeaderMap) -> bool {
    let Some(key) = headers.get(header::SEC_WEBSOCKET_KEY) else { return false };
    STANDARD.decode(key).is_ok_and(|nonce| nonce.len() == 16)
}

/// Admits a client that may open a WebSocket, if the server has capacity (AUTH-02, THR-04).
async fn admit(request: &Parts, peer: &Peer, http: &HttpConnection) -> Result<Admission, Rejection> {
    let shared = &http.shared;
    let client = shared.authenticate(request, peer).await?;
    let connection = shared.connection(ConnectionTransport::WebSocket, client, peer);
    let account = shared.account(connection.share);
    http.charge_to(&account)?;
    let open = shared.limiter.websocket(&http.slot, connection.share).ok_or(Overload::Connections)?;
    // Do not let a client wait whom the server would reject afterwards.
    if shared.limiter.has_too_many_unreported(connection.share) {
        return Err(Overload::Unreported.into());
    }

    let _waiting = GaugeGuard::new(&shared.metrics.handshakes_waiting);
    if !shared.limiter.handshake_turn(connection.share).await {
        return Err(Overload::Handshakes.into());
    }
    let unreported = shared.limiter.unreported(connection.share).ok_or(Overload::Unreported)?;
    let memory = account.reserve(WEBSOCKET_BYTES).map_err(StoreError::from)?;
    Ok(Admission { connection, open, unreported, memory })
}

//! The WebSocket transport.

use bytes::Bytes;
use futures::{FutureExt as _, SinkExt as _, StreamExt as _};
use http::{
    Method, StatusCode,
    header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE},
};
use opamp::{
    client::{ConnectionFailure, MESSAGE_LIMIT, ServerSettings},
    frame::{HEADER, strip_header},
    messages::AgentToServer,
    text::{ERROR_LIMIT, shorten},
};
use prost::Message as _;
use reqwest::Upgraded;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        handshake::{client::generate_key, derive_accept_key},
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};

use crate::{
    driver::Outgoing,
    request::{Requests, describe_error, failure_of, send},
};

/// tungstenite fills its whole buffer with zeros for each read, and most messages have a few dozen bytes.
const READ_BUFFER_SIZE: usize = 4 << 10;

pub(crate) async fn run(
    settings: &ServerSettings,
    mut outgoing: Outgoing,
    receive: impl Fn(Bytes),
) -> Result<(), ConnectionFailure> {
    let Some(first) = outgoing.recv().await else { return Ok(()) };
    let mut socket = open(settings, &first).await?;
    socket.send(frame(&first)).await.map_err(broken)?;
    // A full report is large, and the connection lives long.
    drop(first);
    loop {
        tokio::select! {
            biased;
            message = outgoing.recv() => match message {
                Some(message) => socket.send(frame(&message)).await.map_err(broken)?,
                None => return close(socket).await,
            },
            message = socket.next() => match message.transpose().map_err(broken)? {
                Some(Message::Binary(message)) => receive(strip_header(message).map_err(broken)?),
                Some(Message::Text(_)) => return Err(broken(opamp::violation::Violation::NotBinary)),
                Some(Message::Close(frame)) => return answer_close(socket, frame),
                // tungstenite answers pings itself.
                Some(Message::Ping(_) | Message::Pong(_) | Message::Frame(_)) => {}
                None => return Ok(()),
            },
        }
    }
}

/// Does the opening handshake of RFC 6455 with the HTTP client, so that both transports share TLS and proxies.
async fn open(
    settings: &ServerSettings,
    first: &AgentToServer,
) -> Result<WebSocketStream<Upgraded>, ConnectionFailure> {
    let key = generate_key();
    let request = Requests::new(settings)?.begin(Method::GET, first).await?;
    let request = request
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "websocket")
        .header(SEC_WEBSOCKET_VERSION, "13")
        .header(SEC_WEBSOCKET_KEY, &key);
    let response = send(request, StatusCode::SWITCHING_PROTOCOLS).await?;
    if response.headers().get(SEC_WEBSOCKET_ACCEPT).is_none_or(|proof| *proof != derive_accept_key(key.as_bytes())) {
        return Err(ConnectionFailure::Broken("the server has not accepted the WebSocket handshake".into()));
    }
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_SIZE)
        .write_buffer_size(0)
        // Pongs pile up here if the server sends pings and reads nothing.
        .max_write_buffer_size(MESSAGE_LIMIT + READ_BUFFER_SIZE)
        .max_frame_size(Some(MESSAGE_LIMIT))
        .max_message_size(Some(MESSAGE_LIMIT));
    let upgraded = response.upgrade().await.map_err(failure_of)?;
    Ok(WebSocketStream::from_raw_socket(upgraded, Role::Client, Some(config)).await)
}

fn frame(message: &AgentToServer) -> Message {
    let mut frame = Vec::with_capacity(1 + message.encoded_len());
    frame.push(HEADER);
    message.encode_raw(&mut frame);
    Message::Binary(frame.into())
}

/// Sends a Close frame, and waits for that of the server (CONN-04).
async fn close(mut socket: WebSocketStream<Upgraded>) -> Result<(), ConnectionFailure> {
    socket.close(Some(CloseFrame { code: CloseCode::Normal, reason: "".into() })).await.map_err(broken)?;
    while socket.next().await.transpose().map_err(broken)?.is_some_and(|message| !message.is_close()) {}
    Ok(())
}

fn answer_close(mut socket: WebSocketStream<Upgraded>, frame: Option<CloseFrame>) -> Result<(), ConnectionFailure> {
    // tungstenite has queued the answer. The server may already be gone, which changes nothing.
    if let Some(Err(error)) = socket.flush().now_or_never()
        && !matches!(error, Error::ConnectionClosed)
    {
        tracing::debug!(%error, "Cannot answer the server's Close frame");
    }
    let Some(CloseFrame { code, reason }) = frame else { return Ok(()) };
    let words = format!("{code} {}", shorten(&reason, ERROR_LIMIT).escape_debug());
    if code == CloseCode::Policy {
        return Err(ConnectionFailure::Refused(words));
    }
    Err(ConnectionFailure::Broken(format!("the server has closed the connection: {words}")))
}

fn broken(error: impl std::error::Error + 'static) -> ConnectionFailure {
    ConnectionFailure::Broken(describe_error(&error))
}

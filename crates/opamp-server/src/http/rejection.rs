//! Error responses.

use std::{error::Error as _, iter::successors};

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use opamp::memory::OverBudget;
use tokio_tungstenite::tungstenite::{self, error::ProtocolError};

use crate::{
    agents::ConnectionRefusal, message_buffer::StoreError, metrics::HandshakeOutcome, proxies::HeaderError,
    stream::is_over_budget,
};

/// Why the server rejects a request. The text is the body of the response (AMB-21).
#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    /// The server does not serve OpAMP at this path.
    #[error("OpAMP is not served at this path")]
    Path,
    /// The method is not allowed (HTTP-01).
    #[error("use POST for an OpAMP message, or GET to open a WebSocket")]
    Method,
    /// The media type is wrong (HTTP-06, HTTP-07).
    #[error("the Content-Type must be application/x-protobuf")]
    MediaType,
    /// The WebSocket handshake is invalid.
    #[error("this is not a valid WebSocket handshake: {0}")]
    Handshake(Box<tungstenite::Error>),
    /// The key of the WebSocket handshake is invalid (RFC 6455 §4.2.1).
    #[error("Sec-WebSocket-Key must be 16 bytes in base64")]
    WebSocketKey,
    /// The client speaks another version of WebSocket. The response contains the supported one (RFC 6455 §4.4).
    #[error("Sec-WebSocket-Version must be 13")]
    WebSocketVersion,
    /// A trusted proxy sent invalid headers for the client's certificate.
    #[error(transparent)]
    ClientCertificate(#[from] HeaderError),
    /// The client is not authenticated or not allowed (AUTH-03).
    #[error(transparent)]
    Refused(#[from] ConnectionRefusal),
    /// The body is too large, before or after decompression, or the share of its client is used up.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The body did not arrive in time.
    #[error("the body did not arrive in time")]
    SlowBody,
    /// The connection ended before the body was complete, or the framing is wrong.
    #[error("the body is incomplete")]
    BrokenBody(#[source] axum::Error),
    /// The server does not support this encoding. RFC 9110 §8.4 defines several.
    #[error("Content-Encoding must be gzip or identity")]
    UnknownCoding,
    /// The body is not valid gzip.
    #[error("the body is not valid gzip")]
    CorruptGzip(#[source] std::io::Error),
    /// The server has no capacity for the request now (THR-04).
    #[error(transparent)]
    Overload(#[from] Overload),
    /// An internal error: the message got no reply.
    #[error("internal error: the message got no reply")]
    NoAnswer,
}

/// Why the server has no capacity for a request now.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Overload {
    /// The limit [`crate::Limits::connections`] is reached.
    #[error("too many connections")]
    Connections,
    /// The limit [`crate::Limits::handshake_queue`] is reached.
    #[error("too many handshakes are waiting")]
    Handshakes,
    /// The limit [`crate::Limits::unreported`] is reached.
    #[error("too many connections that have not reported yet")]
    Unreported,
    /// The server shuts down.
    #[error("this replica is shutting down")]
    Draining,
}

impl Rejection {
    /// Converts the error of an invalid handshake.
    pub fn of_handshake(error: tungstenite::Error) -> Self {
        match error {
            tungstenite::Error::Protocol(ProtocolError::MissingSecWebSocketVersionHeader) => Self::WebSocketVersion,
            error => Self::Handshake(Box::new(error)),
        }
    }

    /// Converts the error of a body. The stream below it fails if its client has no memory left.
    pub fn of_body(error: axum::Error) -> Self {
        let mut causes = successors(error.source(), |&cause| cause.source());
        if causes.any(|cause| cause.downcast_ref().is_some_and(is_over_budget)) {
            return StoreError::from(OverBudget).into();
        }
        Self::BrokenBody(error)
    }

    /// Returns the status code (AMB-21, AMB-22, AUTH-03, THR-04).
    fn status(&self) -> StatusCode {
        match self {
            Self::Path => StatusCode::NOT_FOUND,
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::MediaType | Self::UnknownCoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::WebSocketVersion => StatusCode::UPGRADE_REQUIRED,
            Self::Handshake(_)
            | Self::WebSocketKey
            | Self::ClientCertificate(_)
            | Self::CorruptGzip(_)
            | Self::BrokenBody(_) => StatusCode::BAD_REQUEST,
            Self::Refused(ConnectionRefusal::Unauthorized { .. }) => StatusCode::UNAUTHORIZED,
            Self::Refused(ConnectionRefusal::TooManyFailures { .. }) => StatusCode::TOO_MANY_REQUESTS,
            Self::Store(StoreError::TooLarge(_)) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::SlowBody => StatusCode::REQUEST_TIMEOUT,
            Self::Refused(ConnectionRefusal::Unavailable { .. })
            | Self::Overload(_)
            | Self::Store(StoreError::OverBudget(_)) => StatusCode::SERVICE_UNAVAILABLE,
            Self::NoAnswer => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// Returns the outcome for the metric of WebSocket handshakes.
    fn outcome(&self) -> HandshakeOutcome {
        match self {
            Self::Refused(ConnectionRefusal::Unauthorized { .. }) => HandshakeOutcome::Unauthorized,
            Self::Refused(ConnectionRefusal::TooManyFailures { .. }) => HandshakeOutcome::TooManyFailures,
            Self::Refused(ConnectionRefusal::Unavailable { .. }) => HandshakeOutcome::Unavailable,
            Self::Overload(Overload::Connections) | Self::Store(_) => HandshakeOutcome::TooManyConnections,
            Self::Overload(Overload::Handshakes) => HandshakeOutcome::QueueFull,
            Self::Overload(Overload::Unreported) => HandshakeOutcome::TooManyUnreported,
            Self::Overload(Overload::Draining) => HandshakeOutcome::Draining,
            Self::Path
            | Self::Method
            | Self::MediaType
            | Self::Handshake(_)
            | Self::WebSocketKey
            | Self::WebSocketVersion
            | Self::ClientCertificate(_)
            | Self::SlowBody
            | Self::BrokenBody(_)
            | Self::UnknownCoding
            | Self::CorruptGzip(_)
            | Self::NoAnswer => HandshakeOutcome::Malformed,
        }
    }
}

impl IntoResponse for Rejection {
    /// The router adds `Retry-After` to a response with status 503.
    fn into_response(self) -> Response {
        let mut reply = (self.status(), format!("{self}\n")).into_response();
        reply.extensions_mut().insert(self.outcome());
        let headers = reply.headers_mut();
        // A rejected client does not keep its connection.
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));

        if let Self::Method = self {
            headers.insert(header::ALLOW, HeaderValue::from_static("GET, POST"));
        }
        if let Self::UnknownCoding = self {
            headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("gzip, identity"));
        }
        if let Self::WebSocketVersion = self {
            headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
            headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
            headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade, close"));
        }
        if let Self::Refused(ConnectionRefusal::Unauthorized { challenge, message: _ }) = self {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        if let Self::Refused(ConnectionRefusal::TooManyFailures { retry_after }) = self {
            let seconds = u64::try_from(retry_after.as_millis().div_ceil(1_000)).unwrap_or(u64::MAX);
            headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        reply
    }
}

//! Routes requests and creates their responses.

use std::{future::pending, sync::Arc, time::Instant};

use bytes::{Buf, Bytes};
use http::{HeaderMap, HeaderValue, Method, Request, header, request::Parts};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Response,
    body::{Body as _, Incoming},
};
use opamp::{
    InstanceUid,
    memory::{MemoryAccount, Reservation},
    session::Outbound,
    time::TokenBucket,
};
use parking_lot::Mutex;
use tokio::time::{sleep_until, timeout};

use super::{
    compression::{self, Coding},
    rejection::Rejection,
    upgrade::Handshake,
};
use crate::{
    clock::now,
    connection::ConnectionTransport,
    connection_limiter::{Slot, Unauthenticated},
    limits::{IDLE_CONNECTION_BYTES, REQUEST_BYTES, message_cost},
    listener_state::ListenerState,
    message_buffer::{MessageBuffer, StoreError},
    peer::Peer,
    proxies::{CertificateHeader, take_certificates},
    stream::Stream,
    websocket::handshake,
    work::without_stalling,
};

/// The media type of OpAMP messages (HTTP-06, HTTP-12).
const MEDIA_TYPE: &str = "application/x-protobuf";

/// The header that repeats the instance UID of the message, for proxies (HTTP-10).
const UID_HEADER: &str = "opamp-instance-uid";

/// A response. Its body consists of a part for one agent and a part that many agents share.
pub type OpampHttpResponse = Response<Full<Outbound>>;

/// Answers the requests of one connection.
pub struct Router {
    pub shared: Arc<ListenerState>,
    /// The peer as the connection identifies it.
    pub peer: Peer,
    pub certificate_header: CertificateHeader,
    pub slot: Arc<Slot>,
    pub progress: Mutex<RequestProgress>,
}

/// The progress of the requests on a connection. The stream, the router and the task that runs both share it.
#[derive(Default)]
pub struct RequestProgress {
    /// When the head of a request must be complete, or the next request must start. `None` while the router handles a
    /// request, which has separate timeouts.
    pub deadline: Option<Instant>,
    /// Whether the last response is ready and the next request has not started.
    pub is_idle: bool,
    /// Whether hyper has taken all of the last response and waits for bytes of the next request.
    pub awaits_request: bool,
    /// If the peer does not read the response: when it must have read more.
    pub write_deadline: Option<Instant>,
    /// A request that opens a WebSocket. The task takes the connection from hyper and answers it.
    pub handshake: Option<Box<Handshake>>,
    bucket: TokenBucket,
    /// Set from the start of a request until its client is known.
    pub unauthenticated: Option<Unauthenticated>,
    /// Pays for the connection. It belongs to the client of the last request.
    reservation: Option<Reservation>,
}

impl Router {
    /// Creates the router of a new connection. After a TLS handshake, it already counts as unauthenticated.
    pub fn new(
        shared: Arc<ListenerState>,
        peer: Peer,
        certificate_header: CertificateHeader,
        slot: Arc<Slot>,
        unauthenticated: Option<Unauthenticated>,
    ) -> Self {
        let progress = RequestProgress { unauthenticated, ..RequestProgress::default() };
        Self { shared, peer, certificate_header, slot, progress: Mutex::new(progress) }
    }

    /// Counts the connection as unauthenticated, because the first bytes of a request have arrived.
    pub fn begin_request(&self) {
        self.progress.lock().unauthenticated.get_or_insert_with(|| self.shared.limiter.unauthenticated(&self.slot));
    }

    /// Makes the client of a request pay for the connection.
    fn pay_for_request(&self, account: &MemoryAccount) -> Result<(), StoreError> {
        let reservation = account.reserve_in_transit(REQUEST_BYTES)?;
        let mut progress = self.progress.lock();
        progress.reservation = Some(reservation);
        progress.unauthenticated = None;
        Ok(())
    }

    /// Returns the memory of the last request to its client.
    pub fn pay_for_idle_connection(&self, stream: &mut impl Stream) {
        if let Some(reservation) = &mut self.progress.lock().reservation {
            reservation.record(IDLE_CONNECTION_BYTES);
            stream.charge_to(reservation.account());
        }
    }

    /// Answers one request.
    pub async fn answer(&self, request: Request<Incoming>) -> OpampHttpResponse {
        self.set_idle_until(None);
        let (parts, body) = request.into_parts();
        let is_upgrade = parts.method == Method::GET && parts.headers.contains_key(header::UPGRADE);
        let reply = self.serve(parts, body).await.unwrap_or_else(|rejection| {
            if is_upgrade {
                self.shared.metrics.record_handshake(rejection.outcome());
            }
            tracing::debug!(remote = %self.peer.address, status = rejection.status().as_u16(), %rejection, "request rejected");
            rejection.reply(self.shared.retry_after()).map(|text| Full::new(Bytes::from(text).into()))
        });
        self.shared.metrics.record_response(reply.status().as_u16());
        self.set_idle_until(Some(now().instant + self.shared.limits.keep_alive));
        reply
    }

    fn set_idle_until(&self, deadline: Option<Instant>) {
        let mut progress = self.progress.lock();
        (progress.deadline, progress.is_idle) = (deadline, deadline.is_some());
        progress.awaits_request = false;
    }

    /// Counts messages towards the rate of the connection. Returns until when the connection exceeds the rate.
    fn charge(&self, messages: u32) -> Option<Instant> {
        self.progress.lock().bucket.take(messages, self.shared.message_rate, now().instant)
    }

    /// Serves a request within the message rate of the connection.
    async fn serve(&self, mut parts: Parts, body: Incoming) -> Result<OpampHttpResponse, Rejection> {
        if let Some(turn) = self.charge(1) {
            sleep_until(turn.into()).await;
        }
        // Behind a proxy, each request of a connection can come from a different client.
        let forwarded = take_certificates(&mut parts.headers, self.certificate_header)?;
        let peer = Peer { certificates: forwarded.or_else(|| self.peer.certificates.clone()), ..self.peer };
        let Some(accept) = route(&parts, &self.shared.path)? else { return self.receive(&parts, &peer, body).await };
        let unauthenticated = self.progress.lock().unauthenticated.take();
        self.progress.lock().handshake =
            Some(Box::new(Handshake { accept, request: parts, peer, _unauthenticated: unauthenticated }));
        pending().await
    }

    /// Handles one message and returns the response (HTTP-01, HTTP-02).
    async fn receive(&self, parts: &Parts, peer: &Peer, body: Incoming) -> Result<OpampHttpResponse, Rejection> {
        let principal = self.shared.authenticate(parts, peer).await?;
        self.slot.postpone_eviction();
        let coding = compression::of_request(&parts.headers)?;
        let shared = &self.shared;
        let connection = shared.connection(ConnectionTransport::Http, principal, peer);
        let account = shared.account(connection.share);
        self.pay_for_request(&account)?;
        let received =
            timeout(shared.limits.body_timeout, self.read(body, &account)).await.or(Err(Rejection::SlowBody))??;
        shared.http_traffic.messages_received.inc();
        let body_bytes = received.len();
        shared.http_traffic.received(body_bytes);
        let payload = match coding {
            Coding::Identity => received.finish(),
            Coding::Gzip => {
                let inflated = MessageBuffer::new(&account, shared.limits.message_bytes);
                compression::inflate(&received.finish(), inflated, shared.compressions.turn(connection.share)).await?
            }
        };
        // The request has already counted as one message. The next request waits for the rest.
        self.charge(message_cost(payload.len().max(body_bytes)) - 1);
        let receive = || without_stalling(payload.len(), || shared.agents.receive(&connection, payload, now()));
        let exchange = shared.turns.run(connection.share, receive).await;
        if let Some(violation) = &exchange.violation {
            shared.metrics.record_violation(violation.rule());
        }
        if let Some(uid) = exchange.instance_uid
            && has_different_uid(&parts.headers, uid)
        {
            shared.metrics.uid_header_mismatches.inc();
        }
        let Some(outbound) = exchange.send.into_iter().next() else { return Err(Rejection::NoAnswer) };
        Ok(self.respond(outbound, compression::of_response(&parts.headers), &account).await)
    }

    async fn respond(&self, outbound: Outbound, coding: Coding, account: &MemoryAccount) -> OpampHttpResponse {
        let compressed = match coding {
            Coding::Identity => None,
            // If there is no memory for the compressed response, send it uncompressed. This needs no further memory,
            // because the agents share the large parts.
            Coding::Gzip => {
                let deflated = MessageBuffer::new(account, usize::MAX);
                compression::deflate(&outbound, deflated, self.shared.compressions.turn(account.key())).await.ok()
            }
        };
        let is_compressed = compressed.is_some();
        let body = compressed.map_or(outbound, Outbound::from);
        self.shared.http_traffic.messages_sent.inc();
        self.shared.http_traffic.sent(body.remaining());
        let mut reply = Response::new(Full::new(body));
        let headers = reply.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
        if is_compressed {
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        reply
    }

    /// Reads a body within the limits of size and memory.
    async fn read(&self, mut body: Incoming, account: &MemoryAccount) -> Result<MessageBuffer, Rejection> {
        let limit = self.shared.limits.message_bytes;
        if body.size_hint().lower() > limit as u64 {
            return Err(StoreError::TooLarge(limit).into());
        }
        let mut stored = MessageBuffer::new(account, limit);
        while let Some(frame) = body.frame().await {
            stored.append(&frame?.into_data().unwrap_or_default())?;
        }
        Ok(stored)
    }
}

/// Returns `None` if the request contains an OpAMP message, or the value of `Sec-WebSocket-Accept` if it opens a
/// WebSocket. The `Content-Type` decides, even if the request also asks for an upgrade (AMB-20).
fn route(parts: &Parts, path: &str) -> Result<Option<HeaderValue>, Rejection> {
    let asked = parts.uri.path();
    if asked.strip_suffix('/').unwrap_or(asked) != path {
        return Err(Rejection::Path);
    }
    let has_type = is_protobuf(&parts.headers);
    match parts.method {
        Method::POST if has_type => Ok(None),
        Method::POST => Err(Rejection::MediaType),
        Method::GET if !has_type => Ok(Some(handshake::accept(parts)?)),
        _ => Err(Rejection::Method),
    }
}

/// Returns whether the media type is that of OpAMP messages. Ignores case and parameters.
fn is_protobuf(headers: &HeaderMap) -> bool {
    headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.split(';').next())
        .is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case(MEDIA_TYPE))
}

/// Returns whether the request has a UID header that differs from `uid` (AMB-16).
fn has_different_uid(headers: &HeaderMap, uid: InstanceUid) -> bool {
    headers.get(UID_HEADER).is_some_and(|value| value.to_str().ok().and_then(InstanceUid::from_name) != Some(uid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_checks_path_method_and_content_type() {
        for (method, path, content_type, expected) in [
            ("POST", "/v1/opamp", Some("application/x-protobuf"), 200),
            ("POST", "/v1/opamp/", Some("application/x-protobuf"), 200),
            ("POST", "/v1/opamp?token=1", Some("Application/X-Protobuf; charset=utf-8"), 200),
            ("POST", "/v1/opamp//", Some("application/x-protobuf"), 404),
            ("POST", "/v1/opamps", Some("application/x-protobuf"), 404),
            ("POST", "/", Some("application/x-protobuf"), 404),
            ("POST", "/v1/opamp", Some("application/json"), 415),
            ("POST", "/v1/opamp", None, 415),
            ("GET", "/v1/opamp", Some("application/x-protobuf"), 405),
            ("PUT", "/v1/opamp", Some("application/x-protobuf"), 405),
            ("DELETE", "/v1/opamp", None, 405),
            ("GET", "/v1/opamp", None, 400),
        ] {
            let mut request = Request::builder().method(method).uri(path);
            if let Some(content_type) = content_type {
                request = request.header("Content-Type", content_type);
            }
            let (parts, ()) = request.body(()).unwrap().into_parts();
            let status = route(&parts, "/v1/opamp").map_or_else(|rejection| rejection.status().as_u16(), |_| 200);
            assert_eq!(status, expected, "{method} {path} {content_type:?}");
        }
    }

    #[test]
    fn configured_path_replaces_the_default_path() {
        // TRN-02
        for (path, expected) in [("/x/y", true), ("/x/y/", true), ("/v1/opamp", false)] {
            let request = Request::post(path).header("Content-Type", MEDIA_TYPE).body(()).unwrap();
            assert_eq!(route(&request.into_parts().0, "/x/y").is_ok(), expected, "{path}");
        }
    }

    #[test]
    fn a_uid_header_is_compared_by_value() {
        let uid = InstanceUid::from_name("0190a0b0-c0d0-7000-8000-00000000abcd").unwrap();
        for (value, expected) in [
            ("0190a0b0-c0d0-7000-8000-00000000abcd", false),
            ("0190A0B0-C0D0-7000-8000-00000000ABCD", false),
            ("b0a09001-d0c0-0070-8000-00000000abcd", true),
            ("garbage", true),
        ] {
            let headers =
                HeaderMap::from_iter([(header::HeaderName::from_static(UID_HEADER), HeaderValue::from_static(value))]);
            assert_eq!(has_different_uid(&headers, uid), expected, "{value}");
        }
        assert!(!has_different_uid(&HeaderMap::new(), uid), "the header is optional");
    }
}

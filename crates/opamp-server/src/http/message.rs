//! Handles a request with one OpAMP message.

use std::{convert::Infallible, iter, sync::Arc};

use axum::{
    Extension,
    body::{Body, HttpBody as _},
    response::Response,
};
use futures::stream;
use http::{HeaderMap, HeaderValue, header, request::Parts};
use http_body_util::BodyExt as _;
use opamp::{InstanceUid, memory::MemoryAccount, session::Outbound};
use tokio::time::timeout;

use super::{
    compression::{self, Coding},
    connection::HttpConnection,
    rejection::Rejection,
};
use crate::{
    clock::now,
    connection::ConnectionTransport,
    limits::message_cost,
    listener_state::ListenerState,
    message_buffer::{MessageBuffer, StoreError},
    peer::Peer,
    work::without_stalling,
};

/// The media type of OpAMP messages (HTTP-06, HTTP-12).
const MEDIA_TYPE: &str = "application/x-protobuf";

/// The header that repeats the instance UID of the message, for proxies (HTTP-10).
const UID_HEADER: &str = "opamp-instance-uid";

/// Handles one message and returns the response (HTTP-01, HTTP-02).
pub async fn receive(
    Extension(http): Extension<Arc<HttpConnection>>,
    Extension(peer): Extension<Peer>,
    request: Parts,
    body: Body,
) -> Result<Response, Rejection> {
    if !is_protobuf(&request.headers) {
        return Err(Rejection::MediaType);
    }
    let shared = &http.shared;
    let client = shared.authenticate(&request, &peer).await?;
    http.slot.postpone_eviction();
    let coding = compression::of_request(&request.headers)?;
    let connection = shared.connection(ConnectionTransport::Http, client, &peer);
    let account = shared.account(connection.share);
    http.charge_to(&account)?;

    let received = read(body, &account, shared.limits.message_bytes);
    let received = timeout(shared.limits.body_timeout, received).await.or(Err(Rejection::SlowBody))??;
    let body_bytes = received.len();
    shared.http_traffic.messages_received.inc();
    shared.http_traffic.received(body_bytes);
    let payload = match coding {
        Coding::Identity => received.finish(),
        Coding::Gzip => {
            let inflated = MessageBuffer::new(&account, shared.limits.message_bytes);
            compression::inflate(&received.finish(), inflated, shared.compressions.turn(connection.share)).await?
        }
    };
    // The request has already counted as one message. The next request waits for the rest.
    http.count_messages(message_cost(payload.len().max(body_bytes)) - 1);

    let receive = || without_stalling(payload.len(), || shared.agents.receive(&connection, payload, now()));
    let exchange = shared.turns.run(connection.share, receive).await;
    if let Some(violation) = &exchange.violation {
        shared.metrics.record_violation(violation.rule());
    }
    if exchange.instance_uid.is_some_and(|uid| has_different_uid(&request.headers, uid)) {
        shared.metrics.uid_header_mismatches.inc();
    }
    let reply = exchange.send.into_iter().next().ok_or(Rejection::NoAnswer)?;
    Ok(respond(reply, compression::of_response(&request.headers), &account, shared).await)
}

/// Reads a body within the limits of size and memory.
async fn read(mut body: Body, account: &MemoryAccount, limit: usize) -> Result<MessageBuffer, Rejection> {
    if body.size_hint().lower() > limit as u64 {
        return Err(StoreError::TooLarge(limit).into());
    }
    let mut stored = MessageBuffer::new(account, limit);
    while let Some(frame) = body.frame().await {
        stored.append(&frame.map_err(Rejection::of_body)?.into_data().unwrap_or_default())?;
    }
    Ok(stored)
}

async fn respond(mut reply: Outbound, coding: Coding, account: &MemoryAccount, shared: &ListenerState) -> Response {
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    if coding == Coding::Gzip {
        let deflated = MessageBuffer::new(account, usize::MAX);
        // If there is no memory for the compressed response, send it uncompressed. This needs no further memory,
        // because the agents share the large parts.
        if let Ok(deflated) = compression::deflate(&reply, deflated, shared.compressions.turn(account.key())).await {
            reply = deflated.into();
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
    }
    if !may_keep_connection(account) {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    headers.insert(header::CONTENT_LENGTH, reply.size().into());
    shared.http_traffic.messages_sent.inc();
    shared.http_traffic.sent(reply.size());

    let parts = iter::once(reply.head).chain(reply.tail).map(Ok::<_, Infallible>);
    let mut response = Response::new(Body::from_stream(stream::iter(parts)));
    *response.headers_mut() = headers;
    response
}

/// Returns whether the connection may stay open until the next poll. That only saves a handshake, and costs several
/// times as much memory as the agent's session. So the last fifth of a client's share is for other things.
fn may_keep_connection(account: &MemoryAccount) -> bool {
    account.room() >= account.used() / 4
}

/// Returns whether the media type is that of OpAMP messages. Ignores case and parameters.
pub fn is_protobuf(headers: &HeaderMap) -> bool {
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

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use futures::poll;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, duplex},
    task::yield_now,
    time::{Instant, sleep},
};

use super::{AgentsCall, Harness, Limits, UID, buffer, endpoint, passed, peer};
use crate::{
    ConnectionTransport, Endpoint,
    http::compression::{deflate, inflate},
};

async fn gzip(body: &[u8]) -> Vec<u8> {
    deflate(&Bytes::copy_from_slice(body).into(), buffer(usize::MAX), async {}).await.unwrap().into()
}

async fn gunzip(body: &[u8]) -> Bytes {
    inflate(body, buffer(usize::MAX), async {}).await.unwrap()
}

fn small() -> Limits {
    Limits { message_bytes: 1_000, ..Limits::default() }
}

#[tokio::test(start_paused = true)]
async fn http_post_gets_exactly_one_reply_message() {
    // HTTP-01, HTTP-12
    let mut harness = Harness::new(Limits::default());
    *harness.agents.tail.lock() = Some(" and a tail".into());
    let mut client = harness.dial().await;
    let response = client.post(&[], b"hello").await;
    assert_eq!((response.status, &response.body[..]), (200, &b"re: hello and a tail"[..]));
    assert_eq!(response.header("content-type"), Some("application/x-protobuf"));
    assert_eq!(response.header("content-encoding"), None);
    let AgentsCall::Received(connection, payload) = harness.next().await else { panic!() };
    assert_eq!((connection.transport, &payload[..]), (ConnectionTransport::Http, &b"hello"[..]));
    let response = client.post(&[], b"again").await;
    assert_eq!(response.body, b"re: again and a tail", "the connection is kept");
}

#[tokio::test(start_paused = true)]
async fn rate_limit_counts_compressed_bytes_without_content() {
    let harness = Harness::new(Limits { messages_per_second: 1, message_burst: 1, ..Limits::default() });
    let empty = gzip(b"").await;
    let body = [empty.repeat(10 * 4096 / empty.len()), gzip(b"report").await].concat();
    let (mut client, start) = (harness.dial().await, Instant::now());
    for _ in 0..2 {
        assert_eq!(client.post(&["Content-Encoding: gzip"], &body).await.status, 200);
    }
    assert_eq!(start.elapsed().as_secs(), 11, "one message, and one for each 4 KiB");
}

#[tokio::test(start_paused = true)]
async fn http_supports_gzip_requests_and_responses() {
    // HTTP-08, HTTP-11
    let harness = Harness::new(Limits::default());
    let mut client = harness.dial().await;
    let body = gzip(b"compressed").await;
    let response = client.post(&["Content-Encoding: gzip", "Accept-Encoding: gzip"], &body).await;
    assert_eq!(response.status, 200);
    assert_eq!(response.header("content-encoding"), Some("gzip"));
    assert_eq!(response.header("content-type"), Some("application/x-protobuf"));
    assert_eq!(gunzip(&response.body).await, "re: compressed");
    let response = client.post(&["Content-Encoding: identity", "Accept-Encoding: gzip;q=0"], b"plain").await;
    assert_eq!((response.header("content-encoding"), &response.body[..]), (None, &b"re: plain"[..]));
}

#[tokio::test(start_paused = true)]
async fn invalid_http_requests_get_the_matching_error_status() {
    // AMB-20, AMB-21, AUTH-03
    const PROTOBUF: &str = "Content-Type: application/x-protobuf";
    let mut harness = Harness::new(small());
    let start = Instant::now();
    for (line, headers, body, status) in [
        ("POST /elsewhere", &[PROTOBUF][..], &b"x"[..], 404),
        ("PUT /v1/opamp", &[PROTOBUF], b"x", 405),
        ("GET /v1/opamp", &[PROTOBUF], b"", 405),
        ("GET /v1/opamp", &[PROTOBUF, "Upgrade: websocket", "Connection: upgrade"], b"", 405),
        ("POST /v1/opamp", &["Content-Type: application/json"], b"{}", 415),
        ("POST /v1/opamp", &[], b"x", 415),
        ("POST /v1/opamp", &[PROTOBUF, "Content-Encoding: zstd"], b"x", 415),
        ("POST /v1/opamp", &[PROTOBUF, "Content-Encoding: gzip"], b"no gzip", 400),
        ("POST /v1/opamp", &[PROTOBUF, "Authorization: Basic eA=="], b"x", 401),
        ("GET /v1/opamp", &[], b"", 400),
    ] {
        let mut client = harness.dial().await;
        let response = client.request(line, headers, body).await;
        assert_eq!(response.status, status, "{line} {headers:?}");
        assert!(!response.body.is_empty(), "{line} {headers:?}: says why");
        assert_eq!(response.header("connection"), Some("close"), "{line} {headers:?}");
        client.ended().await;
    }
    assert!(harness.seen.try_recv().is_err(), "AUTH-04: no message reaches the agents");
    assert_eq!(passed(start), Duration::ZERO, "the server closes a rejected connection");
}

#[tokio::test(start_paused = true)]
async fn rejected_credential_gets_an_authentication_challenge() {
    // AUTH-02, AUTH-03
    let harness = Harness::new(Limits::default());
    let challenge = Some("Bearer realm=\"opamp\"");
    let response = harness.dial().await.post(&["Authorization: Bearer x"], b"hello").await;
    assert_eq!((response.status, response.header("www-authenticate")), (401, challenge));
    let response = harness.dial().await.handshake(&["Authorization: Bearer x"]).await;
    assert_eq!((response.status, response.header("www-authenticate")), (401, challenge));
}

#[tokio::test(start_paused = true)]
async fn an_oversized_message_gets_413() {
    // AMB-22, HTTP-09
    let harness = Harness::new(small());
    let bomb = gzip(&vec![0; 100_000]).await;
    assert!(bomb.len() < 1_000, "the bomb itself is within the limit");
    let mut chunked = harness.dial().await;
    chunked
        .write(b"POST /v1/opamp HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-protobuf\r\nTransfer-Encoding: chunked\r\n\r\n")
        .await;
    chunked.write(&[b"600\r\n", &[1; 0x600][..], b"\r\n0\r\n\r\n"].concat()).await;
    assert_eq!(chunked.response().await.status, 413);
    assert_eq!(harness.dial().await.post(&[], &[1; 1_001]).await.status, 413);
    assert_eq!(harness.dial().await.post(&["Content-Encoding: gzip"], &bomb).await.status, 413);
    assert_eq!(harness.dial().await.post(&[], &[1; 1_000]).await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn a_malformed_message_is_answered_with_200() {
    // ERR-01, AMB-21: clients read the body only if the status is 200.
    let harness = Harness::new(Limits::default());
    let response = harness.dial().await.post(&[], b"undecodable").await;
    assert_eq!((response.status, &response.body[..]), (200, &b"BAD_REQUEST"[..]));
}

#[tokio::test(start_paused = true)]
async fn silent_connection_closes_after_the_request_header_timeout() {
    let harness = Harness::new(Limits::default());
    let start = Instant::now();
    let mut client = harness.dial().await;
    client.ended().await;
    assert_eq!(passed(start), Duration::from_secs(10));
    assert_eq!(harness.shared.metrics.timeouts.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn incomplete_request_header_closes_the_connection_after_the_timeout() {
    let harness = Harness::new(Limits::default());
    let mut client = harness.dial().await;
    assert_eq!(client.post(&[], b"hello").await.status, 200);
    sleep(Duration::from_secs(60)).await;
    let start = Instant::now();
    client.write(b"POST /v1/opamp HTTP/1.1\r\nHo").await;
    sleep(Duration::from_secs(8)).await;
    client.write(b"st: ").await;
    client.ended().await;
    assert_eq!(passed(start), Duration::from_secs(10), "more bytes do not extend the deadline");
}

#[tokio::test(start_paused = true)]
async fn incomplete_request_body_gets_408_after_the_timeout() {
    let harness = Harness::new(Limits::default());
    let start = Instant::now();
    let mut client = harness.dial().await;
    client
        .write(b"POST /v1/opamp HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-protobuf\r\nContent-Length: 9\r\n\r\nhalf")
        .await;
    assert_eq!(client.response().await.status, 408);
    assert_eq!(passed(start), Duration::from_secs(60));
    client.ended().await;
}

#[tokio::test(start_paused = true)]
async fn polling_connection_stays_open_and_idle_connection_closes() {
    // HTTP-04
    let harness = Harness::new(Limits::default());
    let mut client = harness.dial().await;
    for interval in [30, 120, 300, 600] {
        assert_eq!(client.post(&[], b"poll").await.status, 200);
        sleep(Duration::from_secs(interval)).await;
    }
    assert_eq!(client.post(&[], b"poll").await.status, 200);
    let start = Instant::now();
    client.ended().await;
    assert_eq!(passed(start), Duration::from_secs(660));
}

#[tokio::test(start_paused = true)]
async fn mismatched_uid_header_is_only_counted() {
    // AMB-16
    let harness = Harness::new(Limits::default());
    let mut client = harness.dial().await;
    let right = format!("OpAMP-Instance-UID: {UID}");
    for (header, mismatches) in [(&right[..], 0), ("OpAMP-Instance-UID: b0a09001-d0c0-0070-8000-00000000abcd", 1)] {
        assert_eq!(client.post(&[header], b"hello").await.body, b"re: hello");
        assert_eq!(harness.shared.metrics.uid_header_mismatches.get(), mismatches, "{header}");
    }
}

#[tokio::test(start_paused = true)]
async fn http_connection_above_the_message_rate_is_delayed() {
    // HTTP-05
    let harness = Harness::new(Limits { messages_per_second: 10, message_burst: 20, ..Limits::default() });
    let mut client = harness.dial().await;
    let start = Instant::now();
    for message in 0..20 {
        assert_eq!(client.post(&[], b"now").await.status, 200, "message {message}");
    }
    assert_eq!(passed(start), Duration::ZERO, "the burst is free");
    for _ in 0..10 {
        assert_eq!(client.post(&[], b"now").await.status, 200);
    }
    assert!((900..=1_100).contains(&passed(start).as_millis()), "{:?}", passed(start));
}

#[tokio::test(start_paused = true)]
async fn invalid_http_gets_400_and_closes_the_connection() {
    for garbage in [&[0xff; 3_000][..], b"\x16\x03\x01 a TLS hello\r\n\r\n", b"NONSENSE\r\n\r\n"] {
        let harness = Harness::new(Limits::default());
        let mut client = harness.dial().await;
        client.write(garbage).await;
        assert_eq!(client.response().await.status, 400);
        client.ended().await;
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_request_header_gets_431() {
    let harness = Harness::new(Limits::default());
    let mut client = harness.dial().await;
    client.write(b"GET /v1/opamp HTTP/1.1\r\nX: ").await;
    client.write(&vec![b'x'; 40_000]).await;
    assert_eq!(client.response().await.status, 431);
    client.ended().await;
}

#[tokio::test(start_paused = true)]
async fn last_response_of_a_connection_is_complete_if_the_socket_is_full() {
    let harness = Harness::new(Limits::default());
    *harness.agents.tail.lock() = Some(vec![7; 1 << 20].into());
    let response = harness.dial().await.post(&["Connection: close"], b"hello").await;
    assert_eq!(response.body.len(), b"re: hello".len() + (1 << 20));
}

#[tokio::test(start_paused = true)]
async fn pipelined_requests_may_be_split_at_every_position() {
    let harness = Harness::new(Limits::default());
    let head = "POST /v1/opamp HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-protobuf\r\n";
    let requests =
        format!("{head}Transfer-Encoding: chunked\r\n\r\n3\r\none\r\n0\r\n\r\n{head}Content-Length: 3\r\n\r\ntwo");
    let mut client = harness.dial().await;
    for position in 0..requests.len() {
        let (start, rest) = requests.as_bytes().split_at(position);
        client.write(start).await;
        sleep(Duration::from_secs(1)).await;
        client.write(rest).await;
        assert_eq!(client.response().await.body, b"re: one", "{position}");
        assert_eq!(client.response().await.body, b"re: two", "{position}");
    }
}

#[tokio::test(start_paused = true)]
async fn body_of_a_rejected_request_is_never_served_as_a_request() {
    let harness = Harness::new(Limits::default());
    let body = "POST /v1/opamp HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-protobuf\r\n\r\n";
    let mut client = harness.dial().await;
    client.write(format!("POST /other HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", body.len()).as_bytes()).await;
    assert_eq!(client.response().await.status, 404);
    client.write(body.as_bytes()).await;
    client.ended().await;
    assert!(harness.take_authentications().is_empty());
}

#[tokio::test(start_paused = true)]
async fn incomplete_pipelined_request_keeps_the_connection_no_longer_than_silence() {
    let harness = Harness::new(Limits::default());
    let (mut client, start) = (harness.dial().await, Instant::now());
    client.write(b"POST /v1/opamp HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-protobuf\r\n\r\nPOST /v1").await;
    assert_eq!(client.response().await.status, 200);
    client.ended().await;
    assert_eq!(passed(start), harness.shared.limits.keep_alive);
}

#[tokio::test(start_paused = true)]
async fn router_checks_path_method_and_content_type() {
    let harness = Harness::new(Limits::default());
    for (line, content_type, expected) in [
        ("POST /v1/opamp", "application/x-protobuf", 200),
        ("POST /v1/opamp/", "application/x-protobuf", 200),
        ("POST /v1/opamp?token=1", "Application/X-Protobuf; charset=utf-8", 200),
        ("POST /v1/opamp//", "application/x-protobuf", 404),
        ("POST /v1/opamps", "application/x-protobuf", 404),
        ("POST /", "application/x-protobuf", 404),
        ("DELETE /v1/opamp", "text/plain", 405),
    ] {
        let response = harness.dial().await.request(line, &[&format!("Content-Type: {content_type}")], b"x").await;
        assert_eq!(response.status, expected, "{line}");
        assert_eq!(response.header("allow"), (expected == 405).then_some("GET, POST"), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn configured_path_replaces_the_default_path() {
    // TRN-02
    for path in ["/x/y", "/{x}/:y/*z"] {
        let harness = Harness::with_endpoint(Endpoint { path: path.into(), ..endpoint() }, Limits::default());
        for (asked, expected) in [(path, 200), (&format!("{path}/"), 200), ("/v1/opamp", 404), ("/a/b/c", 404)] {
            let line = format!("POST {asked}");
            let response = harness.dial().await.request(&line, &["Content-Type: application/x-protobuf"], b"x").await;
            assert_eq!(response.status, expected, "{asked} at {path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_tasks_get_turns_during_a_long_line_of_a_chunk_size() {
    let shared = Harness::new(Limits::default()).shared;
    let (mut client, socket) = duplex(1 << 20);
    let head = "POST /v1/opamp HTTP/1.1\r\nContent-Type: application/x-protobuf\r\nTransfer-Encoding: chunked\r\n\r\n";
    let request = format!("{head}1{}\r\nx\r\n0\r\n\r\n", " ".repeat(800 << 10));
    client.write_all(request.as_bytes()).await.unwrap();
    let mut server = pin!(crate::accept::serve(socket, peer().address, shared.limiter.slot(), shared));

    let mut turns = 0;
    while poll!(pin!(client.read_u8())).is_pending() {
        assert!(poll!(&mut server).is_pending());
        turns += 1;
        yield_now().await;
    }
    // 200 turns have 4 KiB each, but hyper may ask again within a turn.
    assert!(turns >= 50, "{turns} turns");
}

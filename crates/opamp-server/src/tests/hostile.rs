//! Tests with peers that try to use more than their share of the resources.

use std::time::Duration;

use opamp::memory::MemoryBudget;
use proptest::prelude::*;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Instant, sleep, timeout},
};

use super::{
    AgentsCall, Harness, Limits,
    client::{Client, Frame, frame},
    passed,
};
use crate::{CloseReason, connection_limiter::EXTRA_CONNECTIONS, limits::WEBSOCKET_BYTES};

const HANDSHAKE: &[u8] = b"GET /v1/opamp HTTP/1.1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";

fn post(body: &[u8]) -> Vec<u8> {
    let head = "POST /v1/opamp HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-protobuf\r\nContent-Length: ";
    [format!("{head}{}\r\n\r\n", body.len()).as_bytes(), body].concat()
}

#[tokio::test(start_paused = true)]
async fn idle_clients_that_use_all_connections_do_not_block_agents() {
    let harness = Harness::new(Limits { connections: 20, ..Limits::default() });
    let start = Instant::now();
    let mut earlier = harness.open().await;
    let mut attackers = Vec::new();
    for request in [&b"GET / HTTP/1.1\r\n\r\n"[..], b"GET / HT", b""].into_iter().cycle().take(1_000) {
        let mut attacker = harness.dial().await;
        attacker.write(request).await;
        attackers.push(attacker);
    }
    assert_eq!(harness.shared.limiter.state().0, 20 + EXTRA_CONNECTIONS);
    for client in [&mut harness.open().await, &mut earlier] {
        client.send(b"report").await;
        assert_eq!(client.message().await, "re: report");
    }
    assert_eq!(harness.dial().await.post(&[], b"poll").await.status, 200);
    assert!(passed(start) < Duration::from_secs(1), "no timer had to close an attacker's connection");
    assert!(harness.shared.tasks.len() <= 20 + EXTRA_CONNECTIONS, "{}", harness.shared.tasks.len());
}

#[tokio::test(start_paused = true)]
async fn one_client_cannot_use_all_websocket_connections() {
    let harness = Harness::new(Limits { connections: 20, ..Limits::default() });
    let mut kept = Vec::new();
    let refused = loop {
        let mut client = harness.dial().await;
        let status = client.handshake(&[]).await.status;
        if status != 101 {
            break status;
        }
        kept.push(client);
    };
    assert_eq!((kept.len(), refused), (18, 503));
    let mut honest = Client::new(harness.connect(([10, 9, 8, 7], 1).into()).await);
    assert_eq!(honest.handshake(&[]).await.status, 101);
}

#[tokio::test(start_paused = true)]
async fn unfinished_messages_do_not_delay_the_reports_of_other_clients() {
    // The attacker must leave 3 % of 85 % of it: 855 kB.
    const MEMORY: usize = 32 << 20;
    for (connections, length) in [(128, 512 << 10), (700, 100_000)] {
        let limits = Limits { memory: MemoryBudget::new(MEMORY), message_bytes: 512 << 10, ..Limits::default() };
        let harness = Harness::new(limits);
        let (start, memory) = (Instant::now(), &harness.shared.limits.memory);
        let mut attackers = Vec::new();
        for _ in 0..connections {
            let (mut attacker, bytes) = (harness.dial().await, post(&vec![1; length]));
            let _ = attacker.0.write_all(&bytes[..bytes.len() - 1]).await;
            attackers.push(attacker);
        }
        assert!((MEMORY / 2..MEMORY * 85 / 100).contains(&memory.used()), "{length} bytes: {}", memory.used());
        let mut honest = Client(harness.connect("192.0.2.200:1".parse().unwrap()).await);
        assert_eq!(honest.post(&[], &vec![b'h'; 400_000]).await.status, 200, "{length} bytes");
        assert!(passed(start) < Duration::from_secs(1), "{length} bytes: {:?}", passed(start));
    }
}

#[tokio::test(start_paused = true)]
async fn client_without_memory_is_told_to_retry_later() {
    let harness = Harness::new(Limits { memory: MemoryBudget::new(100_000), ..Limits::default() });
    let large = vec![1; 100_000];
    let mut socket = harness.open().await;
    // The server refuses the message at its header.
    socket.write(&frame(0x82, &large)[..100]).await;
    assert_eq!(socket.receive().await, Frame::Close(Some(1013)));
    let response = harness.dial().await.post(&[], &large).await;
    assert_eq!(response.status, 503);
    assert!((30..=60).contains(&response.retry_after()), "THR-05");
}

#[tokio::test(start_paused = true)]
async fn client_pays_for_the_buffers_of_a_large_message_until_they_are_freed() {
    let mut harness = Harness::new(Limits::default());
    let memory = harness.shared.limits.memory.clone();
    let mut client = harness.open().await;
    let large = frame(0x82, &vec![0; 50_000]);
    // The first byte of the next message keeps the buffer in use.
    client.write(&[&large[..], &[0x82]].concat()).await;
    client.message().await;
    // The recorded call has a paid copy of the message.
    drop(harness.next().await);
    assert!(memory.used() >= WEBSOCKET_BYTES + 50_000, "{}", memory.used());

    client.write(&frame(0x82, b"\0short")[1..]).await;
    assert_eq!(client.message().await, "re: short");
    assert_eq!(memory.used(), WEBSOCKET_BYTES);
}

#[tokio::test(start_paused = true)]
async fn empty_fragments_count_towards_the_message_rate() {
    let harness = Harness::new(Limits { messages_per_second: 1_000, message_burst: 1, ..Limits::default() });
    let mut client = harness.open().await;
    let start = Instant::now();
    client.write(&[frame(0x02, b"\0"), frame(0x00, b"").repeat(10_000), frame(0x80, b"late")].concat()).await;
    assert_eq!(client.message().await, "re: late");
    assert_eq!(passed(start).as_secs(), 9, "ten seconds, less the fragments of the last read");
}

#[tokio::test(start_paused = true)]
async fn idle_connections_leave_memory_for_the_sessions_of_their_client() {
    let harness = Harness::new(Limits { memory: MemoryBudget::new(4 << 20), ..Limits::default() });
    let mut pollers = Vec::new();
    // Twice as many as the budget has room for.
    for _ in 0..200 {
        let mut poller = harness.dial().await;
        let response = poller.post(&[], b"poll").await;
        assert_eq!(response.status, 200);
        if response.header("connection") != Some("close") {
            pollers.push(poller);
        }
    }
    assert!((50..70).contains(&pollers.len()), "four fifths of 3.4 MB, at 40 KiB each: {}", pollers.len());
}

#[tokio::test(start_paused = true)]
async fn connections_without_a_credential_are_limited_and_the_oldest_gives_way() {
    let harness = Harness::new(Limits { unauthenticated: 5, ..Limits::default() });
    let mut agent = harness.dial().await;
    assert_eq!(agent.post(&[], b"poll").await.status, 200);
    let mut strangers = Vec::new();
    for _ in 0..20 {
        let mut stranger = harness.dial().await;
        stranger.write(b"POST /v1/opamp HTTP/1.1\r\n").await;
        strangers.push(stranger);
    }
    let start = Instant::now();
    assert_eq!(strangers[14].0.read(&mut [0]).await.unwrap(), 0);
    assert_eq!(harness.shared.limiter.state().0, 5 + 1);
    assert_eq!((agent.post(&[], b"poll").await.status, passed(start)), (200, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn crowd_that_connects_before_it_sends_is_served() {
    let harness = Harness::new(Limits { unauthenticated: 5, ..Limits::default() });
    let mut crowd = Vec::new();
    for _ in 0..20 {
        crowd.push(harness.dial().await);
    }
    for client in &mut crowd {
        client.upgrade().await;
    }
}

#[tokio::test(start_paused = true)]
async fn rate_limit_depends_on_message_size() {
    let harness = Harness::new(Limits { messages_per_second: 10, message_burst: 20, ..Limits::default() });
    let large = vec![1; 10 * 4096];
    let mut client = harness.dial().await;
    let start = Instant::now();
    for _ in 0..4 {
        assert_eq!(client.post(&[], &large).await.status, 200);
    }
    assert!(
        (1_300..=1_500).contains(&passed(start).as_millis()),
        "11 for each of three, 1 for the last: {:?}",
        passed(start)
    );
    let mut client = harness.open().await;
    let start = Instant::now();
    for _ in 0..4 {
        client.send(&large).await;
    }
    for _ in 0..4 {
        client.message().await;
    }
    assert!((1_300..=1_500).contains(&passed(start).as_millis()), "the fourth is not waited for: {:?}", passed(start));
}

#[tokio::test(start_paused = true)]
async fn half_closed_client_receives_all_pending_replies() {
    let harness = Harness::new(Limits { messages_per_second: 1, message_burst: 1, ..Limits::default() });
    let mut client = harness.dial().await;
    client.write(&[post(b"one"), post(b"two"), post(b"three")].concat()).await;
    client.0.shutdown().await.unwrap();
    for expected in [b"re: one".to_vec(), b"re: two".to_vec(), b"re: three".to_vec()] {
        assert_eq!(client.response().await.body, expected);
    }
    client.ended().await;
}

#[tokio::test(start_paused = true)]
async fn idle_connection_closes_when_the_client_closes() {
    let harness = Harness::new(Limits::default());
    let mut client = harness.dial().await;
    assert_eq!(client.post(&[], b"poll").await.status, 200);
    let start = Instant::now();
    client.0.shutdown().await.unwrap();
    client.ended().await;
    harness.shared.tasks.close();
    harness.shared.tasks.wait().await;
    assert_eq!(passed(start), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn unread_response_closes_the_connection_but_slow_readers_receive_it() {
    let harness = Harness::new(Limits::default());
    *harness.agents.tail.lock() = Some(vec![7; 1 << 20].into());
    let mut client = harness.dial().await;
    let start = Instant::now();
    client.write(&post(b"x")).await;
    while !harness.shared.tasks.is_empty() {
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(passed(start).as_secs(), 10);
    assert_eq!(harness.shared.metrics.timeouts.get(), 1);
    let mut client = harness.dial().await;
    client.write(&post(b"x")).await;
    let (mut received, mut part) = (0, vec![0; 128 << 10]);
    while received < 1 << 20 {
        sleep(Duration::from_secs(6)).await;
        let length = client.0.read(&mut part).await.unwrap();
        assert!(length > 0, "after {received} bytes");
        received += length;
    }
}

#[tokio::test(start_paused = true)]
async fn unread_compressed_responses_stay_within_the_memory_limit() {
    let harness =
        Harness::new(Limits { memory: MemoryBudget::new(4 << 20), message_bytes: 1 << 20, ..Limits::default() });
    let noise: Vec<u8> =
        std::iter::successors(Some(1_u64), |state| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1)))
            .map(|state| state.to_be_bytes()[0])
            .take(400_000)
            .collect();
    *harness.agents.tail.lock() = Some(noise.into());
    let mut codings = Vec::new();
    for _ in 0..10 {
        let mut client = harness.dial().await;
        client
            .write(
                b"POST /v1/opamp HTTP/1.1\r\nAccept-Encoding: gzip\r\nContent-Type: application/x-protobuf\r\n\
                  Content-Length: 1\r\n\r\nx",
            )
            .await;
        let mut head = vec![0; 100];
        client.0.read_exact(&mut head).await.unwrap();
        codings.push((String::from_utf8_lossy(&head).contains("content-encoding: gzip"), client));
    }
    let compressed = codings.iter().filter(|(compressed, _)| *compressed).count();
    assert!((1..10).contains(&compressed), "{compressed}");
    drop(codings);
    while !harness.shared.tasks.is_empty() {
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(harness.shared.limits.memory.used(), 0, "all memory is released");
}

#[tokio::test(start_paused = true)]
async fn announced_but_unsent_messages_delay_no_other_client() {
    let harness =
        Harness::new(Limits { memory: MemoryBudget::new(8 << 20), message_bytes: 1 << 20, ..Limits::default() });
    let mut announcing = Vec::new();
    for _ in 0..8 {
        let mut client = harness.open().await;
        client.write(&[0x82, 0xff, 0, 0, 0, 0, 0, 0x0f, 0, 0, 1, 2, 3, 4]).await;
        announcing.push(client);
        let mut client = harness.dial().await;
        client
            .write(b"POST /v1/opamp HTTP/1.1\r\nContent-Type: application/x-protobuf\r\nContent-Length: 999999\r\n\r\n")
            .await;
        announcing.push(client);
    }
    let elsewhere = "192.0.2.200:1".parse().unwrap();
    let mut honest = Client(harness.connect(elsewhere).await);
    honest.upgrade().await;
    let start = Instant::now();
    honest.send(&vec![b'h'; 100_000]).await;
    honest.message().await;
    assert_eq!(Client(harness.connect(elsewhere).await).post(&[], &vec![b'h'; 100_000]).await.status, 200);
    assert_eq!(passed(start), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn cancelled_handshakes_do_not_delay_later_ones() {
    let harness = Harness::new(Limits { handshakes_per_second: 100, handshake_queue: 1_000, ..Limits::default() });
    let _first = harness.open().await;
    let start = Instant::now();
    let mut leaving = Vec::new();
    for waiting in 1..=900 {
        let mut client = harness.dial().await;
        client.write(HANDSHAKE).await;
        while harness.shared.metrics.handshakes_waiting.get() < waiting {
            tokio::task::yield_now().await;
        }
        leaving.push(client);
    }
    drop(leaving);
    while harness.shared.metrics.handshakes_waiting.get() > 0 {
        tokio::task::yield_now().await;
    }
    let _second = harness.open().await;
    assert!(passed(start).as_millis() <= 20, "{:?}", passed(start));
}

#[tokio::test(start_paused = true)]
async fn closing_a_connection_does_not_wait_for_a_slow_reader() {
    let mut harness = Harness::new(Limits::default());
    let (mut client, connection) = harness.reported().await;
    *harness.agents.tail.lock() = Some(vec![7; 1 << 20].into());
    connection.wake();
    sleep(Duration::from_secs(1)).await;
    connection.close(CloseReason::Superseded);
    let start = Instant::now();
    let mut part = vec![0; 1_000];
    while !harness.shared.tasks.is_empty() {
        client.0.read_exact(&mut part).await.unwrap();
        sleep(Duration::from_millis(500)).await;
    }
    assert_eq!(passed(start).as_secs(), 3);
    while !matches!(harness.next().await, AgentsCall::Closed) {}
}

/// Generates a piece of input. A peer may send such pieces in any order.
fn piece() -> impl Strategy<Value = Vec<u8>> {
    let chunked =
        b"POST /v1/opamp HTTP/1.1\r\nContent-Type: application/x-protobuf\r\nTransfer-Encoding: chunked\r\n\r\n";
    let gzip = b"POST /v1/opamp HTTP/1.1\r\nContent-Type: application/x-protobuf\r\nContent-Encoding: gzip\r\n\
        Accept-Encoding: gzip\r\nContent-Length: 20\r\n\r\n\x1f\x8b\x08\0\0\0\0\0\0\x03\x03\0\0\0\0\0\0\0\0\0";
    let whole = prop::sample::select(vec![
        post(b"report"),
        post(&vec![1; 30_000]),
        HANDSHAKE.to_vec(),
        chunked.to_vec(),
        b"7\r\na chunk\r\n".to_vec(),
        b"0\r\n\r\n".to_vec(),
        gzip.to_vec(),
        b"GET /elsewhere HTTP/1.0\r\nExpect: 100-continue\r\n\r\n".to_vec(),
        frame(0x82, b"\0report"),
        frame(0x02, &vec![0; 20_000]),
        frame(0x80, b"the end"),
        frame(0x89, b"?"),
        frame(0x88, b"\x03\xe8"),
    ]);
    prop_oneof![
        6 => whole.clone(),
        2 => (whole, any::<prop::sample::Index>()).prop_map(|(bytes, end)| bytes[..end.index(bytes.len())].to_vec()),
        1 => prop::collection::vec(any::<u8>(), 0..40),
    ]
}

/// How a peer ends its connection.
#[derive(Clone, Copy, Debug)]
enum Leaves {
    AtOnce,
    HalfClosed,
    WhenItIsSentAway,
}

async fn meet(pieces: Vec<(Vec<u8>, u64)>, leaves: Leaves) {
    let limits = Limits { memory: MemoryBudget::new(120_000), message_bytes: 40_000, ..Limits::default() };
    let mut harness = Harness::new(limits);
    let mut client = harness.dial().await;
    for (piece, milliseconds) in pieces {
        // The peer gives up when the server no longer reads.
        let _ = timeout(Duration::from_secs(1), client.0.write_all(&piece)).await;
        sleep(Duration::from_millis(milliseconds)).await;
    }
    match leaves {
        Leaves::AtOnce => drop(client),
        Leaves::HalfClosed | Leaves::WhenItIsSentAway => {
            if let Leaves::HalfClosed = leaves {
                let _ = client.0.shutdown().await;
            }
            tokio::spawn(async move {
                let mut part = [0; 4_096];
                while let Ok(1..) = client.0.read(&mut part).await {}
            });
        }
    }
    harness.shared.tasks.close();
    harness.shared.tasks.wait().await;
    while harness.seen.try_recv().is_ok() {}
    assert_eq!(harness.shared.limits.memory.used(), 0, "memory");
    assert_eq!(harness.shared.metrics.handshakes_waiting.get(), 0, "turns");
    assert_eq!(harness.shared.limiter.state(), (0, harness.shared.limits.unreported), "connections");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn every_connection_frees_its_resources_for_any_input(
        pieces in prop::collection::vec((piece(), prop::sample::select(vec![0, 0, 0, 1, 20_000])), 0..10),
        leaves in prop::sample::select(vec![Leaves::AtOnce, Leaves::HalfClosed, Leaves::WhenItIsSentAway]),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(meet(pieces, leaves));
    }
}

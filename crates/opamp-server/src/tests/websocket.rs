use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use opamp::InstanceUid;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt as _},
    time::{Instant, sleep},
};
use tokio_tungstenite::{
    client_async,
    tungstenite::{Message, protocol::frame::coding::CloseCode},
};

use super::{
    AgentsCall, Harness, Limits, UID,
    client::{Client, Frame, frame},
    passed, peer,
};
use crate::{CloseReason, accept::serve};

#[tokio::test(start_paused = true)]
async fn tungstenite_client_gets_ordered_replies_pongs_and_close() {
    // WS-01, WS-02, WS-06, CONN-04
    let mut harness = Harness::new(Limits::default());
    *harness.agents.tail.lock() = Some(vec![7; 70_000].into());
    let stream = harness.dial().await.0;
    let (mut socket, response) = client_async("ws://opamp.example.com/v1/opamp", stream).await.unwrap();
    assert!(!response.headers().contains_key("sec-websocket-protocol"), "WS-08");
    for number in 0..5 {
        socket.feed(Message::binary(format!("\0report {number}"))).await.unwrap();
    }
    socket.flush().await.unwrap();
    for number in 0..5 {
        let reply = socket.next().await.unwrap().unwrap().into_data();
        assert!(reply.starts_with(format!("\0re: report {number}").as_bytes()), "reply {number}");
        assert_eq!(reply.len(), "\0re: report n".len() + 70_000);
    }
    socket.send(Message::Ping(Bytes::from_static(b"there?"))).await.unwrap();
    assert_eq!(socket.next().await.unwrap().unwrap(), Message::Pong(Bytes::from_static(b"there?")));
    socket.close(None).await.unwrap();
    assert!(matches!(socket.next().await, Some(Ok(Message::Close(_)))));
    assert!(socket.next().await.is_none(), "the server ends TCP");
    while !matches!(harness.next().await, AgentsCall::Closed) {}
}

#[tokio::test(start_paused = true)]
async fn tungstenite_client_receives_the_close_reason() {
    let mut harness = Harness::new(Limits::default());
    let stream = harness.dial().await.0;
    let (mut socket, _) = client_async("ws://opamp.example.com/v1/opamp", stream).await.unwrap();
    socket.send(Message::binary("\0report")).await.unwrap();
    let AgentsCall::Received(connection, _) = harness.next().await else { panic!() };
    connection.close(CloseReason::Superseded);
    assert_eq!(socket.next().await.unwrap().unwrap().into_data(), "\0re: report");
    let Some(Ok(Message::Close(Some(close)))) = socket.next().await else { panic!() };
    assert_eq!(close.code, CloseCode::Policy);
    assert_eq!(close.reason, CloseReason::Superseded.description().2);
    assert!(socket.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn fragmented_message_with_an_interleaved_ping_is_one_message() {
    // WS-08
    let harness = Harness::new(Limits::default());
    let mut client = harness.open().await;
    for (first, payload) in [(0x02, &b"\0fo"[..]), (0x00, b"u"), (0x89, b"?"), (0x00, b"r p"), (0x80, b"arts")] {
        client.frame(first, payload).await;
    }
    assert_eq!(client.receive().await, Frame::Pong(b"?".to_vec()));
    assert_eq!(client.message().await, "re: four parts");
}

#[tokio::test(start_paused = true)]
async fn message_sent_directly_after_the_handshake_is_processed() {
    let harness = Harness::new(Limits::default());
    let mut client = harness.dial().await;
    let opening = b"GET /v1/opamp HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
        Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    client.write(&[&opening[..], &frame(0x82, b"\0early")].concat()).await;
    assert_eq!(client.response().await.status, 101);
    assert_eq!(client.message().await, "re: early");
}

#[tokio::test(start_paused = true)]
async fn invalid_websocket_handshake_gets_the_matching_status() {
    // CONN-01, AMB-21
    let harness = Harness::new(Limits::default());
    for (headers, status) in [
        (&["Upgrade: websocket", "Connection: Upgrade", "Sec-WebSocket-Version: 13"][..], 400),
        (&["Upgrade: websocket", "Connection: Upgrade", "Sec-WebSocket-Version: 13", "Sec-WebSocket-Key: eA=="], 400),
        (
            &[
                "Upgrade: websocket",
                "Connection: Upgrade",
                "Sec-WebSocket-Version: 12",
                "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
            ],
            426,
        ),
    ] {
        let response = harness.dial().await.request("GET /v1/opamp", headers, b"").await;
        assert_eq!(response.status, status);
        assert_eq!(response.header("sec-websocket-version"), (status == 426).then_some("13"));
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_websocket_frame_gets_the_matching_close_code() {
    // AMB-22
    let over = Limits { message_bytes: 1_000, ..Limits::default() };
    for (case, bytes, code) in [
        ("garbage", vec![0xff; 100], 1002),
        ("not masked", vec![0x82, 2, 0, 0], 1002),
        ("close reason that is no text", frame(0x88, b"\x03\xe8\xff"), 1002),
        ("only the header of a long ping", frame(0x89, &[0; 126])[..8].to_vec(), 1002),
        ("oversized", frame(0x82, &[0; 2_000]), 1009),
        ("oversized in parts", [frame(0x02, &[0; 900]), frame(0x80, &[0; 900])].concat(), 1009),
    ] {
        let mut harness = Harness::new(over.clone());
        let (mut client, _) = harness.reported().await;
        let (mut other, _) = harness.reported().await;
        client.write(&bytes).await;
        assert_eq!(client.receive().await, Frame::Close(Some(code)), "{case}");
        client.ended().await;
        assert!(matches!(harness.next().await, AgentsCall::Closed));
        other.send(b"undisturbed").await;
        assert_eq!(other.message().await, "re: undisturbed", "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn tenth_violation_is_answered_before_the_websocket_closes() {
    // AMB-19, ERR-06, WS-03, WS-04
    for (case, first, payload, rule) in [
        ("text", 0x81, &b"hello"[..], Some("WS-01")),
        ("no header", 0x82, b"\x0a\x10", Some("WS-03")),
        ("no bytes", 0x82, b"", Some("WS-04")),
        ("no protobuf", 0x82, b"\0undecodable", None),
    ] {
        let mut harness = Harness::new(Limits::default());
        let (mut client, _) = harness.reported().await;
        for offence in 0..10 {
            client.frame(first, payload).await;
            assert_eq!(client.message().await, "BAD_REQUEST", "{case} {offence}");
            match (harness.next().await, rule) {
                (AgentsCall::Violated(seen), Some(rule)) => assert_eq!(seen, rule, "{case}"),
                (AgentsCall::Received(..), None) => {}
                (other, _) => panic!("{case}: {other:?}"),
            }
            if offence < 9 {
                client.send(b"fine").await;
                assert_eq!(client.message().await, "re: fine", "{case}: the connection survives");
                harness.next().await;
            }
        }
        assert_eq!(client.receive().await, Frame::Close(Some(1008)), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn wakeup_sends_pending_messages_to_the_agents_of_a_connection() {
    // WS-06, WS-07
    let mut harness = Harness::new(Limits::default());
    let (mut client, connection) = harness.reported().await;
    connection.wake();
    assert_eq!(client.message().await, "push");
    assert_eq!(client.receive().await, Frame::Ping(vec![]), "the next to happen");
}

#[tokio::test(start_paused = true)]
async fn slow_reader_receives_every_heartbeat_acknowledgement() {
    // S2A-01: more acknowledgements than fit into the socket, and then a report.
    const HEARTBEATS: usize = 5_000;
    let mut harness = Harness::new(Limits { messages_per_second: 1_000_000, ..Limits::default() });
    let (client, _) = harness.reported().await;
    let (read, mut write) = tokio::io::split(client.0);
    let beat = async {
        for _ in 0..HEARTBEATS {
            write.write_all(&frame(0x82, b"\0heartbeat")).await.unwrap();
        }
        write.write_all(&frame(0x82, b"\0report")).await.unwrap();
    };
    let listen = async {
        sleep(Duration::from_secs(1)).await;
        let mut client = Client::new(tokio::io::join(read, tokio::io::sink()));
        let uid = InstanceUid::from_name(UID).unwrap();
        for number in 0..HEARTBEATS {
            assert_eq!(client.message().await, [b"\x0a\x10", &uid.as_bytes()[..]].concat(), "heartbeat {number}");
        }
        assert_eq!(client.message().await, "re: report");
    };
    tokio::join!(beat, listen);
}

#[tokio::test(start_paused = true)]
async fn reports_only_pongs_that_answer_a_requested_ping() {
    // AMB-14
    let mut harness = Harness::new(Limits::default());
    let (mut client, connection) = harness.reported().await;
    client.frame(0x8a, b"alive?").await;
    client.send(b"so far").await;
    assert!(matches!(harness.next().await, AgentsCall::Received(..)), "unsolicited pong");
    assert_eq!(client.message().await, "re: so far");
    connection.ping();
    let Frame::Ping(payload) = client.receive().await else { panic!("not pinged") };
    connection.ping();
    for other in [&b""[..], b"alive"] {
        client.frame(0x8a, other).await;
    }
    client.send(b"still here").await;
    assert!(matches!(harness.next().await, AgentsCall::Received(..)), "that was no answer");
    assert_eq!(client.message().await, "re: still here", "two requests cause one ping");
    client.frame(0x8a, &payload).await;
    assert!(matches!(harness.next().await, AgentsCall::Pong));
    client.frame(0x8a, &payload).await;
    connection.ping();
    assert_eq!(client.receive().await, Frame::Ping(payload.clone()), "a new ping");
    client.frame(0x8a, &payload).await;
    assert!(matches!(harness.next().await, AgentsCall::Pong), "once for each");
    connection.close(CloseReason::Draining);
    assert!(matches!(harness.next().await, AgentsCall::Closed));
}

#[tokio::test(start_paused = true)]
async fn websocket_is_pinged_and_closes_if_the_client_does_not_answer() {
    // AMB-12
    let mut harness = Harness::new(Limits::default());
    let (mut client, _) = harness.reported().await;
    for _ in 0..3 {
        let start = Instant::now();
        assert_eq!(client.receive().await, Frame::Ping(vec![]));
        assert_eq!(passed(start), Duration::from_secs(30));
        client.frame(0x8a, b"").await;
    }
    let start = Instant::now();
    assert_eq!(client.receive().await, Frame::Ping(vec![]));
    assert_eq!(client.receive().await, Frame::Close(Some(1011)));
    assert_eq!(passed(start), Duration::from_secs(50), "dead");
    assert!(matches!(harness.next().await, AgentsCall::Closed));
}

#[tokio::test(start_paused = true)]
async fn unfinished_websocket_message_closes_the_connection_after_the_timeout() {
    let mut harness = Harness::new(Limits::default());
    let (mut client, _) = harness.reported().await;
    let start = Instant::now();
    let message = frame(0x82, &[0; 100]);
    for byte in &message[..13] {
        client.write(&[*byte]).await;
        sleep(Duration::from_secs(5)).await;
    }
    assert_eq!(client.receive().await, Frame::Close(Some(1008)));
    assert_eq!(passed(start).as_secs(), 65, "60 s, noticed when the client looked");
    assert!(matches!(harness.next().await, AgentsCall::Closed));
}

#[tokio::test(start_paused = true)]
async fn websocket_client_that_does_not_read_is_disconnected() {
    let mut harness = Harness::new(Limits::default());
    let (mut client, connection) = harness.reported().await;
    let start = Instant::now();
    *harness.agents.tail.lock() = Some(vec![7; 1 << 20].into());
    connection.wake();
    assert!(matches!(harness.next().await, AgentsCall::Due));
    assert!(matches!(harness.next().await, AgentsCall::Closed));
    assert_eq!(passed(start), Duration::from_secs(10));
    let mut rest = Vec::new();
    client.0.read_to_end(&mut rest).await.unwrap();
    assert!(rest.len() < 1 << 20);
}

#[tokio::test(start_paused = true)]
async fn slow_websocket_reader_receives_the_whole_message() {
    let mut harness = Harness::new(Limits::default());
    let (mut client, connection) = harness.reported().await;
    *harness.agents.tail.lock() = Some(vec![7; 1 << 20].into());
    connection.wake();
    let mut received = 0;
    let mut part = vec![0; 64 << 10];
    while received < 1 << 20 {
        sleep(Duration::from_secs(9)).await;
        received += client.0.read(&mut part).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn websocket_above_the_message_rate_is_delayed_and_answered_in_order() {
    let mut harness = Harness::new(Limits { messages_per_second: 10, message_burst: 20, ..Limits::default() });
    let (mut client, _) = harness.reported().await;
    let start = Instant::now();
    let burst: Vec<_> = (0..100).flat_map(|number| frame(0x82, format!("\0{number}").as_bytes())).collect();
    client.write(&burst).await;
    for number in 0..100 {
        assert_eq!(client.message().await, format!("re: {number}"));
    }
    assert!((7_900..=8_200).contains(&passed(start).as_millis()), "{:?}", passed(start));
}

#[tokio::test(start_paused = true)]
async fn closed_websocket_is_reported_exactly_once() {
    // CONN-04: with a Close frame and without.
    let mut harness = Harness::new(Limits::default());
    let (mut client, _) = harness.reported().await;
    client.frame(0x88, b"").await;
    assert_eq!(client.receive().await, Frame::Close(None));
    client.ended().await;
    assert!(matches!(harness.next().await, AgentsCall::Closed));
    let (client, _) = harness.reported().await;
    drop(client);
    assert!(matches!(harness.next().await, AgentsCall::Closed));
    assert!(harness.seen.try_recv().is_err());
    harness.shared.tasks.close();
    harness.shared.tasks.wait().await;
}

#[test]
fn idle_websocket_keeps_no_memory_of_large_messages() {
    const CLIENTS: usize = 50;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let mut harness = Harness::new(Limits::default());
    *harness.agents.tail.lock() = Some(vec![7; 16_000].into());
    let (_clients, kept) = input_cost::kept_memory(|| {
        runtime.block_on(async {
            let mut clients = Vec::new();
            for _ in 0..CLIENTS {
                // A small buffer, because the pipe would otherwise keep the memory of the messages.
                let (ours, theirs) = tokio::io::duplex(256);
                let shared = &harness.shared;
                shared.tasks.spawn(serve(theirs, peer().address, shared.limiter.slot(), Arc::clone(shared)));
                let mut client = Client(ours);
                client.upgrade().await;
                client.send(&vec![1; 32_000]).await;
                client.message().await;
                clients.push(client);
                harness.next().await;
                harness.take_authentications();
            }
            // The clock advances only when all tasks wait.
            sleep(Duration::from_millis(1)).await;
            clients
        })
    });
    // tungstenite alone would keep 32 kB. The rest of the limit is for the pipe.
    assert!(kept / CLIENTS < 5_500, "{} bytes", kept / CLIENTS);
}

#[tokio::test(start_paused = true)]
async fn pong_that_waits_behind_a_slow_push_still_counts() {
    let mut harness = Harness::new(Limits::default());
    let (mut client, connection) = harness.reported().await;
    assert_eq!(client.receive().await, Frame::Ping(vec![]));
    *harness.agents.tail.lock() = Some(vec![7; 1 << 20].into());
    connection.wake();
    sleep(Duration::from_secs(1)).await;
    client.frame(0x8a, b"").await;
    // The header of the frame, the OpAMP header, "push" and the tail.
    for part in vec![0; 10 + 1 + 4 + (1 << 20)].chunks_mut(128 << 10) {
        sleep(Duration::from_secs(5)).await;
        client.0.read_exact(part).await.unwrap();
    }
    assert_eq!(client.receive().await, Frame::Ping(vec![]), "not a Close frame");
}

#[tokio::test(start_paused = true)]
async fn peer_that_does_not_read_gets_the_work_for_one_write() {
    let mut harness = Harness::new(Limits::default());
    let (mut client, _) = harness.reported().await;
    *harness.agents.tail.lock() = Some(vec![7; 1 << 20].into());
    client.write(&frame(0x82, b"\0report").repeat(100)).await;
    harness.emptied_in_time().await;
    let mut received = 0;
    while let AgentsCall::Received(..) = harness.next().await {
        received += 1;
    }
    assert_eq!(received, 16);
}

#[tokio::test(start_paused = true)]
async fn replies_of_a_turn_come_before_its_close_frame() {
    let mut harness = Harness::new(Limits::default());
    let (mut client, _) = harness.reported().await;
    let continuation_without_start = frame(0x80, b"?");
    client.write(&[frame(0x82, b"\0first"), frame(0x82, b"\0second"), continuation_without_start].concat()).await;
    assert_eq!(client.message().await, "re: first");
    assert_eq!(client.message().await, "re: second");
    assert_eq!(client.receive().await, Frame::Close(Some(1002)));
}

#[tokio::test(start_paused = true)]
async fn message_directly_before_a_close_frame_gets_its_reply() {
    let mut harness = Harness::new(Limits::default());
    let (mut client, _) = harness.reported().await;
    client.write(&[frame(0x82, b"\0last"), frame(0x88, &1000_u16.to_be_bytes())].concat()).await;
    assert_eq!(client.message().await, "re: last");
    assert_eq!(client.receive().await, Frame::Close(Some(1000)));
}

#[tokio::test(start_paused = true)]
async fn message_that_waits_behind_a_slow_reply_does_not_time_out() {
    let mut harness = Harness::new(Limits::default());
    let (mut client, _) = harness.reported().await;
    *harness.agents.tail.lock() = Some(vec![7; 2 << 20].into());
    let second = frame(0x82, b"\0second");
    client.write(&[&frame(0x82, b"\0first")[..], &second[..8]].concat()).await;
    sleep(Duration::from_secs(1)).await;
    *harness.agents.tail.lock() = None;
    client.write(&second[8..]).await;
    // The header of the frame, the OpAMP header, "re: first" and the tail. Reading them takes 85 s.
    for part in vec![0; 10 + 1 + 9 + (2 << 20)].chunks_mut(128 << 10) {
        sleep(Duration::from_secs(5)).await;
        client.0.read_exact(part).await.unwrap();
    }
    // The server has heard nothing for more than 30 s.
    assert_eq!(client.receive().await, Frame::Ping(vec![]));
    assert_eq!(client.message().await, "re: second");
}

#[tokio::test(start_paused = true)]
async fn answers_are_read_before_a_push_but_cannot_delay_it_forever() {
    for (answers, replies_before_push) in [(3, 3), (100, 64)] {
        let mut harness = Harness::new(Limits::default());
        let mut client = harness.open().await;
        client.frame(0x82, b"\0report").await;
        let AgentsCall::Received(connection, _) = harness.next().await else { panic!() };
        connection.wake();
        assert_eq!([client.message().await, client.message().await], ["re: report", "push"]);

        client.write(&frame(0x82, b"\0refused").repeat(answers)).await;
        connection.wake();
        let mut replies = 0;
        while client.message().await != "push" {
            replies += 1;
        }
        assert_eq!(replies, replies_before_push);
    }
}

//! Thousands of clients at once, honest or not.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message as _;
use tokio::{io::AsyncWriteExt as _, net::TcpStream, task::JoinSet};
use tokio_tungstenite::tungstenite::{
    Message,
    protocol::frame::{
        Frame,
        coding::{Data, OpCode},
    },
};

use super::hostile_websockets::bystanders;
use crate::harness::{
    Load, Reached, Scenario, fleet,
    http::{self, PROTOBUF},
    scripted::{Received, Refused, Socket, attribute, error_kind, full_report, heartbeat, new_uid},
    swarm::agents,
    system::raise_descriptor_limit,
    wait_for,
};

const CROWD: usize = 10_000;
const SOON: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(180);

/// The result of a connection.
enum Arrival {
    Served(Box<Socket>, Bytes),
    /// 503 with `Retry-After`.
    Rejected,
    /// Any other result, which fails the test.
    Failed(String),
}

async fn connect_one(address: SocketAddr) -> Arrival {
    let mut socket = match Socket::connect(address).await {
        Ok(socket) => socket,
        Err(Refused::Answered { status, retry_after: true }) if status.as_u16() == 503 => return Arrival::Rejected,
        Err(refused) => return Arrival::Failed(format!("{refused:?}")),
    };
    let uid = new_uid();
    // No fleet selects them, because another test covers the load on the API server.
    if let Err(error) = socket.send(&full_report(&uid, "crowd")).await {
        return Arrival::Failed(format!("closed after its 101: {error}"));
    }
    match socket.receive().await {
        Received::Message(answer) if error_kind(&answer).is_none() => Arrival::Served(Box::new(socket), uid),
        other => Arrival::Failed(format!("not answered after its 101: {other:?}")),
    }
}

/// Opens `count` connections at once. Returns those that are served and the number of rejected ones.
async fn connect_many(count: usize, address: SocketAddr) -> (Vec<(Box<Socket>, Bytes)>, usize) {
    let mut arrivals = JoinSet::new();
    for _ in 0..count {
        arrivals.spawn(connect_one(address));
    }
    let (mut served, mut rejected) = (Vec::new(), 0);
    for arrival in arrivals.join_all().await {
        match arrival {
            Arrival::Served(socket, uid) => served.push((socket, uid)),
            Arrival::Rejected => rejected += 1,
            Arrival::Failed(how) => panic!("{how}"),
        }
    }
    (served, rejected)
}

#[tokio::test(flavor = "multi_thread")]
async fn serves_10000_simultaneous_clients_directly_or_after_a_503() {
    raise_descriptor_limit();
    let scenario = Scenario::begin_with("crowd", Load::Measuring).await;
    let (operator, swarm) = bystanders(&scenario).await;
    let (mut served, mut missing) = connect_many(CROWD, operator.listen).await;
    println!("10,000 at once: {} served, {missing} sent away", served.len());
    for round in 1.. {
        if missing == 0 {
            break;
        }
        assert!(round < 20, "{missing} are still not served");
        let (more, again) = connect_many(missing, operator.listen).await;
        served.extend(more);
        missing = again;
    }
    assert_eq!(served.len(), CROWD);

    let mut heartbeats = JoinSet::new();
    for (mut socket, uid) in served {
        heartbeats.spawn(async move {
            let answer = socket.exchange(&heartbeat(&uid, 2)).await;
            (error_kind(&answer), socket)
        });
    }
    let answers = heartbeats.join_all().await;
    assert!(answers.iter().all(|(error, _)| error.is_none()), "all of them are still connected and served");
    println!("10,000 connected: {} MiB", operator.memory() >> 20);
    assert_eq!(swarm.summary().await.connections, 5, "earlier agents stay connected");
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_websockets_without_a_first_message_to_2000() {
    raise_descriptor_limit();
    let mut scenario = Scenario::begin_with("silent", Load::Measuring).await;
    let (operator, swarm) = bystanders(&scenario).await;
    let before = operator.memory();
    let mut arrivals = JoinSet::new();
    for _ in 0..CROWD {
        arrivals.spawn(Socket::connect(operator.listen));
    }
    let mut open_sockets = Vec::new();
    for arrival in arrivals.join_all().await {
        match arrival {
            Ok(socket) => open_sockets.push(socket),
            Err(Refused::Answered { status, retry_after: true }) if status.as_u16() == 503 => {}
            Err(refused) => panic!("{refused:?}"),
        }
    }
    println!(
        "10,000 silent: {} stay open, {} MiB more",
        open_sockets.len(),
        operator.memory().saturating_sub(before) >> 20
    );
    assert!(open_sockets.len() <= 2_000, "{} stay open", open_sockets.len());
    assert!(operator.memory().saturating_sub(before) < 256 << 20, "memory is bounded");
    assert_eq!(swarm.summary().await.connections, 5, "earlier agents stay connected");

    scenario.let_others_run();
    let mut ends = JoinSet::new();
    for mut socket in open_sockets {
        ends.spawn(async move { socket.stays_silent_for(Duration::from_secs(60)).await });
    }
    let stayed = ends.join_all().await.into_iter().filter(|stayed| *stayed).count();
    assert_eq!(stayed, 0, "connections without a report are closed");
    let newcomers = agents(1, "edge").seed("newcomers").start(&operator.websocket());
    newcomers.all(Reached::connected(), TIMEOUT).await;
    wait_for("the sockets of the silent are gone", TIMEOUT, || async {
        let open = operator.metric("opamp_operator_connections").await;
        if open < 100.0 { Ok(()) } else { Err(format!("{open} connections")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_clients_that_use_all_connections_do_not_block_agents() {
    raise_descriptor_limit();
    let scenario = Scenario::begin("strangers").await;
    let operator = scenario.operator_with(&["--max-connections", "1000"]).await;
    scenario.apply(&[fleet("edge").build()]);
    let earlier = agents(5, "edge").with("-heartbeat", "1s").start(&operator.websocket());
    scenario.fleet_counts("edge", &[("connected", 5)], SOON).await;
    let mut strangers = Vec::new();
    for request in ["GET / HTTP/1.1\r\n\r\n", "GET / HT", ""].into_iter().cycle().take(3_000) {
        let mut stranger = TcpStream::connect(operator.listen).await.expect("the port is open");
        let _ = stranger.write_all(request.as_bytes()).await; // it may have to make room already
        strangers.push(stranger);
    }
    for endpoint in [operator.websocket(), operator.http()] {
        let newcomers = agents(5, "edge").seed(&endpoint).start(&endpoint);
        newcomers.all(Reached::connected(), SOON).await;
    }
    let open = operator.metric("opamp_operator_connections").await;
    assert!(open <= 1_256.0, "{open} connections");
    assert_eq!(earlier.summary().await.connections, 5, "earlier agents stay connected");
}

/// Connects from another address than the agents, because clients without a credential have a share for each address.
async fn connect_as_attacker(operator: SocketAddr) -> TcpStream {
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 2], 0).into()).expect("a loopback address");
    socket.connect(operator).await.expect("the port is open")
}

/// Sends a message without its last byte.
async fn begin_post(operator: SocketAddr, length: usize) -> TcpStream {
    let head = http::head("POST", "/v1/opamp", &[PROTOBUF, ("Content-Length", &length.to_string())]);
    let mut stream = connect_as_attacker(operator).await;
    let _ = stream.write_all(&[head.as_bytes(), &vec![0; length - 1]].concat()).await; // it may be dropped already
    stream
}

/// Sends a message without its last frame, unless the attacker has used up its share.
async fn begin_frame(operator: SocketAddr, length: usize) -> Option<Socket> {
    let mut socket = Socket::open(Box::pin(connect_as_attacker(operator).await), operator, &[]).await.ok()?;
    let part = Frame::message(vec![0; length - 1], OpCode::Data(Data::Binary), false);
    let _ = socket.send_frame(Message::Frame(part)).await; // it may be dropped already
    Some(socket)
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_messages_do_not_delay_complete_reports() {
    raise_descriptor_limit();
    let scenario = Scenario::begin("unfinished").await;
    let (operator, swarm) = bystanders(&scenario).await;
    let before = operator.memory();
    let mut unfinished = Vec::new();
    for (count, length) in [(64, 4_000_000), (2_800, 100_000)] {
        for _ in 0..count / 2 {
            unfinished.push((begin_post(operator.listen, length).await, begin_frame(operator.listen, length).await));
        }
        let began = Instant::now();
        let mut report = full_report(&new_uid(), "edge");
        let description = report.agent_description.as_mut().expect("it describes itself");
        description.non_identifying_attributes.push(attribute("notes", &"n".repeat(40_000)));
        let Ok(mut socket) = Socket::connect(operator.listen).await else { panic!("no WebSocket") };
        assert_eq!(error_kind(&socket.exchange(&report).await), None);
        report.instance_uid = new_uid();
        let response = http::post(operator.listen, "/v1/opamp", &[PROTOBUF], &report.encode_to_vec()).await;
        assert_eq!(response.expect("an answer").status, 200);
        let (took, grown) = (began.elapsed(), operator.memory().saturating_sub(before) >> 20);
        println!("{count} messages of {length} bytes: two reports took {took:?}, {grown} MiB more");
        assert!(took < SOON, "{took:?}");
        assert!(grown < 512, "memory grew by {grown} MiB");
    }
    assert_eq!(swarm.summary().await.connections, 5, "earlier agents stay connected");
}

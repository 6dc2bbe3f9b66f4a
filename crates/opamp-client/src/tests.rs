//! Tests of the transports, against servers on real sockets that misbehave. The supervisor's tests use opamp-go's server.

use std::{io::Write as _, sync::Arc, time::Duration};

use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use futures::{SinkExt as _, StreamExt as _};
use opamp::{
    client::MESSAGE_LIMIT,
    messages::{AgentToServer, Header, Headers, KeyValue, ProxyConnectionSettings, ServerToAgent},
};
use prost::Message as _;
use rustls_pki_types::PrivateKeyDer;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::{accept_async, tungstenite::Message};

use super::*;

/// Only a test that fails waits this long.
const PATIENCE: Duration = Duration::from_secs(90);

/// A listener, and settings that lead to it.
async fn listen(scheme: &str) -> (TcpListener, ServerSettings) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let settings = ServerSettings::new(format!("{scheme}://{}/v1/opamp", listener.local_addr().unwrap()));
    (listener, settings)
}

fn start(settings: ServerSettings) -> Client {
    Client::start(InstanceUid::generate(), AgentStatus::default(), settings)
}

async fn accept(listener: &TcpListener) -> TcpStream {
    timeout(PATIENCE, listener.accept()).await.unwrap().unwrap().0
}

/// Returns the head of a request in lower case, and its body.
async fn read_request(stream: &mut (impl AsyncRead + Unpin)) -> (String, Vec<u8>) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap().to_lowercase();
    let length =
        head.lines().find_map(|line| line.strip_prefix("content-length: ")).map_or(0, |it| it.parse().unwrap());
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.unwrap();
    (head, body)
}

fn response(status_and_headers: &str, body: &[u8]) -> Vec<u8> {
    [format!("HTTP/1.1 {status_and_headers}\r\ncontent-length: {}\r\n\r\n", body.len()).as_bytes(), body].concat()
}

fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

async fn failure_of(client: &Client) -> ConnectionFailure {
    loop {
        if let Event::ConnectionFailed { failure, .. } = timeout(PATIENCE, client.next_event()).await.unwrap() {
            return failure;
        }
    }
}

const GZIP: &str = "200 OK\r\ncontent-type: application/x-protobuf\r\ncontent-encoding: gzip";

#[tokio::test]
async fn poll_is_a_post_with_the_headers_of_the_specification_and_gzip_in_both_directions() {
    let (listener, settings) = listen("http").await;
    let client = start(settings);
    client.update(|status| status.description.identifying_attributes.push(KeyValue::text("a", "b".repeat(5_000))));
    let mut stream = accept(&listener).await;
    let (head, body) = read_request(&mut stream).await;
    assert!(head.starts_with("post /v1/opamp http/1.1"), "{head}");
    let uid = format!("opamp-instance-uid: {}", client.instance_uid());
    for header in ["content-type: application/x-protobuf", "content-encoding: gzip", "accept-encoding: gzip", &uid] {
        assert!(head.lines().any(|line| line == header), "{header} in {head}");
    }
    let mut plain = Vec::new();
    std::io::copy(&mut GzDecoder::new(&*body), &mut plain).unwrap();
    let instance_uid = AgentToServer::decode(&*plain).unwrap().instance_uid;
    let reply = ServerToAgent { instance_uid, ..ServerToAgent::default() };
    stream.write_all(&response(GZIP, &gzip(&reply.encode_to_vec()))).await.unwrap();
    assert_eq!(client.next_event().await, Event::Connected);
}

#[tokio::test]
async fn status_of_a_response_tells_refusal_from_overload_on_both_transports() {
    let busy = |seconds: Option<u64>| ConnectionFailure::Busy { retry_after: seconds.map(Duration::from_secs) };
    for scheme in ["http", "ws"] {
        for (head, expected) in [
            ("401 Unauthorized", ConnectionFailure::Refused("401 Unauthorized".into())),
            ("429 Too Many Requests\r\nretry-after: 45", busy(Some(45))),
            ("503 Service Unavailable", busy(None)),
            (
                "307 Elsewhere\r\nlocation: /",
                ConnectionFailure::Broken("the server answers 307 Temporary Redirect".into()),
            ),
        ] {
            let (listener, settings) = listen(scheme).await;
            let client = start(settings);
            let mut stream = accept(&listener).await;
            read_request(&mut stream).await;
            stream.write_all(&response(head, b"")).await.unwrap();
            assert_eq!(failure_of(&client).await, expected, "{scheme}");
        }
    }
}

#[tokio::test]
async fn hostile_response_fails_alone() {
    let mut bomb = gzip(&vec![0; 1 << 20]).repeat(2 * (MESSAGE_LIMIT >> 20));
    // A client that reads to the end would complain about this instead.
    bomb.extend_from_slice(b"this is no gzip");
    for (head, body, expected) in [
        (GZIP, bomb, "the server's message exceeds 67108864 bytes"),
        ("200 OK\r\ncontent-type: application/x-protobuf", vec![0; MESSAGE_LIMIT + 1], "the server's message exceeds"),
        (GZIP, b"plain".to_vec(), "the response is not valid gzip"),
        ("200 OK\r\ncontent-type: text/html", Vec::new(), "the response is not application/x-protobuf"),
    ] {
        let (listener, settings) = listen("http").await;
        let client = start(settings);
        let mut stream = accept(&listener).await;
        read_request(&mut stream).await;
        // The client hangs up on a body that is too long.
        drop(stream.write_all(&response(head, &body)).await);
        let failure = failure_of(&client).await.to_string();
        assert!(failure.starts_with(expected), "{failure}");
    }
}

#[tokio::test]
async fn hostile_frame_fails_alone() {
    for (frame, expected) in [
        (&[0x82, 127, 0x7f, 0, 0, 0, 0, 0, 0, 0][..], "Space limit exceeded"),
        (&[0x81, 1, b'a'], "text message refused"),
        (&[0x82, 1, 1], "message header is not 0"),
        (&[0x82, 2, 0, 0xff], "the server's message is invalid"),
    ] {
        let (listener, settings) = listen("ws").await;
        let client = start(settings);
        let mut socket = accept_async(accept(&listener).await).await.unwrap();
        socket.next().await;
        socket.get_mut().write_all(frame).await.unwrap();
        let failure = failure_of(&client).await.to_string();
        assert!(failure.starts_with(expected), "{failure}");
    }
}

#[tokio::test]
async fn websocket_answers_pings_and_ends_with_a_goodbye_and_a_close_frame() {
    let (listener, settings) = listen("ws").await;
    let client = start(settings);
    let mut socket = accept_async(accept(&listener).await).await.unwrap();
    let report = |message: Message| {
        assert!(message.is_binary());
        AgentToServer::decode(message.into_data().strip_prefix(&[0]).unwrap()).unwrap()
    };
    assert!(report(socket.next().await.unwrap().unwrap()).agent_description.is_some());
    // A header of two bytes, and no data.
    socket.send(Message::binary(vec![0x80, 0])).await.unwrap();
    assert_eq!(client.next_event().await, Event::Connected);
    socket.send(Message::Ping("ping".into())).await.unwrap();
    assert_eq!(socket.next().await.unwrap().unwrap(), Message::Pong("ping".into()));
    drop(client);
    assert!(report(socket.next().await.unwrap().unwrap()).agent_disconnect.is_some());
    assert!(socket.next().await.unwrap().unwrap().is_close());
}

/// Returns a certificate for the name `server` in PEM, and an acceptor with it.
fn tls_server() -> (String, TlsAcceptor) {
    let issued = rcgen::generate_simple_self_signed(["server".into()]).unwrap();
    let key = PrivateKeyDer::try_from(issued.signing_key.serialize_der()).unwrap();
    let config = rustls::ServerConfig::builder_with_protocol_versions(&[&rustls::version::TLS12])
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key);
    (issued.cert.pem(), Arc::new(config.unwrap()).into())
}

#[tokio::test]
async fn each_tls_setting_decides_about_the_handshake() {
    type Change = fn(&mut ServerSettings);
    let cases: [(&str, Change, bool); 8] = [
        ("right CA and name", |_| {}, true),
        ("name of the endpoint", |settings| settings.server_name = None, false),
        ("CAs of the system", |settings| settings.tls.ca_pem_contents.clear(), false),
        ("another CA", |settings| settings.tls.ca_pem_contents = tls_server().0, false),
        ("no verification", |it| (it.server_name, it.tls.insecure_skip_verify) = (None, true), true),
        ("a higher version", |settings| settings.tls.min_version = "TLSv1.3".into(), false),
        ("a shared suite", |it| it.tls.cipher_suites = vec!["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".into()], true),
        ("no shared suite", |it| it.tls.cipher_suites = vec!["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".into()], false),
    ];
    for (case, change, is_accepted) in cases {
        let ((listener, mut settings), (certificate, acceptor)) = (listen("wss").await, tls_server());
        settings.tls.ca_pem_contents = certificate;
        settings.server_name = Some("server".into());
        change(&mut settings);
        let _client = start(settings);
        assert_eq!(acceptor.accept(accept(&listener).await).await.is_ok(), is_accepted, "{case}");
    }
}

#[tokio::test]
async fn proxy_gets_its_headers_and_not_those_of_the_server() {
    let headers = |value: &str| vec![Header { key: "X-Key".into(), value: value.into() }];
    let ((proxy, _), (certificate, acceptor)) = (listen("http").await, tls_server());
    let mut settings = ServerSettings { headers: headers("for-server"), ..ServerSettings::new("wss://server:4320/") };
    settings.tls.ca_pem_contents = certificate;
    let connect_headers = Some(Headers { headers: headers("for-proxy") });
    settings.proxy = Some(ProxyConnectionSettings { url: proxy.local_addr().unwrap().to_string(), connect_headers });
    let _client = start(settings);
    let mut tunnel = accept(&proxy).await;
    let (head, _) = read_request(&mut tunnel).await;
    assert!(head.starts_with("connect server:4320") && head.contains("for-proxy") && !head.contains("for-server"));
    tunnel.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
    let (head, _) = read_request(&mut acceptor.accept(tunnel).await.unwrap()).await;
    assert!(head.starts_with("get / ") && head.contains("for-server") && !head.contains("for-proxy"), "{head}");
}

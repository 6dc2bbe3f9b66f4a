use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use opamp::{memory::MemoryBudget, shares::ShareKey};
use rustls::{
    AlertDescription, ClientConfig, Error, HandshakeKind, ProtocolVersion, SignatureScheme, client::ResolvesClientCert,
    crypto::aws_lc_rs, sign::CertifiedKey, version::TLS13,
};
use rustls_pki_types::ServerName;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
    time::Instant,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    Harness, Limits, Proxies,
    authorities::{Authority, Issued, NAME, Trust, versions},
    client::{Client, Frame},
    endpoint, passed, peer,
};
use crate::{CertificateHeader, Endpoint, ListenerTls, ServerCertificate, metrics::TlsOutcome};

type Connected = Client<TlsStream<DuplexStream>>;

/// A listener with TLS.
struct TlsHarness {
    harness: Harness,
    /// Issues the certificates of the server and of clients.
    authority: Authority,
    server_certificate: Arc<ServerCertificate>,
    trust: Arc<Trust>,
}

impl TlsHarness {
    fn new() -> Self {
        Self::behind(Proxies::default())
    }

    fn behind(proxies: Proxies) -> Self {
        Self::with(proxies, Limits::default())
    }

    fn with(proxies: Proxies, limits: Limits) -> Self {
        let authority = Authority::new("first");
        let (server_certificate, trust) = (Arc::<ServerCertificate>::default(), Trust::in_certificates_of(&authority));
        authority.for_server().show(&server_certificate);
        let tls = ListenerTls::new(Arc::clone(&server_certificate), Some(Arc::clone(&trust) as _)).unwrap();
        let endpoint = Endpoint { tls: Some(tls), proxies, ..endpoint() };
        Self { harness: Harness::with_endpoint(endpoint, limits), authority, server_certificate, trust }
    }

    /// Connects a client. The handshake is complete from its point of view.
    async fn connect(&self, config: &Arc<ClientConfig>) -> io::Result<Connected> {
        let stream = self.harness.connect(peer().address).await;
        let name = ServerName::try_from(NAME).unwrap();
        TlsConnector::from(Arc::clone(config)).connect(name, stream).await.map(Client::new)
    }

    /// Connects a client with this certificate.
    async fn client(&self, own: Option<&Issued>) -> Connected {
        self.connect(&Arc::new(self.authority.client(&TLS13, own))).await.unwrap()
    }

    /// Returns the alert that a client with this configuration receives. In TLS 1.3, the alert arrives after the client
    /// has completed its handshake.
    async fn alert(&self, config: ClientConfig) -> AlertDescription {
        let error = match self.connect(&Arc::new(config)).await {
            Ok(mut client) => client.0.read_u8().await.unwrap_err(),
            Err(error) => error,
        };
        match error.get_ref().and_then(|error| error.downcast_ref()) {
            Some(Error::AlertReceived(alert)) => *alert,
            _ => panic!("{error:?}"),
        }
    }

    fn count(&self, outcome: TlsOutcome) -> u64 {
        self.harness.shared.metrics.tls_handshake_count(outcome)
    }
}

async fn echo(client: &mut Connected) {
    client.send(b"report").await;
    assert_eq!(client.message().await, "re: report");
}

#[tokio::test(start_paused = true)]
async fn both_transports_work_over_tls_1_2_and_1_3() {
    // CONN-01
    let secured = TlsHarness::new();
    for (version, expected) in versions().into_iter().zip([ProtocolVersion::TLSv1_2, ProtocolVersion::TLSv1_3]) {
        let config = Arc::new(secured.authority.client(version, None));
        let mut socket = secured.connect(&config).await.unwrap();
        let (_, session) = socket.0.get_ref();
        assert_eq!((session.protocol_version(), session.alpn_protocol()), (Some(expected), Some(&b"http/1.1"[..])));
        socket.upgrade().await;
        echo(&mut socket).await;
        let mut poll = secured.connect(&config).await.unwrap();
        for _ in 0..2 {
            assert_eq!(poll.post(&[], b"report").await.body, b"re: report");
        }
        for (peer, _) in secured.harness.take_authentications() {
            assert!(peer.certificates.is_none());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn handshake_counts_as_unauthenticated_from_its_first_byte() {
    let secured = TlsHarness::with(Proxies::default(), Limits { unauthenticated: 5, ..Limits::default() });
    let mut crowd = Vec::new();
    for _ in 0..20 {
        crowd.push(secured.harness.connect(peer().address).await);
    }
    // The clock advances only when all tasks wait.
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(secured.harness.shared.limiter.state().0, 20, "silent connections hold no buffers");
    for stream in &mut crowd {
        stream.write_all(&[22]).await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(secured.harness.shared.limiter.state().0, 5);
}

#[tokio::test(start_paused = true)]
async fn large_messages_pass_over_tls_and_non_reading_clients_are_disconnected() {
    let secured = TlsHarness::new();
    let mut client = secured.client(None).await;
    client.upgrade().await;
    let tail = bytes::Bytes::from(vec![7; 1 << 20]);
    *secured.harness.agents.tail.lock() = Some(tail.clone());
    client.send(b"report").await;
    assert_eq!(client.message().await, [b"re: report", &tail[..]].concat());
    let start = Instant::now();
    client.send(b"report").await;
    secured.harness.emptied_in_time().await;
    assert_eq!(passed(start).as_secs(), 10, "the time limit is for progress");
}

#[tokio::test(start_paused = true)]
async fn tls_1_1_client_gets_a_fatal_alert() {
    let secured = TlsHarness::new();
    let hello = [&[3, 2][..], &[7; 32], &[0, 0, 4, 0xc0, 0x13, 0, 0x2f, 1, 0]].concat();
    let length = u8::try_from(hello.len()).unwrap();
    let record = [&[22, 3, 1, 0, length + 4, 1, 0, 0, length][..], &hello].concat();
    let mut stream = secured.harness.connect(peer().address).await;
    stream.write_all(&record).await.unwrap();
    let mut answer = [0; 7];
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!((answer[0], answer[5]), (21, 2), "a fatal alert: {answer:?}");
    assert_eq!(secured.count(TlsOutcome::Incompatible), 1);
}

#[tokio::test(start_paused = true)]
async fn plain_http_on_the_tls_port_gets_400_and_garbage_gets_no_reply() {
    let secured = TlsHarness::new();
    let start = Instant::now();
    let mut plain = secured.harness.dial().await;
    let response = plain.post(&["Authorization: Bearer secret"], b"report").await;
    assert_eq!((response.status, response.header("connection")), (400, Some("close")));
    assert_eq!(response.body, b"this port requires TLS: use https://\n");
    for garbage in [&b"\0"[..], b"\x80\x2e\x01\x03\x01", b"\x17\x03\x03\0\x01x", b"\xff\xff\xff\xff", b"get / HTTP/1.1"]
    {
        let mut client = secured.harness.dial().await;
        client.write(garbage).await;
        client.ended().await;
    }
    drop(secured.harness.dial().await);
    drop(plain);
    secured.harness.all_closed().await;
    assert_eq!(passed(start), Duration::ZERO);
    for (outcome, expected) in [(TlsOutcome::PlainHttp, 1), (TlsOutcome::Malformed, 5), (TlsOutcome::Lost, 1)] {
        assert_eq!(secured.count(outcome), expected, "{outcome:?}");
    }
    assert!(secured.harness.take_authentications().is_empty());
}

#[tokio::test(start_paused = true)]
async fn tls_protocol_violations_get_an_alert() {
    let secured = TlsHarness::new();
    for record in [&[22, 3, 1, 0, 5, 2, 0, 0, 1, 0][..], &[22, 3, 1, 0xff, 0xff, 1]] {
        let mut stream = secured.harness.connect(peer().address).await;
        stream.write_all(record).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 21);
    }
    assert_eq!(secured.count(TlsOutcome::Malformed), 2);
}

#[tokio::test(start_paused = true)]
async fn oversized_client_hello_closes_the_connection() {
    let secured = TlsHarness::new();
    let start = Instant::now();
    let mut stream = secured.harness.connect(peer().address).await;
    // A handshake message of 60,000 bytes, in records of 1,000 bytes.
    let record = [&[22, 3, 1, 3, 0xe8][..], &[0; 1_000]].concat();
    let mut first = record.clone();
    first[5..9].copy_from_slice(&[1, 0, 0xea, 0x60]);
    stream.write_all(&[first, record.repeat(40)].concat()).await.unwrap();
    assert_eq!(stream.read(&mut [0; 10]).await.unwrap(), 0);
    drop(stream);
    secured.harness.all_closed().await;
    assert_eq!((secured.count(TlsOutcome::Malformed), passed(start)), (1, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn slow_tls_handshake_is_closed_after_the_timeout() {
    let secured = TlsHarness::new();
    let start = Instant::now();
    let mut silent = secured.harness.connect(peer().address).await;
    let mut slow = secured.harness.connect(peer().address).await;
    slow.write_all(&[22, 3, 1, 2, 0]).await.unwrap();
    for _ in 0..9 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        slow.write_all(&[1]).await.unwrap();
    }
    assert_eq!(secured.harness.shared.metrics.tls_handshakes_open.get(), 2);
    for stream in [&mut silent, &mut slow] {
        assert_eq!(stream.read(&mut [0; 10]).await.unwrap(), 0);
    }
    assert_eq!(passed(start), Duration::from_secs(10));
    secured.harness.all_closed().await;
    assert_eq!((secured.count(TlsOutcome::TooSlow), secured.harness.shared.limiter.state()), (2, (0, 2_000)));
}

#[tokio::test(start_paused = true)]
async fn client_certificate_is_passed_to_authentication() {
    let secured = TlsHarness::new();
    let own = secured.authority.for_client(7);
    for version in versions() {
        let config = Arc::new(secured.authority.client(version, Some(&own)));
        assert_eq!(secured.connect(&config).await.unwrap().post(&[], b"report").await.status, 200);
        let [(peer, _)] = &secured.harness.take_authentications()[..] else { panic!("asked once") };
        assert_eq!(peer.certificates.as_deref(), Some(&[own.certificate.der().clone()][..]));
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_client_certificate_gets_the_matching_tls_alert() {
    // AMB-43
    let secured = TlsHarness::new();
    let (foreign, revoked) = (Authority::new("first"), secured.authority.for_client(7));
    secured.trust.revoked.lock().push(7);
    for version in versions() {
        for (case, own, expected) in [
            ("a foreign authority of the same name", foreign.for_client(1), AlertDescription::UnknownCA),
            ("expired", secured.authority.expired(), AlertDescription::CertificateExpired),
            ("a server's", secured.authority.for_server(), AlertDescription::UnsupportedCertificate),
        ] {
            assert_eq!(secured.alert(secured.authority.client(version, Some(&own))).await, expected, "{case}");
        }
        let config = secured.authority.client(version, Some(&revoked));
        assert_eq!(secured.alert(config).await, AlertDescription::CertificateRevoked);
    }
    assert_eq!(secured.count(TlsOutcome::CertificateRefused), 8);
    let remotes = secured.trust.remotes.lock();
    assert_eq!(*remotes, [peer().address].into(), "the verifier gets the client's address");
    assert!(secured.harness.take_authentications().is_empty());
}

/// Presents a certificate without having its private key.
#[derive(Debug)]
struct Thief(Arc<CertifiedKey>);

impl ResolvesClientCert for Thief {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[tokio::test(start_paused = true)]
async fn client_certificate_requires_its_private_key() {
    let secured = TlsHarness::new();
    let (stolen, own) = (secured.authority.for_client(7), secured.authority.for_client(8));
    let key = aws_lc_rs::default_provider().key_provider.load_private_key(own.private_key()).unwrap();
    let certificate = Arc::new(CertifiedKey::new(vec![stolen.certificate.der().clone()], key));
    for version in versions() {
        let mut config = secured.authority.client(version, None);
        config.client_auth_cert_resolver = Arc::new(Thief(Arc::clone(&certificate)));
        assert_eq!(secured.alert(config).await, AlertDescription::DecryptError);
    }
    assert!(secured.harness.take_authentications().is_empty());
}

#[tokio::test(start_paused = true)]
async fn resumed_tls_session_authenticates_its_client_certificate_again() {
    let secured = TlsHarness::new();
    let own = secured.authority.for_client(7);
    for (rounds, version) in (1..).zip(versions()) {
        let config = Arc::new(secured.authority.client(version, Some(&own)));
        for expected in [HandshakeKind::Full, HandshakeKind::Resumed, HandshakeKind::Resumed] {
            let mut client = secured.connect(&config).await.unwrap();
            client.upgrade().await;
            echo(&mut client).await;
            assert_eq!(client.0.get_ref().1.handshake_kind(), Some(expected));
            let [(peer, _)] = &secured.harness.take_authentications()[..] else { panic!("asked once") };
            assert_eq!(peer.certificates.as_deref(), Some(&[own.certificate.der().clone()][..]), "{expected:?}");
        }
        assert_eq!(secured.trust.asked.load(Ordering::Relaxed), rounds, "the handshake itself asked once");
    }
    assert_eq!((secured.count(TlsOutcome::Full), secured.count(TlsOutcome::Resumed)), (2, 4));
}

#[tokio::test(start_paused = true)]
async fn replacing_server_certificate_and_ca_keeps_open_websockets() {
    let secured = TlsHarness::new();
    let own = secured.authority.for_client(7);
    let mut open = secured.client(Some(&own)).await;
    open.upgrade().await;
    echo(&mut open).await;
    let next = Authority::new("next");
    next.for_server().show(&secured.server_certificate);
    secured.trust.move_to(&next);
    let before = secured.authority.client(&TLS13, None);
    let error = secured.connect(&Arc::new(before)).await.unwrap_err();
    assert!(error.to_string().contains("UnknownIssuer"), "the previous certificate is replaced: {error}");
    let config = Arc::new(next.client(&TLS13, Some(&next.for_client(8))));
    let mut client = secured.connect(&config).await.unwrap();
    client.upgrade().await;
    echo(&mut client).await;
    assert_eq!(secured.alert(next.client(&TLS13, Some(&own))).await, AlertDescription::UnknownCA);
    echo(&mut open).await;
    open.frame(0x88, &1000_u16.to_be_bytes()).await;
    assert_eq!(open.receive().await, Frame::Close(Some(1000)));
}

#[tokio::test(start_paused = true)]
async fn requests_no_client_certificates_without_a_verifier() {
    let secured = TlsHarness::new();
    let tls = ListenerTls::new(Arc::clone(&secured.server_certificate), None).unwrap();
    let harness = Harness::with_endpoint(Endpoint { tls: Some(tls), ..endpoint() }, Limits::default());
    let secured = TlsHarness { harness, ..secured };
    let own = secured.authority.for_client(7);
    assert_eq!(secured.client(Some(&own)).await.post(&[], b"report").await.status, 200);
    assert!(secured.harness.take_authentications()[0].0.certificates.is_none());
}

#[tokio::test(start_paused = true)]
async fn ignores_the_tls_client_certificate_of_a_certificate_forwarding_proxy() {
    let trusted = vec![peer().address.ip().to_string().parse().unwrap()];
    let believed = CertificateHeader::Trusted;
    let secured = TlsHarness::behind(Proxies { trusted, certificate_header: believed, ..Proxies::default() });
    let own = secured.authority.for_client(7);
    assert_eq!(secured.client(Some(&own)).await.post(&[], b"report").await.status, 200);
    assert!(secured.harness.take_authentications()[0].0.certificates.is_none());
}

#[tokio::test(start_paused = true)]
async fn client_without_memory_for_a_record_is_told_to_retry_later() {
    // The budget has room for the connection, but not for a full record.
    let memory = MemoryBudget::new(70_000);
    let secured = TlsHarness::with(Proxies::default(), Limits { memory: memory.clone(), ..Limits::default() });
    let mut socket = secured.client(None).await;
    socket.upgrade().await;
    let _taken = memory.account(ShareKey::default()).reserve(35_000).unwrap();
    socket.send(&[1; 16_000]).await;
    assert_eq!(socket.receive().await, Frame::Close(Some(1013)));
}

#[tokio::test(start_paused = true)]
async fn http_client_without_memory_for_a_record_is_told_to_retry_later() {
    let memory = MemoryBudget::new(1 << 20);
    let secured = TlsHarness::with(Proxies::default(), Limits { memory: memory.clone(), ..Limits::default() });
    let mut poll = secured.client(None).await;
    // The client pays for the records after the head, which tells who it is. The interim response confirms that.
    let head = "POST /v1/opamp HTTP/1.1\r\nHost: opamp.example.com\r\nContent-Type: application/x-protobuf\r\n\
                Content-Length: 16000\r\nExpect: 100-continue\r\n\r\n";
    poll.write(head.as_bytes()).await;
    assert_eq!(poll.response().await.status, 100);

    // The rest of the share has room for the body, but not for its record in the two buffers of rustls.
    let account = memory.account(ShareKey::default());
    let mut taken = account.empty();
    while taken.resize_in_transit(taken.bytes() + 1_000).is_ok() {}
    taken.resize(taken.bytes() - 20_000).unwrap();
    poll.write(&[1; 16_000]).await;
    let response = poll.response().await;
    assert_eq!(response.status, 503, "{response:?}");
    assert!(response.retry_after() > 0);
}

#[tokio::test(start_paused = true)]
async fn websocket_continues_after_a_key_update() {
    let secured = TlsHarness::new();
    let mut socket = secured.client(None).await;
    socket.upgrade().await;
    let start = Instant::now();
    socket.0.get_mut().1.refresh_traffic_keys().unwrap();
    echo(&mut socket).await;
    assert_eq!(passed(start).as_secs(), 0, "no timer had to wake the server");
}

#[tokio::test(start_paused = true)]
async fn client_hello_in_tiny_records_closes_the_connection() {
    let secured = TlsHarness::new();
    let start = Instant::now();
    let mut stream = secured.harness.connect(peer().address).await;
    // A handshake message of 2,000 bytes, of which 100 arrive in records of one byte.
    let first = [22, 3, 1, 0, 4, 1, 0, 0x07, 0xd0];
    stream.write_all(&[&first[..], &[22, 3, 1, 0, 1, 0].repeat(100)].concat()).await.unwrap();
    assert_eq!(stream.read(&mut [0; 10]).await.unwrap(), 0);
    drop(stream);
    secured.harness.all_closed().await;
    assert_eq!((secured.count(TlsOutcome::Malformed), passed(start)), (1, Duration::ZERO));
}

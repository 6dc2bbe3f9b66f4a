//! Tests of what rustls may keep for a client that controls every byte.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    pin::pin,
    sync::Arc,
};

use futures::FutureExt as _;
use opamp::{memory::MemoryBudget, shares::ShareKey};
use rustls::{ClientConnection, Error, SupportedProtocolVersion, version::TLS13};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

use super::{
    authorities::{Authority, NAME, Trust, versions},
    peer,
};
use crate::{
    ListenerTls, ServerCertificate,
    tls::{TlsConnection, perform_handshake},
};

const SOCKET_BYTES: usize = 64 << 10;

type ServerEnd = TlsConnection<DuplexStream>;

struct RecordClient {
    tls: ClientConnection,
    socket: DuplexStream,
}

impl RecordClient {
    /// Returns the pending records, followed by those of `plaintext`.
    fn encrypt(&mut self, plaintext: &[u8]) -> Vec<u8> {
        self.tls.writer().write_all(plaintext).unwrap();
        let mut records = Vec::new();
        while self.tls.write_tls(&mut records).unwrap() > 0 {}
        records
    }

    fn send_bytes(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).now_or_never().unwrap().unwrap();
    }

    fn send(&mut self, plaintext: &[u8]) {
        let records = self.encrypt(plaintext);
        self.send_bytes(&records);
    }

    /// Returns the plaintext that has arrived.
    fn receive(&mut self) -> Result<Vec<u8>, Error> {
        let (mut bytes, mut plaintext) = ([0; 1_000], Vec::new());
        while let Some(Ok(length @ 1..)) = self.socket.read(&mut bytes).now_or_never() {
            self.tls.read_tls(&mut &bytes[..length]).unwrap();
            self.tls.process_new_packets()?;
            let _would_block = self.tls.reader().read_to_end(&mut plaintext);
        }
        Ok(plaintext)
    }
}

/// Performs a handshake whose bytes arrive one by one.
fn connect(version: &'static SupportedProtocolVersion) -> (RecordClient, ServerEnd) {
    let (authority, certificate) = (Authority::new("first"), Arc::<ServerCertificate>::default());
    authority.for_server().show(&certificate);
    let listener = ListenerTls::new(certificate, Some(Trust::in_certificates_of(&authority))).unwrap();
    let config = authority.client(version, Some(&authority.for_client(7)));
    let (socket, accepted) = duplex(SOCKET_BYTES);
    let tls = ClientConnection::new(Arc::new(config), NAME.try_into().unwrap()).unwrap();
    let mut client = RecordClient { tls, socket };
    let mut handshake = pin!(perform_handshake(&listener, peer().address, accepted, Some(22)));
    while client.tls.wants_write() {
        for byte in client.encrypt(b"") {
            client.send_bytes(&[byte]);
            let result = handshake.as_mut().now_or_never();
            client.receive().unwrap();
            if let Some(result) = result {
                return (client, result.map_err(|failed| failed.outcome).unwrap().0);
            }
        }
    }
    panic!("both sides wait")
}

/// Returns the plaintext that has arrived, and how the input has ended.
fn read(server: &mut ServerEnd) -> (Vec<u8>, Option<Result<(), ErrorKind>>) {
    let mut plaintext = Vec::new();
    let end = server.read_to_end(&mut plaintext).now_or_never();
    (plaintext, end.map(|end| end.map(drop).map_err(|error| error.kind())))
}

#[test]
fn largest_records_fit_the_incomplete_data_limit() {
    for version in versions() {
        let (mut client, mut server) = connect(version);
        let plaintext: Vec<u8> = (0..251).cycle().take(3 << 14).collect();
        client.send(&plaintext);
        assert_eq!(read(&mut server), (plaintext, None));
    }
}

#[test]
fn records_that_arrive_together_do_not_count_as_one() {
    let (mut client, mut server) = connect(&TLS13);
    client.send(&[1; 10_000]);
    client.send(&[2; 16 << 10]);
    let (mut buffer, mut received) = (vec![0; 16 << 10], 0);
    while let Some(length) = server.read(&mut buffer).now_or_never() {
        received += length.unwrap();
    }
    assert_eq!(received, 10_000 + (16 << 10));
}

#[test]
fn client_pays_for_an_unfinished_record_behind_a_complete_one() {
    let (mut client, mut server) = connect(&TLS13);
    let account = MemoryBudget::unlimited().account(ShareKey::default());
    server.buffers().charge_to(&account);
    client.send(b"ping");
    let record = client.encrypt(&[1; 16 << 10]);
    client.send_bytes(&record[..16_000]);
    assert_eq!(read(&mut server), (b"ping".to_vec(), None));
    assert!(account.used() >= 16_000, "{}", account.used());
}

#[test]
fn server_keeps_at_most_one_record_for_a_client_that_does_not_read() {
    let (mut client, mut server) = connect(&TLS13);
    let plaintext: Vec<u8> = (0..251).cycle().take(1 << 20).collect();
    let mut rest = &plaintext[..];
    assert!(server.write_all_buf(&mut rest).now_or_never().is_none());
    let accepted = plaintext.len() - rest.len();
    assert!(accepted <= SOCKET_BYTES + (18 << 10), "{accepted}");
    assert!(server.flush().now_or_never().is_none());
    let start = client.receive().unwrap();
    server.flush().now_or_never().unwrap().unwrap();
    assert_eq!([start, client.receive().unwrap()].concat(), plaintext[..accepted]);
}

#[test]
fn client_pays_for_what_rustls_keeps_on_the_heap() {
    type Records = fn(&mut RecordClient) -> Vec<u8>;
    let cases: [(&str, Records, usize); 4] = [
        ("unread plaintext", |client| client.encrypt(&[1; 16 << 10]), 10),
        ("half a record", |client| client.encrypt(&[1; 16 << 10])[..12_000].to_vec(), 0),
        ("a byte after a large record", |client| [client.encrypt(&[1; 16 << 10]), vec![23]].concat(), 16 << 10),
        ("many tiny records", |client| (0..800).flat_map(|_| client.encrypt(b"x")).collect(), 1),
    ];
    for (case, records, plaintext_bytes) in cases {
        let (mut client, mut server) = connect(&TLS13);
        let account = MemoryBudget::unlimited().account(ShareKey::default());
        server.buffers().charge_to(&account);
        let records = records(&mut client);
        client.send_bytes(&records);
        let mut plaintext = vec![0; plaintext_bytes];
        let ((), kept) = input_cost::kept_memory(|| {
            server.read_exact(&mut plaintext).now_or_never().unwrap().unwrap();
            let _ = server.read_u8().now_or_never();
        });
        // A `Vec` that has grown can have twice the capacity that it uses, and unused pages occupy no memory. The last
        // term is the smallest read buffer of rustls, which is part of what each connection pays.
        assert!(kept <= 2 * account.used() + (5 << 10), "{case}: keeps {kept} bytes, pays for {}", account.used());
    }
}

#[test]
fn client_pays_nothing_after_rustls_has_returned_a_large_record() {
    let (mut client, mut server) = connect(&TLS13);
    let account = MemoryBudget::unlimited().account(ShareKey::default());
    server.buffers().charge_to(&account);
    client.send(&[1; 16 << 10]);
    assert_eq!(read(&mut server).0.len(), 16 << 10);
    assert_eq!(account.used(), 0);
}

#[test]
fn client_pays_for_a_record_that_it_does_not_read() {
    let (mut client, mut server) = connect(&TLS13);
    let account = MemoryBudget::unlimited().account(ShareKey::default());
    server.buffers().charge_to(&account);
    assert!(server.write_all(&vec![1; 1 << 20]).now_or_never().is_none());
    assert!(account.used() >= 16 << 10, "{}", account.used());
    client.receive().unwrap();
    server.flush().now_or_never().unwrap().unwrap();
    assert_eq!(account.used(), 0);
}

#[test]
fn other_tasks_get_a_turn_after_each_key_update() {
    let (mut client, mut server) = connect(&TLS13);
    for _ in 0..20 {
        client.tls.refresh_traffic_keys().unwrap();
    }
    client.send(b"x");
    for _ in 0..20 {
        assert_eq!(read(&mut server), (Vec::new(), None));
    }
    assert_eq!(read(&mut server), (b"x".to_vec(), None));
}

#[test]
fn records_with_plaintext_do_not_count_towards_the_limit_of_records() {
    let (mut client, mut server) = connect(&TLS13);
    for _ in 0..200 {
        client.send(b"x");
        assert_eq!(read(&mut server), (b"x".to_vec(), None));
    }
}

//! Tests of a TLS connection with a client that controls every byte.

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    pin::pin,
    sync::Arc,
};

use futures::FutureExt as _;
use rustls::{AlertDescription, ClientConnection, Error, SupportedProtocolVersion, version::TLS13};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

use super::{
    authorities::{Authority, NAME, Trust, versions},
    peer,
};
use crate::{
    ListenerTls, ServerCertificate,
    stream::read_some,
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

/// Performs a handshake whose bytes arrive one by one, in records of at most `record_bytes`.
fn connect(version: &'static SupportedProtocolVersion, record_bytes: Option<usize>) -> (RecordClient, ServerEnd) {
    let (authority, certificate) = (Authority::new("first"), Arc::<ServerCertificate>::default());
    authority.for_server().show(&certificate);
    let listener = ListenerTls::new(certificate, Some(Trust::in_certificates_of(&authority))).unwrap();
    let mut config = authority.client(version, Some(&authority.for_client(7)));
    config.max_fragment_size = record_bytes;
    let (socket, mut accepted) = duplex(SOCKET_BYTES);
    let tls = ClientConnection::new(Arc::new(config), NAME.try_into().unwrap()).unwrap();
    let mut client = RecordClient { tls, socket };
    let mut handshake = pin!(async {
        let first = read_some(&mut accepted).await;
        perform_handshake(&listener, peer().address, accepted, first).await
    });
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

fn write(server: &mut ServerEnd, plaintext: &[u8]) -> io::Result<()> {
    server.write_all(plaintext).now_or_never().unwrap()?;
    server.flush().now_or_never().unwrap()
}

#[test]
fn handshake_messages_may_span_records() {
    for version in versions() {
        let (_, server) = connect(version, Some(32));
        assert_eq!(server.certificates().unwrap().len(), 1);
    }
}

#[test]
fn records_may_be_split_at_every_position_while_the_server_writes() {
    for version in versions() {
        let (mut client, mut server) = connect(version, None);
        for position in 0.. {
            let first = client.encrypt(b"first ");
            // The client asks the server to update its keys, too. TLS 1.2 has no key updates.
            assert_eq!(client.tls.refresh_traffic_keys().is_ok(), version == &TLS13);
            let records = [first, client.encrypt(b"second")].concat();
            let Some((start, rest)) = records.split_at_checked(position) else { break };
            let mut received = Vec::new();
            for part in [start, rest] {
                client.send_bytes(part);
                received.extend(read(&mut server).0);
                write(&mut server, b"push").unwrap();
                assert_eq!(client.receive().unwrap(), b"push", "{version:?} at {position}");
            }
            assert_eq!(received, b"first second", "{version:?} at {position}");
        }
    }
}

#[test]
fn largest_records_fit_the_incomplete_data_limit() {
    for version in versions() {
        let (mut client, mut server) = connect(version, None);
        let plaintext: Vec<u8> = (0..251).cycle().take(3 << 14).collect();
        client.send(&plaintext);
        assert_eq!(read(&mut server), (plaintext, None));
    }
}

#[test]
fn altered_record_gets_an_alert_and_ends_both_directions() {
    for version in versions() {
        let (mut client, mut server) = connect(version, None);
        let mut records = [client.encrypt(b"valid"), client.encrypt(b"altered")].concat();
        *records.last_mut().unwrap() ^= 1;
        client.send_bytes(&records);
        assert_eq!(read(&mut server), (b"valid".into(), Some(Err(ErrorKind::InvalidData))));
        client.send(b"later");
        assert_eq!(client.receive(), Err(Error::AlertReceived(AlertDescription::BadRecordMac)));
        assert_eq!(read(&mut server), (Vec::new(), Some(Err(ErrorKind::InvalidData))));
        assert!(write(&mut server, b"reply").is_err());
    }
}

#[test]
fn server_replies_after_close_notify_and_then_sends_close_notify() {
    for version in versions() {
        let (mut client, mut server) = connect(version, None);
        client.send(b"last");
        client.tls.send_close_notify();
        client.send(b"ignored");
        assert_eq!(read(&mut server), (b"last".into(), Some(Ok(()))));
        write(&mut server, b"reply").unwrap();
        for _ in 0..2 {
            server.shutdown().now_or_never().unwrap().unwrap();
        }
        assert_eq!(client.receive().unwrap(), b"reply");
        assert!(client.tls.process_new_packets().unwrap().peer_has_closed());
    }
}

#[test]
fn end_without_close_notify_is_an_error() {
    let (client, mut server) = connect(&TLS13, None);
    drop(client);
    assert_eq!(read(&mut server).1, Some(Err(ErrorKind::UnexpectedEof)));
}

#[test]
fn server_keeps_at_most_one_record_for_a_client_that_does_not_read() {
    let (mut client, mut server) = connect(&TLS13, None);
    let plaintext: Vec<u8> = (0..251).cycle().take(1 << 20).collect();
    let mut rest = &plaintext[..];
    assert!(server.write_all_buf(&mut rest).now_or_never().is_none());
    let accepted = plaintext.len() - rest.len();
    assert!(accepted <= SOCKET_BYTES + (16 << 10), "{accepted}");
    assert!(server.flush().now_or_never().is_none());
    let start = client.receive().unwrap();
    server.flush().now_or_never().unwrap().unwrap();
    assert_eq!([start, client.receive().unwrap()].concat(), plaintext[..accepted]);
}

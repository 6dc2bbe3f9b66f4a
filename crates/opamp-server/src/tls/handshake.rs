//! Performs one TLS handshake, and answers clients that do not use TLS.

use std::{io, net::SocketAddr};

use rustls::{Error, HandshakeKind, ServerConnection};
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::TlsAcceptor;

use super::{
    acceptor::ListenerTls,
    stream::{LimitedStream, TlsConnection},
};
use crate::{
    metrics::TlsOutcome,
    stream::{Stream, read_some},
};

/// The first byte of a TLS record with a `ClientHello` (RFC 8446 §5.1).
const HANDSHAKE_RECORD: u8 = 22;

/// Encrypted bytes that may wait until the peer reads them: one record. A peer that needs more reads too slowly, and
/// 15,000 such peers must not fill the memory.
const UNSENT_BYTES: usize = 16 << 10;

/// The response to a client that sends plain HTTP.
const TLS_REQUIRED: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain; charset=utf-8\r\nconnection: close\r\n\
    content-length: 37\r\n\r\nthis port requires TLS: use https://\n";

/// A failed handshake.
pub struct FailedTlsHandshake<S> {
    /// The cause.
    pub outcome: TlsOutcome,
    /// The stream, if the peer may still receive an alert or a response.
    pub stream: Option<S>,
}

/// Performs the handshake with the client at `remote`.
pub async fn perform_handshake<S: Stream>(
    tls: &ListenerTls,
    remote: SocketAddr,
    mut stream: S,
) -> Result<(TlsConnection<S>, TlsOutcome), FailedTlsHandshake<S>> {
    let first = read_some(&mut stream).await;
    match first.first() {
        Some(&HANDSHAKE_RECORD) => {}
        // Every HTTP method starts with a capital letter.
        Some(b'A'..=b'Z') => {
            let is_written = stream.write_all(TLS_REQUIRED).await.is_ok();
            return Err(FailedTlsHandshake { outcome: TlsOutcome::PlainHttp, stream: is_written.then_some(stream) });
        }
        Some(_) => return Err(FailedTlsHandshake { outcome: TlsOutcome::Malformed, stream: None }),
        None => return Err(FailedTlsHandshake { outcome: TlsOutcome::Lost, stream: None }),
    }
    let config = tls.config(remote);
    let limit = |connection: &mut ServerConnection| connection.set_buffer_limit(Some(UNSENT_BYTES));
    let handshake = TlsAcceptor::from(config).accept_with(LimitedStream::new(first, stream), limit).into_fallible();
    match handshake.await {
        Ok(stream) => {
            let outcome = match stream.get_ref().1.handshake_kind() {
                Some(HandshakeKind::Resumed) => TlsOutcome::Resumed,
                Some(HandshakeKind::Full | HandshakeKind::FullWithHelloRetryRequest) | None => TlsOutcome::Full,
            };
            Ok((TlsConnection::new(stream), outcome))
        }
        Err((error, stream)) => Err(FailedTlsHandshake { outcome: outcome(&error), stream: Some(stream.stream) }),
    }
}

fn outcome(error: &io::Error) -> TlsOutcome {
    match error.get_ref().and_then(|error| error.downcast_ref::<Error>()) {
        // The peer sent too much incomplete data.
        None if error.kind() == io::ErrorKind::InvalidData => TlsOutcome::Malformed,
        None => TlsOutcome::Lost,
        Some(Error::InvalidCertificate(_)) => TlsOutcome::CertificateRefused,
        Some(Error::AlertReceived(_)) => TlsOutcome::RefusedByPeer,
        Some(Error::PeerIncompatible(_)) => TlsOutcome::Incompatible,
        Some(_) => TlsOutcome::Malformed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_text_tls_required_reply_has_the_correct_content_length() {
        let text = std::str::from_utf8(TLS_REQUIRED).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.ends_with(&format!("content-length: {}", body.len())), "{head} {}", body.len());
    }
}

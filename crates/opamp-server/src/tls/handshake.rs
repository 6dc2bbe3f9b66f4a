//! Performs one TLS handshake, and answers clients that do not use TLS.

use std::{io, net::SocketAddr};

use rustls::{Error, HandshakeKind};
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::TlsAcceptor;

use super::{
    acceptor::ListenerTls,
    stream::{Ciphertext, TlsConnection},
};
use crate::{metrics::TlsOutcome, stream::Stream};

/// The first byte of a TLS record with a `ClientHello` (RFC 8446 §5.1).
const HANDSHAKE_RECORD: u8 = 22;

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

/// Performs the handshake with the client at `remote`. `first_byte` is still in the stream.
pub async fn perform_handshake<S: Stream>(
    tls: &ListenerTls,
    remote: SocketAddr,
    mut stream: S,
    first_byte: Option<u8>,
) -> Result<(TlsConnection<S>, TlsOutcome), FailedTlsHandshake<S>> {
    match first_byte {
        Some(HANDSHAKE_RECORD) => {}
        // Every HTTP method starts with a capital letter.
        Some(b'A'..=b'Z') => {
            let is_written = stream.write_all(TLS_REQUIRED).await.is_ok();
            return Err(FailedTlsHandshake { outcome: TlsOutcome::PlainHttp, stream: is_written.then_some(stream) });
        }
        Some(_) => return Err(FailedTlsHandshake { outcome: TlsOutcome::Malformed, stream: Some(stream) }),
        None => return Err(FailedTlsHandshake { outcome: TlsOutcome::Lost, stream: None }),
    }
    let acceptor = TlsAcceptor::from(tls.config(remote));
    match acceptor.accept(Ciphertext::new(stream)).into_fallible().await {
        Ok(stream) => {
            let is_resumed = stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed);
            Ok((TlsConnection::new(stream), if is_resumed { TlsOutcome::Resumed } else { TlsOutcome::Full }))
        }
        Err((error, ciphertext)) => {
            Err(FailedTlsHandshake { outcome: outcome(&error), stream: Some(ciphertext.stream) })
        }
    }
}

fn outcome(error: &io::Error) -> TlsOutcome {
    if error.kind() != io::ErrorKind::InvalidData {
        return TlsOutcome::Lost;
    }
    match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(Error::InvalidCertificate(_)) => TlsOutcome::CertificateRefused,
        Some(Error::AlertReceived(_)) => TlsOutcome::RefusedByPeer,
        Some(Error::PeerIncompatible(_)) => TlsOutcome::Incompatible,
        Some(_) | None => TlsOutcome::Malformed,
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

//! A connection protected by TLS.

use std::{
    io::{self, IoSlice, Result},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;

use crate::stream::{Stream, poll_read_after};

/// Bytes that a peer may send without completing a record or a handshake message. TLS buffers incomplete data, up to 64
/// KiB, and 15,000 peers that never complete it must not fill the memory. The largest record has 18,437 bytes (RFC 5246
/// §6.2.3). A `ClientHello`, or a client's certificate with its chain, has a few thousand bytes.
const INCOMPLETE_DATA_BYTES: usize = 20 << 10;

/// A TLS connection after its handshake. Boxed, because its state has two kilobytes and a future reserves space for
/// every move of it.
pub struct TlsConnection<S>(Box<TlsStream<LimitedStream<S>>>);

impl<S: Stream> TlsConnection<S> {
    pub(super) fn new(stream: TlsStream<LimitedStream<S>>) -> Self {
        let mut stream = Box::new(stream);
        stream.get_mut().0.reset_limit();
        Self(stream)
    }

    /// Returns the certificates that the client sent in this handshake, or in the full handshake of a resumed session.
    pub fn certificates(&self) -> Option<Arc<[CertificateDer<'static>]>> {
        let chain = self.0.get_ref().1.peer_certificates()?;
        Some(chain.iter().map(|certificate| certificate.clone().into_owned()).collect())
    }
}

impl<S: Stream> AsyncRead for TlsConnection<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        // Takes one record. `poll_read` would also ask the socket for more, which a heartbeat does not have.
        let record = ready!(Pin::new(&mut *self.0).poll_fill_buf(context))?;
        let length = record.len().min(buffer.remaining());
        buffer.put_slice(&record[..length]);
        Pin::new(&mut *self.0).consume(length);
        self.0.get_mut().0.reset_limit();
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncWrite for TlsConnection<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(self: Pin<&mut Self>, context: &mut Context<'_>, parts: &[IoSlice]) -> Poll<Result<usize>> {
        Pin::new(&mut self.get_mut().0).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

/// A stream that limits how much incomplete data TLS can read.
pub struct LimitedStream<S> {
    /// Bytes that were read before the handshake began.
    first: Bytes,
    pub(super) stream: S,
    remaining: usize,
}

impl<S> LimitedStream<S> {
    pub fn new(first: Bytes, stream: S) -> Self {
        Self { first, stream, remaining: INCOMPLETE_DATA_BYTES }
    }

    /// Resets the limit, because TLS has processed the data.
    fn reset_limit(&mut self) {
        self.remaining = INCOMPLETE_DATA_BYTES;
    }
}

impl<S: Stream> AsyncRead for LimitedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        if self.remaining == 0 {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, "too much incomplete TLS data")));
        }
        let before = buffer.filled().len();
        let Self { first, stream, .. } = &mut *self;
        ready!(poll_read_after(first, stream, context, buffer))?;
        self.remaining = self.remaining.saturating_sub(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncWrite for LimitedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(self: Pin<&mut Self>, context: &mut Context<'_>, parts: &[IoSlice]) -> Poll<Result<usize>> {
        match parts {
            // rustls always calls this method, but `writev` costs the kernel more than `send`.
            [record] => self.poll_write(context, record),
            _ => Pin::new(&mut self.get_mut().stream).poll_write_vectored(context, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn limited_stream_fails_after_the_incomplete_data_limit() {
        let (mut ours, theirs) = tokio::io::duplex(64 << 10);
        ours.write_all(&vec![7; 60 << 10]).await.unwrap();
        let mut limited = LimitedStream::new(Bytes::new(), theirs);
        let mut read = vec![0; INCOMPLETE_DATA_BYTES];
        limited.read_exact(&mut read).await.unwrap();
        assert_eq!(limited.read(&mut read).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        limited.reset_limit();
        limited.read_exact(&mut read).await.unwrap();
        assert!(limited.read(&mut read).await.is_err());
    }

    #[test]
    fn largest_tls_record_fits_the_incomplete_data_limit() {
        // RFC 5246 §6.2.3: 2^14 + 2,048 bytes after a header of five bytes. Records of TLS 1.3 are smaller (RFC 8446
        // §5.2).
        const { assert!(INCOMPLETE_DATA_BYTES > 16_384 + 2_048 + 5) }
    }
}

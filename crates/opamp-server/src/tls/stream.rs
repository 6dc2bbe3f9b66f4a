//! A connection protected by TLS, and the limits on what rustls keeps for it.

use std::{
    io::{Error, ErrorKind, IoSlice, Result},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use opamp::memory::{MemoryAccount, Reservation};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;

use crate::stream::Stream;

/// The size of the largest record (RFC 5246 §6.2.3), rounded up. rustls keeps at most one for a peer that does not read.
pub const RECORD_BYTES: usize = 18 << 10;

/// Bytes that a peer may send without completing the handshake or a record with plaintext. rustls alone would keep
/// 64 KiB for each of 15,000 peers. A `ClientHello`, or a client's certificate with its chain, has a few thousand bytes.
const INCOMPLETE_DATA_BYTES: usize = 20 << 10;

/// A record up to this size is part of what each connection pays. So a client without memory can still send heartbeats.
const FREE_RECORD_BYTES: usize = 2 << 10;

/// The stream below rustls. It fails if rustls reads too much without a result.
pub struct Ciphertext<S> {
    pub stream: S,
    /// The bytes that rustls has read since its last result.
    incomplete_bytes: usize,
    /// The highest value of `incomplete_bytes` since rustls has last freed its buffers.
    peak_bytes: usize,
    position: RecordPosition,
}

/// The position in the records of the peer. rustls frees its buffers only between two records, and does not tell when.
#[derive(Default)]
struct RecordPosition {
    /// The start of a header whose rest has not arrived.
    header: Vec<u8>,
    missing_payload: usize,
}

/// The stream above rustls. Its client pays for the buffers of rustls, because the peer decides how long they stay.
pub struct TlsConnection<S> {
    /// Boxed, because it has more than a kilobyte, and a future reserves space for every move of it.
    stream: Box<TlsStream<Ciphertext<S>>>,
    buffers: Arc<TlsBuffers>,
}

/// Pays for the bytes that rustls holds while it waits for the peer, once the client is authenticated.
#[derive(Default)]
pub struct TlsBuffers(Mutex<Option<PaidBuffers>>);

struct PaidBuffers {
    incoming: Reservation,
    outgoing: Reservation,
}

impl TlsBuffers {
    /// Makes this client pay from now on. The connection fails if the client cannot pay.
    pub fn charge_to(&self, account: &MemoryAccount) {
        *self.0.lock() = Some(PaidBuffers { incoming: account.empty(), outgoing: account.empty() });
    }

    fn resize(&self, direction: fn(&mut PaidBuffers) -> &mut Reservation, bytes: usize) -> Result<()> {
        match self.0.lock().as_mut().map(direction) {
            // Most calls change nothing, and must not lock the budget.
            Some(reservation) if reservation.bytes() != bytes => {
                reservation.resize_in_transit(bytes).map_err(Error::other)
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl<S> Ciphertext<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, incomplete_bytes: 0, peak_bytes: 0, position: RecordPosition::default() }
    }
}

impl RecordPosition {
    fn advance(&mut self, mut bytes: &[u8]) {
        loop {
            let payload = self.missing_payload.min(bytes.len());
            self.missing_payload -= payload;
            let Some((byte, rest)) = bytes[payload..].split_first() else { return };
            bytes = rest;
            self.header.push(*byte);
            // The type, the version and the length (RFC 8446 §5.1).
            if let [_, _, _, high, low] = self.header[..] {
                self.missing_payload = u16::from_be_bytes([high, low]).into();
                self.header.clear();
            }
        }
    }

    fn is_between_records(&self) -> bool {
        self.header.is_empty() && self.missing_payload == 0
    }
}

impl<S: Stream> TlsConnection<S> {
    /// Takes a stream whose handshake is complete.
    pub fn new(mut stream: TlsStream<Ciphertext<S>>) -> Self {
        stream.get_mut().0.incomplete_bytes = 0;
        Self { stream: Box::new(stream), buffers: Arc::default() }
    }

    /// Returns the certificates that the client sent in this handshake, or in the full handshake of a resumed session.
    pub fn certificates(&self) -> Option<Arc<[CertificateDer<'static>]>> {
        self.stream.get_ref().1.peer_certificates().map(Arc::from)
    }

    pub fn buffers(&self) -> Arc<TlsBuffers> {
        Arc::clone(&self.buffers)
    }

    /// Pays for what rustls has received. It keeps a record in one buffer, and its plaintext in another.
    fn pay_for_incoming(&self) -> Result<()> {
        let (ciphertext, _) = self.stream.get_ref();
        self.buffers.resize(|paid| &mut paid.incoming, 2 * ciphertext.peak_bytes.saturating_sub(FREE_RECORD_BYTES))
    }

    /// Calls `write`, and pays for a record that the socket does not accept.
    fn write<T>(
        &mut self,
        write: impl FnOnce(Pin<&mut TlsStream<Ciphertext<S>>>) -> Poll<Result<T>>,
    ) -> Poll<Result<T>> {
        let written = write(Pin::new(&mut *self.stream));
        let has_unsent_record = self.stream.get_ref().1.wants_write();
        self.buffers.resize(|paid| &mut paid.outgoing, if has_unsent_record { RECORD_BYTES } else { 0 })?;
        written
    }
}

impl<S: Stream> AsyncRead for TlsConnection<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        let read = Pin::new(&mut *self.stream).poll_read(context, buffer);
        let (ciphertext, _) = self.stream.get_mut();
        if read.is_ready() {
            ciphertext.incomplete_bytes = 0;
        } else if ciphertext.position.is_between_records() {
            ciphertext.peak_bytes = ciphertext.incomplete_bytes;
        }
        self.pay_for_incoming()?;
        read
    }
}

impl<S: Stream> AsyncWrite for TlsConnection<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        self.write(|stream| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice],
    ) -> Poll<Result<usize>> {
        self.write(|stream| stream.poll_write_vectored(context, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        self.write(|stream| stream.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        self.write(|stream| stream.poll_shutdown(context))
    }
}

impl<S: Stream> AsyncRead for Ciphertext<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        if self.incomplete_bytes > INCOMPLETE_DATA_BYTES {
            return Poll::Ready(Err(Error::new(ErrorKind::InvalidData, "too much incomplete TLS data")));
        }
        let filled_before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let bytes = &buffer.filled()[filled_before..];
        self.position.advance(bytes);
        self.incomplete_bytes += bytes.len();
        self.peak_bytes = self.peak_bytes.max(self.incomplete_bytes);
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncWrite for Ciphertext<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

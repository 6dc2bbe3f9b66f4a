//! A connection protected by TLS, within the memory budget.
//!
//! The peer decides how much rustls holds, and for how long. So rustls gets one record at a time, and the client pays
//! for that record. The tests in `tests/tls_buffers.rs` compare the payment with the heap.

use std::{
    io::{Error, ErrorKind, IoSlice, Result},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use opamp::memory::{MemoryAccount, Reservation};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use smallvec::SmallVec;
use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;

use crate::stream::Stream;

/// The size of the largest record (RFC 5246 §6.2.3), rounded up. rustls keeps at most one for a peer that does not read.
const RECORD_BYTES: usize = 18 << 10;

/// Bytes that a peer may send without completing the handshake or a record with plaintext. rustls alone would keep
/// 64 KiB for each of 15,000 peers. A `ClientHello`, or a client's certificate with its chain, has a few thousand bytes.
const INCOMPLETE_DATA_BYTES: usize = 20 << 10;

/// The records that may carry these bytes. For each of them, rustls may go through all earlier ones again. A
/// client's handshake has about six.
const INCOMPLETE_DATA_RECORDS: usize = 64;

/// A record up to this size is part of what each connection pays. So a client without memory can still send heartbeats.
const FREE_RECORD_BYTES: usize = 2 << 10;

/// The header of a record has the type, the version and the length (RFC 8446 §5.1).
const HEADER_BYTES: usize = 5;

/// The stream above rustls.
pub struct TlsConnection<S> {
    /// Boxed, because it has more than a kilobyte, and a future reserves space for every move of it.
    stream: Box<TlsStream<Ciphertext<S>>>,
    buffers: Arc<TlsBuffers>,
    /// Whether the last size of `buffers` was 0. It is while the client sends only heartbeats, which then need no lock.
    was_free: bool,
}

/// Pays for the bytes that rustls holds, once the client is authenticated.
#[derive(Default)]
pub struct TlsBuffers(Mutex<Option<Reservation>>);

/// The stream below rustls. A read ends with its record, and fails if rustls has read too much without a result. After
/// the handshake, other tasks get a turn after each record without plaintext.
pub struct Ciphertext<S> {
    pub stream: S,
    /// The start of a header whose rest has not arrived.
    header: SmallVec<[u8; HEADER_BYTES]>,
    /// The missing bytes of the current record.
    missing_payload: usize,
    held: Held,
    /// The records that have begun since the last result.
    records: usize,
    /// Other tasks have had a turn since the last byte.
    has_yielded: bool,
}

/// The received bytes that rustls holds.
#[derive(Clone, Copy)]
enum Held {
    /// They have had no result yet.
    Incomplete(usize),
    /// They have become plaintext. rustls reads again only after it has freed them.
    Decrypted(usize),
}

impl<S: Stream> TlsConnection<S> {
    /// Takes a stream whose handshake is complete.
    pub fn new(mut stream: TlsStream<Ciphertext<S>>) -> Self {
        let (ciphertext, session) = stream.get_mut();
        ciphertext.record_result();
        session.set_buffer_limit(Some(RECORD_BYTES));
        Self { stream: Box::new(stream), buffers: Arc::default(), was_free: true }
    }

    /// Returns the certificates that the client sent in this handshake, or in the full handshake of a resumed session.
    pub fn certificates(&self) -> Option<Arc<[CertificateDer<'static>]>> {
        self.stream.get_ref().1.peer_certificates().map(Arc::from)
    }

    pub fn buffers(&self) -> Arc<TlsBuffers> {
        Arc::clone(&self.buffers)
    }

    /// Reads plaintext. The `poll_read` of tokio-rustls would continue with the next record, which [`Held`] cannot
    /// tell from this one.
    fn read_from_one_record(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        let plaintext = ready!(Pin::new(&mut *self.stream).poll_fill_buf(context))?;
        let length = plaintext.len().min(buffer.remaining());
        buffer.put_slice(&plaintext[..length]);
        Pin::new(&mut *self.stream).consume(length);
        Poll::Ready(Ok(()))
    }

    /// Fails with [`OverBudget`](opamp::memory::OverBudget) if the client cannot pay for what rustls holds.
    fn pay(&mut self) -> Result<()> {
        let (ciphertext, tls) = self.stream.get_ref();
        // rustls keeps a record in one buffer, and its plaintext in another.
        let incoming = 2 * ciphertext.held.bytes().saturating_sub(FREE_RECORD_BYTES);
        let outgoing = if tls.wants_write() { RECORD_BYTES } else { 0 };
        let bytes = incoming + outgoing;
        let is_free = bytes == 0;
        if is_free && self.was_free {
            return Ok(());
        }
        self.was_free = is_free;
        self.buffers.resize(bytes)
    }

    /// Calls `write`. Only a write that must wait fails for lack of memory, so a client can learn why it is refused.
    fn write<T>(
        &mut self,
        write: impl FnOnce(Pin<&mut TlsStream<Ciphertext<S>>>) -> Poll<Result<T>>,
    ) -> Poll<Result<T>> {
        let written = write(Pin::new(&mut *self.stream));
        let paid = self.pay();
        if written.is_pending() {
            paid?;
        }
        written
    }
}

impl TlsBuffers {
    /// Makes this client pay from now on. The connection fails if the client cannot pay.
    pub fn charge_to(&self, account: &MemoryAccount) {
        let mut paid = self.0.lock();
        let mut next = account.empty();
        next.record(paid.as_ref().map_or(0, Reservation::bytes));
        *paid = Some(next);
    }

    fn resize(&self, bytes: usize) -> Result<()> {
        match &mut *self.0.lock() {
            // Most calls change nothing, and must not lock the budget.
            Some(paid) if paid.bytes() != bytes => paid.resize_in_transit(bytes).map_err(Error::other),
            Some(_) | None => Ok(()),
        }
    }
}

impl Held {
    fn bytes(self) -> usize {
        match self {
            Self::Incomplete(bytes) | Self::Decrypted(bytes) => bytes,
        }
    }
}

impl<S: Stream> Ciphertext<S> {
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            header: SmallVec::new(),
            missing_payload: 0,
            held: Held::Incomplete(0),
            records: 0,
            has_yielded: false,
        }
    }

    /// Records that rustls has completed the handshake, or has returned plaintext.
    fn record_result(&mut self) {
        self.held = Held::Decrypted(self.held.bytes());
        self.records = 0;
    }

    fn read_header_or_payload(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        let wanted = self.missing_bytes().min(buffer.remaining());
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(wanted));
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut part))?;
        self.follow(part.filled());
        let length = part.filled().len();
        buffer.advance(length);
        Poll::Ready(Ok(()))
    }

    fn is_after_record_without_result(&self) -> bool {
        let is_between_records = self.header.is_empty() && self.missing_payload == 0;
        is_between_records && matches!(self.held, Held::Incomplete(1..))
    }

    /// Returns how many bytes the current header or payload lacks.
    fn missing_bytes(&self) -> usize {
        if self.missing_payload > 0 { self.missing_payload } else { HEADER_BYTES - self.header.len() }
    }

    /// Follows at most [`Self::missing_bytes`].
    fn follow(&mut self, bytes: &[u8]) {
        self.held = Held::Incomplete(self.held.bytes() + bytes.len());
        self.has_yielded = false;
        if self.missing_payload > 0 {
            self.missing_payload -= bytes.len();
            return;
        }
        self.header.extend_from_slice(bytes);
        if let [_, _, _, high, low] = self.header[..] {
            self.missing_payload = u16::from_be_bytes([high, low]).into();
            self.header.clear();
            self.records += 1;
        }
    }
}

impl<S: Stream> AsyncRead for TlsConnection<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        let filled_before = buffer.filled().len();
        let read = self.read_from_one_record(context, buffer);
        if buffer.filled().len() > filled_before {
            self.stream.get_mut().0.record_result();
        }
        if let Err(error) = self.pay() {
            buffer.set_filled(filled_before);
            return Poll::Ready(Err(error));
        }
        read
    }
}

impl<S: Stream> AsyncRead for Ciphertext<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        if let Held::Decrypted(_) = self.held {
            self.held = Held::Incomplete(0);
        }
        if self.held.bytes() > INCOMPLETE_DATA_BYTES || self.records > INCOMPLETE_DATA_RECORDS {
            return Poll::Ready(Err(Error::new(ErrorKind::InvalidData, "too much incomplete TLS data")));
        }
        // A record without plaintext, like a `KeyUpdate`, can be expensive, and no rate of messages counts it.
        if self.is_after_record_without_result() && !self.has_yielded {
            self.has_yielded = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let is_at_header = self.missing_payload == 0;
        ready!(self.read_header_or_payload(context, buffer))?;
        // The payload has usually arrived with its header. If it is pending, rustls gets only the header.
        if is_at_header && self.missing_payload > 0 {
            let _maybe_pending: Poll<()> = self.read_header_or_payload(context, buffer)?;
        }
        Poll::Ready(Ok(()))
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

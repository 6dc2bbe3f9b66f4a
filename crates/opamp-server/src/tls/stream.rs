//! A connection protected by TLS.

use std::{
    future::poll_fn,
    io::{Error, ErrorKind, IoSlice, Result},
    mem::MaybeUninit,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use opamp::memory::{MemoryAccount, Reservation};
use rustls::{HandshakeKind, server::UnbufferedServerConnection};
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};

use super::records::RecordLayer;
use crate::stream::Stream;

/// Maximum number of bytes per read, which are stored on the stack.
const READ_BYTES: usize = 8 << 10;

/// Maximum plaintext per write: one record (RFC 8446 §5.1). The next write waits until the socket has accepted it, so
/// 15,000 peers that do not read cannot fill the memory.
const WRITE_BYTES: usize = 16 << 10;

/// Moves bytes between a stream and its [`RecordLayer`].
pub struct TlsConnection<S> {
    pub(super) stream: S,
    /// Boxed, because it has more than a kilobyte and a future reserves space for every move of it.
    records: Box<RecordLayer>,
    /// Pays for the buffers of `records`. `None` until the client is authenticated.
    reservation: Option<Box<Reservation>>,
}

impl<S: Stream> TlsConnection<S> {
    pub(super) fn new(stream: S, connection: UnbufferedServerConnection) -> Self {
        Self { stream, records: Box::new(RecordLayer::new(connection)), reservation: None }
    }

    /// Pays for the buffers before the task waits: the peer decides how long they stay.
    fn pay_while_pending<T>(&mut self, poll: Poll<Result<T>>) -> Poll<Result<T>> {
        if let (Poll::Pending, Some(reservation)) = (&poll, &mut self.reservation) {
            reservation.resize_in_transit(self.records.buffered_bytes()).map_err(Error::other)?;
        }
        poll
    }

    /// Performs the handshake, whose `first` bytes were already read.
    pub(super) async fn handshake(&mut self, mut first: Vec<u8>) -> Result<Option<HandshakeKind>> {
        self.records.receive(&mut first, &mut ReadBuf::new(&mut []));
        drop(first);
        loop {
            let flushed = self.flush().await;
            self.records.has_peer_closed().and(flushed)?;
            if !self.records.state().is_handshaking() {
                return Ok(self.records.state().handshake_kind());
            }
            poll_fn(|context| self.poll_receive(context, &mut ReadBuf::new(&mut []))).await?;
        }
    }

    /// Returns the certificates that the client sent in this handshake, or in the full handshake of a resumed session.
    pub fn certificates(&self) -> Option<Arc<[CertificateDer<'static>]>> {
        self.records.state().peer_certificates().map(Arc::from)
    }

    /// Reads from the stream once.
    fn poll_receive(&mut self, context: &mut Context<'_>, plaintext: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        let mut storage = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut storage);
        let read = Pin::new(&mut self.stream).poll_read(context, &mut buffer);
        ready!(self.pay_while_pending(read))?;
        if buffer.filled().is_empty() {
            // Without `close_notify`, an attacker may have truncated the data (RFC 8446 §6.1).
            return Poll::Ready(Err(ErrorKind::UnexpectedEof.into()));
        }
        self.records.receive(buffer.filled_mut(), plaintext);
        Poll::Ready(Ok(()))
    }

    /// Writes all unsent records to the stream.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        while !self.records.unsent().is_empty() {
            let written = Pin::new(&mut self.stream).poll_write(context, self.records.unsent());
            match ready!(self.pay_while_pending(written))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                length => self.records.mark_sent(length),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> Stream for TlsConnection<S> {
    fn charge_to(&mut self, account: &MemoryAccount) {
        self.reservation = Some(Box::new(account.empty()));
    }
}

impl<S: Stream> AsyncRead for TlsConnection<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        let space = buffer.remaining();
        self.records.read(buffer);
        while space > 0 && buffer.remaining() == space && !self.records.has_peer_closed()? {
            ready!(self.poll_receive(context, buffer))?;
            // Sends an alert if the socket has space. The next write reports a broken socket.
            let _ = self.poll_send(context);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> AsyncWrite for TlsConnection<S> {
    /// Encrypts one record. The next write or flush sends it.
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        ready!(self.poll_send(context))?;
        let length = bytes.len().min(WRITE_BYTES);
        Poll::Ready(self.records.write(&bytes[..length]).map(|()| length))
    }

    fn poll_write_vectored(self: Pin<&mut Self>, context: &mut Context<'_>, parts: &[IoSlice]) -> Poll<Result<usize>> {
        let mut joined = Vec::new();
        for part in parts {
            joined.extend_from_slice(&part[..part.len().min(WRITE_BYTES - joined.len())]);
        }
        self.poll_write(context, &joined)
    }

    /// Without vectored writes, hyper would copy a whole response, and the head of a frame would need a record.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        ready!(self.poll_send(context))?;
        self.records.close();
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

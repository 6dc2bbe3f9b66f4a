//! tungstenite's stream, within the memory budget.
//!
//! tungstenite keeps its buffers at the size of the largest message. So the client pays for that size, and the socket
//! replaces the stream as soon as it holds no bytes.

use std::{
    future::poll_fn,
    io, mem,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use opamp::{
    frame::HEADER,
    memory::{OverBudget, Reservation},
    session::Outbound,
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        error::ProtocolError,
        protocol::{
            Role, WebSocketConfig,
            frame::{
                FrameHeader,
                coding::{Data, OpCode},
            },
        },
    },
};

use super::frame_tracker::FrameTracker;
use crate::{
    message_buffer::{FREE_BYTES, StoreError},
    stream::{Stream, is_over_budget},
};

/// The size of tungstenite's read buffer. It fills the buffer with zeros before each read; the default has 128 KiB.
const READ_BYTES: usize = 1 << 10;

/// A message up to this size does not make the buffers of tungstenite grow.
const SHORT_MESSAGE_BYTES: usize = 256;

/// tungstenite does not return between the fragments of a message. After this many, the socket interrupts it, so that
/// a flood of empty fragments counts towards the message rate.
const FRAGMENTS_PER_CALL: u32 = 64;

/// How many messages share one write. A write costs as much as deciding about an agent, and tokio passes at most 64
/// pieces to it.
pub const MESSAGES_PER_WRITE: usize = 16;

/// An open WebSocket.
pub struct Socket<S>(Box<WebSocketStream<TrackedStream<S>>>);

/// What has arrived since the last call of [`Socket::receive`].
#[derive(Debug)]
pub struct Received {
    /// `None` if the bytes do not complete a message or a control frame.
    pub message: Option<Message>,
    pub bytes: usize,
    /// The number of frames that were not the last one of their message.
    pub fragments: u32,
}

/// Why a WebSocket cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The message exceeds the size limit, or the share of its client.
    #[error(transparent)]
    Store(StoreError),
    /// The client violates RFC 6455.
    #[error(transparent)]
    Protocol(Box<Error>),
    /// The connection has failed, or has ended without a Close frame.
    #[error("the connection has ended")]
    Lost,
}

/// The stream below tungstenite. It fails before tungstenite allocates memory that the client cannot pay for.
struct TrackedStream<S> {
    stream: S,
    /// The bytes that hyper has read after the request. They come first.
    early: Bytes,
    frames: FrameTracker,
    message_limit: usize,
    /// Pays for the buffers of tungstenite.
    memory: Reservation,
    /// The bytes since the last call of [`Socket::receive`].
    received_bytes: usize,
}

impl<S: Stream> Socket<S> {
    /// Takes a stream after its handshake. `early` are the bytes that the client has sent directly after its request.
    /// A message may have `message_limit` bytes in all its frames together.
    pub async fn new(stream: S, early: Bytes, message_limit: usize, memory: Reservation) -> Self {
        let frames = FrameTracker::default();
        Self::over(TrackedStream { stream, early, frames, message_limit, memory, received_bytes: 0 }).await
    }

    async fn over(stream: TrackedStream<S>) -> Self {
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BYTES)
            .write_buffer_size(0)
            .max_message_size(Some(stream.message_limit))
            .max_frame_size(Some(stream.message_limit));
        Self(Box::new(WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await))
    }

    /// Waits for the next bytes of the client. This method is cancel safe.
    pub async fn receive(&mut self) -> Result<Received, ReceiveError> {
        poll_fn(|context| {
            let message = match self.0.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(message))) => Some(message),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Err(error.into())),
                Poll::Ready(None) => return Poll::Ready(Err(ReceiveError::Lost)),
                Poll::Pending if self.0.get_ref().received_bytes > 0 => None,
                Poll::Pending => return Poll::Pending,
            };
            let stream = self.0.get_mut();
            if message.is_some() {
                stream.frames.message_returned();
            }
            let bytes = mem::take(&mut stream.received_bytes);
            let fragments = mem::take(&mut stream.frames.fragments);
            Poll::Ready(Ok(Received { message, bytes, fragments }))
        })
        .await
    }

    /// Returns whether the client has begun a message and not finished it.
    pub fn is_within_message(&self) -> bool {
        self.0.get_ref().frames.is_within_message()
    }

    /// Returns whether [`Self::receive`] has returned all bytes that have arrived.
    pub fn is_drained(&self) -> bool {
        self.0.get_ref().frames.is_drained()
    }

    /// Returns whether [`Self::shrink`] frees memory and loses nothing.
    pub fn can_shrink(&self) -> bool {
        self.is_drained() && self.0.get_ref().frames.largest_message > SHORT_MESSAGE_BYTES
    }

    /// Replaces tungstenite's stream. Call it only if [`Self::can_shrink`], and after a flush.
    pub async fn shrink(self) -> Self {
        let mut stream = self.0.into_inner();
        stream.frames = FrameTracker::default();
        stream.memory.record(0);
        Self::over(stream).await
    }

    /// Sends a control frame.
    pub async fn send_control(&mut self, frame: Message) -> Result<(), Error> {
        self.0.send(frame).await
    }

    /// Sends tungstenite's own answer to a ping or to a Close frame.
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.0.flush().await
    }

    /// Sends an OpAMP message with its header, as one frame (WS-01, WS-02). It must have at most
    /// [`SHORT_MESSAGE_BYTES`], because tungstenite copies it.
    pub async fn send_short(&mut self, message: Outbound) -> Result<(), Error> {
        let mut payload = Vec::with_capacity(1 + message.size());
        payload.push(HEADER);
        message.parts().for_each(|part| payload.extend_from_slice(part));
        self.0.send(Message::Binary(payload.into())).await
    }

    /// Sends messages with as few writes as possible. They bypass tungstenite's buffer. Otherwise an offer of a
    /// megabyte, which ten thousand agents share, would be copied for each of them, and stay until the slowest has
    /// read it. That buffer is empty, because each other method flushes it. An answer to a ping or a Close frame waits
    /// outside of it, so it follows these messages.
    pub async fn send_all(&mut self, messages: Vec<Outbound>) -> Result<(), Error> {
        for messages in messages.chunks(MESSAGES_PER_WRITE) {
            self.0.get_mut().stream.write_all_buf(&mut frames(messages)?).await?;
        }
        Ok(self.0.get_mut().stream.flush().await?)
    }

    /// Returns the byte stream, and frees everything else.
    pub fn into_stream(self) -> S {
        self.0.into_inner().stream
    }
}

/// Returns one frame for each message, without copying their bytes.
fn frames(messages: &[Outbound]) -> Result<Outbound, Error> {
    let mut frames = Outbound::from(Bytes::new());
    for message in messages {
        let mut start = Vec::new();
        let header = FrameHeader { opcode: OpCode::Data(Data::Binary), ..FrameHeader::default() };
        header.format(1 + message.size() as u64, &mut start)?;
        start.push(HEADER);
        frames.tail.extend([start.into(), message.head.clone()]);
        frames.tail.extend_from_slice(&message.tail);
    }
    Ok(frames)
}

impl<S> TrackedStream<S> {
    fn follow(&mut self, bytes: &[u8]) -> Result<(), ReceiveError> {
        self.received_bytes += bytes.len();
        self.frames.follow(bytes).map_err(|error| ReceiveError::Protocol(Box::new(error)))?;
        if self.frames.largest_message > self.message_limit {
            return Err(ReceiveError::Store(StoreError::TooLarge(self.message_limit)));
        }
        self.pay()
    }

    fn pay(&mut self) -> Result<(), ReceiveError> {
        // tungstenite reads frames into one buffer, and joins them in another. Spare capacity is never written, so
        // it occupies no memory.
        let bytes = self.frames.largest_message.saturating_sub(FREE_BYTES).saturating_mul(2);
        if bytes == self.memory.bytes() {
            return Ok(());
        }
        self.memory.resize_in_transit(bytes).map_err(|error| ReceiveError::Store(error.into()))
    }
}

impl From<Error> for ReceiveError {
    fn from(error: Error) -> Self {
        match error {
            Error::Io(error) if is_over_budget(&error) => Self::Store(OverBudget.into()),
            // An error of the tracked stream returns through tungstenite.
            Error::Io(error) => error.downcast().unwrap_or(Self::Lost),
            Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => Self::Lost,
            error => Self::Protocol(Box::new(error)),
        }
    }
}

impl<S: Stream> AsyncRead for TrackedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.frames.fragments >= FRAGMENTS_PER_CALL {
            // This needs no waker: bytes have arrived, so `Socket::receive` returns.
            return Poll::Pending;
        }
        let filled_before = buffer.filled().len();
        if self.early.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        } else {
            let (next, rest) = self.early.split_at(self.early.len().min(buffer.remaining()));
            buffer.put_slice(next);
            self.early = Bytes::copy_from_slice(rest);
        }
        Poll::Ready(self.follow(&buffer.filled()[filled_before..]).map_err(io::Error::other))
    }
}

impl<S: Stream> AsyncWrite for TrackedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

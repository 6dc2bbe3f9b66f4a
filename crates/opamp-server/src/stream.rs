//! The byte stream of a connection.

use std::{io, pin::Pin, time::Duration};

use opamp::memory::OverBudget;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader, copy_buf, sink},
    time::timeout,
};
use tokio_io_timeout::TimeoutWriter;

/// How many bytes a closing connection reads and discards at a time.
const LINGER_BYTES: usize = 2 << 10;

/// A TCP connection, or a stream on top of one.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for S {}

/// A socket whose writes fail with [`io::ErrorKind::TimedOut`] if the peer reads nothing for too long.
pub type TimedSocket<S> = Pin<Box<TimeoutWriter<S>>>;

/// Limits the time that each write to a socket may wait. This covers all protocols on top of it.
pub fn with_write_timeout<S: AsyncWrite>(socket: S, limit: Duration) -> TimedSocket<S> {
    let mut socket = TimeoutWriter::new(socket);
    socket.set_timeout(Some(limit));
    Box::pin(socket)
}

/// Waits for the next byte, and leaves it in the stream. Returns `None` if the connection has ended.
///
/// hyper and rustls allocate their buffers at once. A silent connection waits here instead, and needs none.
pub async fn first_byte<S: Stream>(stream: &mut BufReader<S>) -> Option<u8> {
    stream.fill_buf().await.ok()?.first().copied()
}

/// Returns whether a stream has failed because its client cannot pay for its buffers.
pub fn is_over_budget(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.downcast_ref::<OverBudget>().is_some())
}

/// Closes a stream gracefully: shuts down the write side, then reads until the peer has closed its side, too.
///
/// If a socket is dropped with unread input, the kernel resets the connection. The peer may then lose the last
/// response. The peer has `limit` to close its side.
pub async fn linger<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S, limit: Duration) {
    let close = async {
        stream.shutdown().await?;
        copy_buf(&mut BufReader::with_capacity(LINGER_BYTES, stream), &mut sink()).await
    };
    // The connection ends either way.
    let _ = timeout(limit, close).await;
}

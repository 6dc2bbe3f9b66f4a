//! Keeps a fast sender from occupying a thread.

use std::{
    io::{IoSlice, Result},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The bytes that a connection may read before other tasks get a turn. hyper needs about 40 µs for the worst of them.
const TURN_BYTES: usize = 4 << 10;

/// What a read counts as at least. After each one, hyper may search the whole incomplete head again.
const MIN_READ_BYTES: usize = 512;

/// A stream for hyper that lets other tasks run after every 4 KiB that it has read, or after eight reads.
///
/// hyper skips padding in the size of a chunk without a limit, and no handler sees it. tokio interrupts a task only
/// after 128 reads, which can be megabytes.
pub struct ShortReads<S> {
    stream: S,
    read_in_turn: usize,
}

impl<S> ShortReads<S> {
    /// Wraps a stream.
    pub fn new(stream: S) -> Self {
        Self { stream, read_in_turn: 0 }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ShortReads<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        if self.read_in_turn >= TURN_BYTES {
            self.read_in_turn = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(buffer.remaining().min(TURN_BYTES)));
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut part))?;
        let length = part.filled().len();
        buffer.advance(length);
        self.read_in_turn += length.max(MIN_READ_BYTES);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ShortReads<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice],
    ) -> Poll<Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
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
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, repeat};

    use super::*;

    #[test]
    fn other_tasks_get_a_turn_after_eight_reads_of_one_byte() {
        let mut stream = ShortReads::new(repeat(b'\n'));
        let reads = (0..100).take_while(|_| stream.read_u8().now_or_never().is_some()).count();
        assert_eq!(reads, 8);
        assert!(stream.read_u8().now_or_never().is_some());
    }
}

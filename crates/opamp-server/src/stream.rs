//! The byte stream of a connection.

use std::{
    future::poll_fn,
    mem::MaybeUninit,
    pin::Pin,
    task::{Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use opamp::memory::MemoryAccount;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::TcpStream,
    time::timeout,
};

/// Size of [`read_some`]: most requests and most TLS `ClientHello` messages fit.
const READ_BYTES: usize = 2 << 10;

/// A TCP connection, or a stream on top of one.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Makes a client pay for the bytes that the stream holds while it waits for the peer. The stream fails if the
    /// client cannot pay. A stream without buffers does nothing.
    fn charge_to(&mut self, _account: &MemoryAccount) {}
}

impl Stream for TcpStream {}

#[cfg(test)]
impl Stream for tokio::io::DuplexStream {}

/// Waits for the next bytes. Returns no bytes if the peer has closed the connection. A silent connection needs no
/// buffer.
pub async fn read_some<S: Stream>(stream: &mut S) -> Bytes {
    poll_fn(|context| {
        let mut storage = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut storage);
        let read = ready!(Pin::new(&mut *stream).poll_read(context, &mut buffer));
        Poll::Ready(read.map_or_else(|_| Bytes::new(), |()| Bytes::copy_from_slice(buffer.filled())))
    })
    .await
}

/// Closes a stream gracefully: shuts down the write side, then reads until the peer has closed its side, too.
///
/// If a socket is dropped with unread input, the kernel resets the connection. The peer may then lose the last
/// response. The peer has `limit` to close its side.
pub async fn linger<S: Stream>(stream: &mut S, limit: Duration) {
    let close = async {
        if stream.shutdown().await.is_ok() {
            while !read_some(stream).await.is_empty() {}
        }
    };
    let _ = timeout(limit, close).await;
}

//! Fuzz targets for the transports. Each takes any bytes, and panics if it finds a bug. See `fuzz/README.md`.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a fuzz target reports a bug with a panic")]

use std::io::{self, Cursor, Read as _};

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use futures::{StreamExt as _, executor::block_on, stream};
use http::{HeaderName, HeaderValue, Request};
use opamp::{
    memory::{MemoryAccount, MemoryBudget},
    shares::ShareKey,
};
use tokio::io::{join, sink};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        protocol::{Role, WebSocketConfig},
    },
};
use tokio_util::io::StreamReader;

use crate::{
    http::compression,
    message_buffer::MessageBuffer,
    proxies::{CertificateHeader, read_address, take_certificates},
    websocket::socket::Socket,
};

/// The size limit of a message. It is small, so that short inputs reach it.
const LIMIT: usize = 300;

fn memory() -> MemoryAccount {
    MemoryBudget::new(2 << 20).account(ShareKey::default())
}

/// Reads WebSocket frames, and shrinks the socket whenever it allows that. However the network splits the bytes, the
/// messages must be those that tungstenite alone reads, up to the first error.
pub fn websocket(input: &[u8]) {
    let config = WebSocketConfig::default().max_message_size(Some(LIMIT)).max_frame_size(Some(LIMIT));
    let expected: Vec<_> = block_on(async {
        let stream = WebSocketStream::from_raw_socket(join(input, sink()), Role::Server, Some(config)).await;
        stream.filter_map(async |message| message.ok()).collect().await
    });
    assert_eq!(block_on(read_messages(input, 1)), expected);
    // The socket rejects a whole read if it contains a frame that is too large.
    for size in [7, usize::MAX] {
        assert!(expected.starts_with(&block_on(read_messages(input, size))));
    }
}

/// Returns the messages up to the first error.
async fn read_messages(input: &[u8], chunk_size: usize) -> Vec<Message> {
    let chunks: Vec<_> =
        input.chunks(chunk_size).map(|chunk| Ok::<_, io::Error>(Bytes::copy_from_slice(chunk))).collect();
    let stream = join(StreamReader::new(stream::iter(chunks)), sink());
    let mut socket = Socket::new(stream, Bytes::new(), LIMIT, memory().empty()).await;
    let mut messages = Vec::new();
    while let Ok(received) = socket.receive().await {
        messages.extend(received.message);
        if socket.can_shrink() {
            socket = socket.shrink().await;
        }
    }
    messages
}

/// Decompresses a body. The result must be that of flate2's reader, unless it exceeds the limit.
pub fn gzip(input: &[u8]) {
    let inflated = block_on(compression::inflate(input, MessageBuffer::new(&memory(), LIMIT), async {}));
    let mut expected = Vec::new();
    let length = MultiGzDecoder::new(input).take(LIMIT as u64 + 1).read_to_end(&mut expected);
    assert_eq!(inflated.ok().as_deref(), length.is_ok_and(|length| length <= LIMIT).then_some(&*expected));
}

/// Reads lines of `name: value` as the headers of a request. No certificate header may reach the authentication.
pub fn http_headers(input: &[u8]) {
    let (mut request, ()) = Request::new(()).into_parts();
    let header = |line: &str| {
        let (name, value) = line.split_once(": ")?;
        HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok())
    };
    request.headers.extend(String::from_utf8_lossy(input).lines().filter_map(header));
    let _ = (compression::of_request(&request.headers), compression::of_response(&request.headers));

    for trust in [CertificateHeader::Ignored, CertificateHeader::Trusted] {
        let mut headers = request.headers.clone();
        let certificates = take_certificates(&mut headers, trust);
        assert!(trust == CertificateHeader::Trusted || certificates == Ok(None));
        assert!(["client-cert", "client_cert", "client-cert-chain"].iter().all(|name| !headers.contains_key(*name)));
    }
}

/// Reads a PROXY header. The bytes after it must stay in the stream.
pub fn proxy_protocol(input: &[u8]) {
    let mut stream = Cursor::new(input.to_vec());
    if block_on(read_address(&mut stream)).is_ok() {
        assert_eq!(stream.position(), 16 + u64::from(u16::from_be_bytes([input[14], input[15]])));
    }
}

#[cfg(test)]
mod tests {
    use input_cost::run_corpus;

    use super::*;

    #[test]
    fn websocket_decoder_handles_the_mutated_corpus() {
        run_corpus("websocket", websocket);
    }

    #[test]
    fn gzip_decoder_handles_the_mutated_corpus() {
        run_corpus("gzip", gzip);
    }

    #[test]
    fn http_headers_decoder_handles_the_mutated_corpus() {
        run_corpus("http_headers", http_headers);
    }

    #[test]
    fn proxy_protocol_decoder_handles_the_mutated_corpus() {
        run_corpus("proxy_protocol", proxy_protocol);
    }
}

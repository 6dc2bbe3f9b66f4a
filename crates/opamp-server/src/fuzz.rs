//! Fuzz targets for the transports. Each takes any bytes, and panics if it finds a bug. See `fuzz/README.md`.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a fuzz target reports a bug with a panic")]

use std::io::{Cursor, Read as _};

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use futures::executor::block_on;
use http::{HeaderName, HeaderValue, Request};
use opamp::{
    memory::{MemoryAccount, MemoryBudget},
    shares::ShareKey,
};

use crate::{
    http::compression,
    message_buffer::MessageBuffer,
    proxies::{CertificateHeader, read_address, take_certificates},
    websocket::{
        decoder::{Decoder, Event, WebSocketDecodeError, read_short_message},
        handshake,
    },
};

/// The size limit of a message. It is small, so that short inputs reach it.
const LIMIT: usize = 300;

fn memory() -> MemoryAccount {
    MemoryBudget::new(2 << 20).account(ShareKey::default())
}

/// Decodes WebSocket frames. The result must not depend on how the network splits the bytes, or on the fast path.
pub fn websocket(input: &[u8]) {
    let events = decode_frames(input, usize::MAX);
    for size in [1, 7] {
        assert_eq!(decode_frames(input, size), events);
    }
    assert!(!events.iter().any(|event| matches!(event, Ok(Event::Binary(message)) if message.len() > LIMIT)));
    if let Some(message) = read_short_message(input, &mut [0; 125]) {
        assert_eq!(events, [Ok(Event::Binary(Bytes::copy_from_slice(message)))]);
    }
}

/// Returns the events up to the first error.
fn decode_frames(input: &[u8], chunk_size: usize) -> Vec<Result<Event, WebSocketDecodeError>> {
    let (mut decoder, mut events) = (Decoder::new(LIMIT, &memory()), Vec::new());
    for mut chunk in input.chunks(chunk_size) {
        while let Some(event) = decoder.decode(&mut chunk).transpose() {
            events.push(event.clone());
            if event.is_err() {
                return events;
            }
        }
        assert!(chunk.is_empty());
    }
    events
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
    if let Ok(key) = handshake::accept(&request) {
        assert_eq!(key.len(), 28, "SHA-1 in base64");
    }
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

//! Compression of bodies (HTTP-08, HTTP-09, HTTP-11).

use std::io::{self, Write};

use bytes::Bytes;
use flate2::{
    Compression,
    write::{GzEncoder, MultiGzDecoder},
};
use http::{HeaderMap, header};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    task::yield_now,
};

use super::rejection::Rejection;
use crate::message_memory::{MessageBuffer, StoreError};

/// Bytes that are compressed or decompressed before the task yields: at most a few milliseconds of work, even if the
/// data is malicious.
const SLICE_BYTES: usize = 32 << 10;

/// How a body is encoded.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Coding {
    /// Not compressed.
    Identity,
    /// Compressed with gzip (RFC 1952).
    Gzip,
}

/// Returns the encoding of a request by its `Content-Encoding`.
pub fn of_request(headers: &HeaderMap) -> Result<Coding, Rejection> {
    let mut codings = headers.get_all(header::CONTENT_ENCODING).iter();
    let (first, second) = (codings.next(), codings.next());
    if second.is_some() {
        return Err(Rejection::UnknownCoding);
    }
    match first.map(|value| value.as_bytes().trim_ascii()) {
        None | Some(b"") => Ok(Coding::Identity),
        Some(name) if name.eq_ignore_ascii_case(b"identity") => Ok(Coding::Identity),
        Some(name) if name.eq_ignore_ascii_case(b"gzip") || name.eq_ignore_ascii_case(b"x-gzip") => Ok(Coding::Gzip),
        Some(_) => Err(Rejection::UnknownCoding),
    }
}

/// Returns the encoding for the response by `Accept-Encoding`. Without this header, the response is not compressed.
pub fn of_response(headers: &HeaderMap) -> Coding {
    let mut wildcard = Coding::Identity;
    let values = headers.get_all(header::ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    for entry in values.flat_map(|value| value.split(',')) {
        let (name, parameters) = entry.split_once(';').unwrap_or((entry, ""));
        let coding = if is_refused(parameters) { Coding::Identity } else { Coding::Gzip };
        match name.trim() {
            "*" => wildcard = coding,
            name if name.eq_ignore_ascii_case("gzip") || name.eq_ignore_ascii_case("x-gzip") => return coding,
            _ => {}
        }
    }
    wildcard
}

/// Returns whether the weight is zero (RFC 9110 §12.4.2).
fn is_refused(parameters: &str) -> bool {
    parameters
        .split(';')
        .filter_map(|parameter| parameter.split_once('='))
        .filter(|(name, _)| name.trim().eq_ignore_ascii_case("q"))
        .any(|(_, weight)| weight.trim().trim_start_matches(['0', '.']).is_empty())
}

/// Decompresses a body into `stored`. Stops at the size limit of `stored`.
pub async fn inflate(body: MessageBuffer, stored: MessageBuffer, coders: &Semaphore) -> Result<Bytes, Rejection> {
    // While it waits for its turn, the body can lose its memory to newer messages.
    let _turn = acquire_permit(body.len(), coders).await;
    let body = body.finish()?;
    let mut decoder = MultiGzDecoder::new(stored);
    for (index, slice) in body.chunks(SLICE_BYTES).enumerate() {
        if index > 0 {
            yield_now().await;
        }
        decoder.write_all(slice).map_err(failure)?;
    }
    Ok(decoder.finish().map_err(failure)?.finish()?)
}

/// Waits until a body of this size may be processed. A body of one slice does not wait, because the task does not yield
/// while it processes one slice.
async fn acquire_permit(bytes: usize, coders: &Semaphore) -> Option<SemaphorePermit<'_>> {
    // The semaphore is never closed.
    if bytes > SLICE_BYTES { coders.acquire().await.ok() } else { None }
}

fn failure(error: io::Error) -> Rejection {
    error.downcast::<StoreError>().map_or_else(Rejection::CorruptGzip, Rejection::Store)
}

/// Compresses the parts of a body into one. Uses fast compression, because each reply is compressed separately.
pub async fn deflate(parts: [&[u8]; 2], coders: &Semaphore) -> io::Result<Vec<u8>> {
    let _turn = acquire_permit(parts.iter().map(|part| part.len()).sum(), coders).await;
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    for (index, slice) in parts.into_iter().flat_map(|part| part.chunks(SLICE_BYTES)).enumerate() {
        if index > 1 {
            // The first part belongs to one agent and is small.
            yield_now().await;
        }
        encoder.write_all(slice)?;
    }
    encoder.finish()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::HeaderValue;
    use tokio::sync::Semaphore;

    use super::{super::super::message_memory::MessageMemory, *};

    async fn inflated(body: &[u8], limit: usize) -> Result<Bytes, Rejection> {
        let memory = Arc::new(MessageMemory::new(8 << 20));
        let mut received = MessageBuffer::new(&memory, usize::MAX);
        received.append(body)?;
        inflate(received, MessageBuffer::new(&memory, limit), &Semaphore::new(1)).await
    }

    async fn deflated(body: &[u8]) -> Vec<u8> {
        deflate([body, &[]], &Semaphore::new(1)).await.unwrap()
    }

    fn headers(name: header::HeaderName, value: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(name, HeaderValue::from_static(value))])
    }

    #[test]
    fn accepts_only_gzip_and_identity_content_encoding() {
        assert_eq!(of_request(&HeaderMap::new()).unwrap(), Coding::Identity);
        for (value, expected) in [
            ("gzip", Some(Coding::Gzip)),
            ("GZIP", Some(Coding::Gzip)),
            ("x-gzip", Some(Coding::Gzip)),
            ("identity", Some(Coding::Identity)),
            ("", Some(Coding::Identity)),
            ("zstd", None),
            ("gzip, gzip", None),
        ] {
            assert_eq!(of_request(&headers(header::CONTENT_ENCODING, value)).ok(), expected, "{value:?}");
        }
    }

    #[test]
    fn response_uses_gzip_only_if_the_client_accepts_it() {
        assert_eq!(of_response(&HeaderMap::new()), Coding::Identity);
        for (value, expected) in [
            ("gzip", Coding::Gzip),
            ("deflate, GZip;q=0.5", Coding::Gzip),
            ("*", Coding::Gzip),
            ("gzip;q=0", Coding::Identity),
            ("gzip; q=0.000", Coding::Identity),
            ("gzip;q=0, *", Coding::Identity),
            ("*;q=0", Coding::Identity),
            ("*;q=0, gzip;q=0.001", Coding::Gzip),
            ("br, deflate", Coding::Identity),
            ("", Coding::Identity),
        ] {
            assert_eq!(of_response(&headers(header::ACCEPT_ENCODING, value)), expected, "{value:?}");
        }
    }

    #[tokio::test]
    async fn compressed_body_decompresses_to_the_original() {
        let noise: Vec<u8> =
            (0..1_000_000_u32).map(|index| index.wrapping_mul(2_654_435_761).to_be_bytes()[0]).collect();
        for (case, head, tail) in
            [("one slice", &b"own head, "[..], &b"shared tail"[..]), ("many slices", &noise, &noise)]
        {
            let body = deflate([head, tail], &Semaphore::new(1)).await.unwrap();
            let whole = [head, tail].concat();
            assert_eq!(inflated(&body, whole.len()).await.unwrap(), whole, "{case}");
            let over = inflated(&body, whole.len() - 1).await;
            assert!(matches!(over, Err(Rejection::Store(StoreError::TooLarge(_)))), "{case}");
        }
    }

    #[tokio::test]
    async fn decompression_stops_at_the_size_limit() {
        let bomb = deflated(&vec![0; 64 << 20]).await;
        assert!(bomb.len() < 1 << 20);
        assert!(matches!(inflated(&bomb, 4096).await, Err(Rejection::Store(StoreError::TooLarge(4096)))));
    }

    #[tokio::test]
    async fn rejects_truncated_and_invalid_gzip_bodies() {
        let whole = deflated(b"a message that was cut").await;
        let trailing = [&whole[..], b"more"].concat();
        for (case, body) in [
            ("plain", &b"no gzip"[..]),
            ("cut", &whole[..whole.len() - 3]),
            ("empty", &[]),
            ("something behind it", &trailing),
        ] {
            assert!(matches!(inflated(body, 4096).await, Err(Rejection::CorruptGzip(_))), "{case}");
        }
    }

    #[tokio::test]
    async fn concatenated_gzip_members_form_one_body() {
        // RFC 1952 §2.2
        let members = [deflated(b"one, ").await, deflated(b"two").await].concat();
        assert_eq!(inflated(&members, 100).await.unwrap(), "one, two");
    }

    #[tokio::test]
    async fn decompression_yields_to_other_tasks() {
        // The slowest input for its size: empty blocks with fixed Huffman codes (RFC 1951 §3.2.6), ten bits each.
        let blocks = [0b0000_0010, 0b0000_1000, 0b0010_0000, 0b1000_0000, 0b0000_0000].repeat(200_000);
        let body = [&[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 3][..], &blocks].concat();
        let mut decoding = std::pin::pin!(inflated(&body, 4096));
        let mut turns = 0;
        let outcome = loop {
            match futures::poll!(&mut decoding) {
                std::task::Poll::Ready(outcome) => break outcome,
                std::task::Poll::Pending => turns += 1,
            }
        };
        assert!(matches!(outcome, Err(Rejection::CorruptGzip(_))), "the last block is missing");
        assert_eq!(turns, body.len() / SLICE_BYTES);
    }
}

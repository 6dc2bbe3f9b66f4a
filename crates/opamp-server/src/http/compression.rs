//! Compression of bodies (HTTP-08, HTTP-09, HTTP-11).

use std::io::{self, Write};

use bytes::Bytes;
use flate2::{
    Compression,
    write::{GzEncoder, MultiGzDecoder},
};
use http::{HeaderMap, header};
use opamp::session::Outbound;
use tokio::task::yield_now;

use super::rejection::Rejection;
use crate::message_buffer::{MessageBuffer, StoreError};

/// Bytes that are compressed before the task yields: about a millisecond of work.
const DEFLATE_SLICE_BYTES: usize = 32 << 10;

/// Bytes that are decompressed before the task yields. They can become a thousand times as many.
const INFLATE_SLICE_BYTES: usize = 1 << 10;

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

/// Decompresses a body into `stored`, in the turn of its client. Stops at the size limit of `stored`.
pub async fn inflate(body: &[u8], stored: MessageBuffer, turn: impl Future) -> Result<Bytes, Rejection> {
    let _turn = turn.await;
    let mut decoder = MultiGzDecoder::new(stored);
    write_in_slices(&mut decoder, [body].into_iter(), INFLATE_SLICE_BYTES).await.map_err(failure)?;
    Ok(decoder.finish().map_err(failure)?.finish())
}

/// Writes the parts, and lets other tasks run after each slice.
async fn write_in_slices(
    coder: &mut impl Write,
    parts: impl Iterator<Item = &[u8]>,
    slice_bytes: usize,
) -> io::Result<()> {
    for part in parts {
        for slice in part.chunks(slice_bytes) {
            coder.write_all(slice)?;
            if slice.len() == slice_bytes {
                yield_now().await;
            }
        }
    }
    Ok(())
}

fn failure(error: io::Error) -> Rejection {
    error.downcast::<StoreError>().map_or_else(Rejection::CorruptGzip, Rejection::Store)
}

/// Compresses a message into `stored`, in the turn of its client. Uses fast compression, because each reply is
/// compressed separately.
pub async fn deflate(message: &Outbound, stored: MessageBuffer, turn: impl Future) -> io::Result<Bytes> {
    let _turn = turn.await;
    let mut encoder = GzEncoder::new(stored, Compression::fast());
    write_in_slices(&mut encoder, message.parts(), DEFLATE_SLICE_BYTES).await?;
    Ok(encoder.finish()?.finish())
}

#[cfg(test)]
mod tests {

    use http::HeaderValue;

    use super::*;
    use crate::tests::buffer;

    async fn inflated(body: &[u8], limit: usize) -> Result<Bytes, Rejection> {
        inflate(body, buffer(limit), async {}).await
    }

    async fn deflated(body: &[u8]) -> Vec<u8> {
        deflate(&Bytes::copy_from_slice(body).into(), buffer(usize::MAX), async {}).await.unwrap().into()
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
            let message = Outbound { head: Bytes::copy_from_slice(head), tail: vec![Bytes::copy_from_slice(tail)] };
            let body = deflate(&message, buffer(usize::MAX), async {}).await.unwrap();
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
        assert_eq!(turns, body.len() / INFLATE_SLICE_BYTES);
    }
}

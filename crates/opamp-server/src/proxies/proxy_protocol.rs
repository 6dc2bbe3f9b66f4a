//! The PROXY protocol, version 2: a header with the client's address at the start of a connection.
//!
//! Follows <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>, §2.2. The server skips the extensions after
//! the addresses.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use tokio::io::{AsyncRead, AsyncReadExt};

/// The first bytes of every header.
const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";

/// Maximum number of bytes after the fixed part. IPv6 addresses need 36 bytes, and the extensions of common load
/// balancers less than 200.
const BODY_BYTES: u16 = 1 << 10;

/// Reads the header and no byte after it. Returns the client's address, or `None` if the address of the connection
/// itself applies: the proxy opened the connection for itself, or does not know the client.
pub async fn read_address<S: AsyncRead + Unpin>(stream: &mut S) -> io::Result<Option<SocketAddr>> {
    let mut fixed = [0; 16];
    stream.read_exact(&mut fixed).await?;
    let [signature @ .., command, family, high, low] = fixed;
    if signature != SIGNATURE {
        return Err(io::Error::other("the PROXY header (version 2) is missing"));
    }
    let length = u16::from_be_bytes([high, low]);
    if length > BODY_BYTES {
        return Err(io::Error::other("the PROXY header is too long"));
    }
    let mut body = [0; BODY_BYTES as usize];
    let body = &mut body[..length.into()];
    stream.read_exact(body).await?;
    source_address(command, family, body)
}

/// Returns the client's address. The server supports only TCP.
fn source_address(command: u8, family: u8, body: &[u8]) -> io::Result<Option<SocketAddr>> {
    let address = match (command, family) {
        // LOCAL, or PROXY with an unspecified address family.
        (0x20, _) | (0x21, 0x00) => return Ok(None),
        (0x21, 0x11) => first_address::<4>(body),
        (0x21, 0x21) => first_address::<16>(body),
        _ => return Err(io::Error::other("the PROXY header has an unsupported version, command or address family")),
    };
    address.map(Some).ok_or_else(|| io::Error::other("the PROXY header is too short"))
}

/// Reads the source address. The body contains both addresses, then both ports; the source comes first.
fn first_address<const BYTES: usize>(body: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; BYTES]>,
{
    let (address, rest) = body.split_first_chunk::<BYTES>()?;
    let [high, low, _, _] = rest.get(BYTES..)?.first_chunk::<4>()?;
    Some((IpAddr::from(*address), u16::from_be_bytes([*high, *low])).into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn header(command: u8, family: u8, length: u16, body: &[u8]) -> Vec<u8> {
        [&SIGNATURE[..], &[command, family], &length.to_be_bytes(), body].concat()
    }

    async fn outcome(bytes: &[u8]) -> (Result<Option<SocketAddr>, String>, usize) {
        let (mut ours, mut theirs) = tokio::io::duplex(4 << 10);
        tokio::io::AsyncWriteExt::write_all(&mut ours, bytes).await.unwrap();
        drop(ours);
        let address = read_address(&mut theirs).await.map_err(|error| error.to_string());
        let mut rest = Vec::new();
        theirs.read_to_end(&mut rest).await.unwrap();
        (address, rest.len())
    }

    #[tokio::test]
    async fn proxy_header_parser_returns_the_source_and_reads_no_further() {
        const V4: [u8; 12] = [192, 0, 2, 7, 198, 51, 100, 1, 0x9c, 0x40, 0x10, 0xe0];
        let v6 = [&[0x20, 0x01, 0x0d, 0xb8][..], &[0; 11], &[7], &[0; 16], &[0x9c, 0x40, 0x10, 0xe0]].concat();
        let with_extension = [&V4[..], &[0x04, 0, 1, 0]].concat();
        let large = [&V4[..], &[0; 1012]].concat();
        for (case, command, family, body, expected) in [
            ("IPv4", 0x21, 0x11, &V4[..], Some("192.0.2.7:40000")),
            ("IPv6", 0x21, 0x21, &v6, Some("[2001:db8::7]:40000")),
            ("an extension", 0x21, 0x11, &with_extension, Some("192.0.2.7:40000")),
            ("the largest", 0x21, 0x11, &large, Some("192.0.2.7:40000")),
            ("a proxy for itself", 0x20, 0x00, &[], None),
            ("a proxy for itself, with an address", 0x20, 0x11, &V4, None),
            ("unknown", 0x21, 0x00, &[], None),
        ] {
            let length = u16::try_from(body.len()).unwrap();
            let bytes = [header(command, family, length, body), b"GET".to_vec()].concat();
            let expected = expected.map(|address| address.parse().unwrap());
            assert_eq!(outcome(&bytes).await, (Ok(expected), 3), "{case}");
        }
    }

    #[tokio::test]
    async fn rejects_malformed_proxy_headers() {
        let (missing, unsupported) = (
            "the PROXY header (version 2) is missing",
            "the PROXY header has an unsupported version, command or address family",
        );
        let (broken, short, long) = ("early eof", "the PROXY header is too short", "the PROXY header is too long");
        for (case, bytes, expected) in [
            ("nothing", Vec::new(), broken),
            ("HTTP", b"GET /v1/opamp HTTP/1.1\r\n\r\n".to_vec(), missing),
            ("version 1", b"PROXY TCP4 192.0.2.7 198.51.100.1 40000 4320\r\n".to_vec(), missing),
            ("half", header(0x21, 0x11, 12, &[1; 11]), broken),
            ("another version", header(0x11, 0x11, 12, &[1; 12]), unsupported),
            ("another command", header(0x22, 0x11, 12, &[1; 12]), unsupported),
            ("UDP", header(0x21, 0x12, 12, &[1; 12]), unsupported),
            ("a UNIX socket", header(0x21, 0x31, 216, &[1; 216]), unsupported),
            ("too short for IPv4", header(0x21, 0x11, 11, &[1; 11]), short),
            ("too short for IPv6", header(0x21, 0x21, 35, &[1; 35]), short),
            ("too long", header(0x21, 0x11, 1_025, &[1; 1_025]), long),
            ("far too long", header(0x20, 0x00, 65_535, &[]), long),
        ] {
            assert_eq!(outcome(&bytes).await.0, Err(expected.to_owned()), "{case}");
        }
    }

    proptest! {
        #[test]
        fn proxy_header_parser_never_panics(fixed: [u8; 16], body in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = source_address(fixed[12], fixed[13], &body);
            for family in [0x11, 0x21] {
                let _ = source_address(0x21, family, &body);
            }
        }
    }
}

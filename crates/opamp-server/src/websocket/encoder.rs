//! Encodes the frames that the server sends.

use std::io::Cursor;

use bytes::{Buf, BufMut, Bytes, buf::Take};
use opamp::{InstanceUid, frame, session::Outbound};

use crate::connection::CloseReason;

/// A frame to send. The server never masks or fragments frames.
#[derive(Clone, Debug)]
pub enum Outgoing {
    /// A `ServerToAgent` message.
    Message(Outbound),
    /// A ping. The peer answers it with a pong that has the same payload.
    Ping(Bytes),
    /// The answer to a ping, with the same payload.
    Pong(Bytes),
    /// Starts the closing handshake.
    Close(CloseReason),
    /// Answers the peer's Close frame with its code.
    CloseReply(Option<u16>),
    /// The rest of a frame that the socket accepted only in part.
    Rest(Bytes),
}

/// Returns the frame that acknowledges a heartbeat: a `ServerToAgent` that contains only the instance UID (S2A-01).
pub fn acknowledgement(uid: InstanceUid) -> [u8; 21] {
    let mut bytes = [0; 21];
    // Opcode and length, the OpAMP header, then field 1 with its length.
    bytes[..5].copy_from_slice(&[0x82, 19, frame::HEADER, 0x0a, 16]);
    bytes[5..].copy_from_slice(uid.as_bytes());
    bytes
}

impl Outgoing {
    /// Returns the encoded frame. Does not copy a tail that many agents share.
    pub fn into_buffer(self) -> impl Buf + Send {
        let start: &[u8] = if matches!(self, Self::Message(_)) { &[frame::HEADER] } else { &[] };
        let (opcode, payload) = match self {
            Self::Message(message) => (0x2, message),
            Self::Ping(payload) => (0x9, payload.into()),
            Self::Pong(payload) => (0xa, payload.into()),
            Self::Close(reason) => {
                let (code, _, text) = reason.description();
                (0x8, Bytes::from([&code.to_be_bytes()[..], text.as_bytes()].concat()).into())
            }
            Self::CloseReply(code) => {
                let payload = code.map_or_else(Bytes::new, |code| Bytes::copy_from_slice(&code.to_be_bytes()));
                (0x8, payload.into())
            }
            Self::Rest(bytes) => return Cursor::new([0; 11]).take(0).chain(Outbound::from(bytes)),
        };
        frame_start(opcode, start, payload.size()).chain(payload)
    }
}

/// Returns the header of a frame and the first bytes of its payload. Another `further` bytes of payload follow (RFC
/// 6455 §5.2).
fn frame_start(opcode: u8, payload: &[u8], further: usize) -> Take<Cursor<[u8; 11]>> {
    let mut bytes = [0; 11];
    let mut free = &mut bytes[..];
    free.put_u8(0x80 | opcode);
    let length = (payload.len() + further) as u64;
    let wide = length.to_be_bytes();
    match length {
        0..=125 => free.put_slice(&wide[7..]),
        126..=0xffff => {
            free.put_u8(126);
            free.put_slice(&wide[6..]);
        }
        _ => {
            free.put_u8(127);
            free.put_slice(&wide);
        }
    }
    free.put_slice(payload);
    let end = 11 - free.len();
    Cursor::new(bytes).take(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(outgoing: Outgoing) -> Vec<u8> {
        let mut buffer = outgoing.into_buffer();
        buffer.copy_to_bytes(buffer.remaining()).to_vec()
    }

    fn message(head: &[u8], tail: Option<&[u8]>) -> Outgoing {
        Outgoing::Message(Outbound {
            head: Bytes::copy_from_slice(head),
            tail: tail.map(Bytes::copy_from_slice).into_iter().collect(),
        })
    }

    #[test]
    fn frame_header_uses_the_shortest_length_encoding() {
        for (payload, expected) in [
            (0, vec![0x82, 1]),
            (124, vec![0x82, 125]),
            (125, vec![0x82, 126, 0, 126]),
            (65_534, vec![0x82, 126, 0xff, 0xff]),
            (65_535, vec![0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0]),
        ] {
            let sent = bytes(message(&vec![7; payload], None));
            assert_eq!(sent[..expected.len()], expected, "{payload} bytes and the header");
            assert_eq!(sent.len(), expected.len() + 1 + payload);
        }
    }

    #[test]
    fn encoded_message_contains_header_head_and_tail_in_order() {
        assert_eq!(bytes(message(b"own", Some(b"shared"))), b"\x82\x0a\x00ownshared");
    }

    #[test]
    fn heartbeat_acknowledgement_contains_only_the_instance_uid() {
        // S2A-01
        let uid = InstanceUid::generate();
        let instance_uid = [&[0x0a, 16], &uid.as_bytes()[..]].concat();
        assert_eq!(acknowledgement(uid).to_vec(), bytes(message(&instance_uid, None)));
    }

    #[test]
    fn control_frames_match_rfc_6455() {
        for (outgoing, expected) in [
            (Outgoing::Ping(Bytes::new()), b"\x89\x00".to_vec()),
            (Outgoing::Ping(Bytes::from_static(b"?")), b"\x89\x01?".to_vec()),
            (Outgoing::Pong(Bytes::from_static(b"Hello")), b"\x8a\x05Hello".to_vec()),
            (Outgoing::CloseReply(None), b"\x88\x00".to_vec()),
            (Outgoing::CloseReply(Some(1000)), b"\x88\x02\x03\xe8".to_vec()),
            (Outgoing::Close(CloseReason::ProtocolError), b"\x88\x1d\x03\xeathe frames violate RFC 6455".to_vec()),
        ] {
            assert_eq!(bytes(outgoing.clone()), expected, "{outgoing:?}");
        }
    }
}

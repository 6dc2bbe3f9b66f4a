use opamp::{
    memory::{MemoryBudget, OverBudget},
    shares::ShareKey,
};
use proptest::prelude::*;

use super::*;
use crate::message_buffer::FREE_BYTES;

const MASK: [u8; 4] = [0x37, 0xfa, 0x21, 0x3d];

/// Returns a masked frame, as clients send it.
fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
    masked(first, payload, MASK)
}

fn masked(first: u8, payload: &[u8], mask: [u8; 4]) -> Vec<u8> {
    let mut bytes = vec![first];
    match payload.len() {
        short @ 0..=125 => bytes.push(0x80 | u8::try_from(short).unwrap()),
        medium @ 126..=0xffff => {
            bytes.push(0xfe);
            bytes.extend(u16::try_from(medium).unwrap().to_be_bytes());
        }
        long => {
            bytes.push(0xff);
            bytes.extend((long as u64).to_be_bytes());
        }
    }
    bytes.extend(mask);
    bytes.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, key)| byte ^ key));
    bytes
}

fn decoder(limit: usize) -> Decoder {
    Decoder::new(limit, &MemoryBudget::unlimited().account(ShareKey::default()))
}

/// Decodes a stream that arrives in these pieces.
fn decode<'a>(limit: usize, pieces: impl IntoIterator<Item = &'a [u8]>) -> Result<Vec<Event>, WebSocketDecodeError> {
    let mut decoder = decoder(limit);
    let mut events = Vec::new();
    for mut piece in pieces {
        while let Some(event) = decoder.decode(&mut piece)? {
            events.push(event);
        }
        assert!(piece.is_empty(), "all was taken");
    }
    Ok(events)
}

fn whole(bytes: &[u8]) -> Result<Vec<Event>, WebSocketDecodeError> {
    decode(1 << 20, [bytes])
}

fn binary(payload: &'static [u8]) -> Event {
    Event::Binary(Bytes::from_static(payload))
}

#[test]
fn decodes_the_sample_frames_of_rfc_6455() {
    // RFC 6455 §5.7: a masked "Hello", and a ping with the same payload.
    let text = [0x81, 0x85, 0x37, 0xfa, 0x21, 0x3d, 0x7f, 0x9f, 0x4d, 0x51, 0x58];
    assert_eq!(whole(&text), Ok(vec![Event::Text]));
    let ping = [0x89, 0x85, 0x37, 0xfa, 0x21, 0x3d, 0x7f, 0x9f, 0x4d, 0x51, 0x58];
    assert_eq!(whole(&ping), Ok(vec![Event::Ping(Bytes::from_static(b"Hello"))]));
}

#[test]
fn short_message_reader_agrees_with_the_decoder() {
    for length in 0..=130 {
        let payload = vec![length; length.into()];
        let bytes = frame(0x82, &payload);
        let expected = (length <= 125).then_some(&*payload);
        assert_eq!(read_short_message(&bytes, &mut [0; 125]), expected, "{length} bytes");
        assert_eq!(whole(&bytes), Ok(vec![Event::Binary(payload.into())]));
    }
}

#[test]
fn short_message_reader_rejects_partial_and_other_frames() {
    let message = frame(0x82, b"heartbeat");
    for (case, bytes) in [
        ("nothing", &[][..]),
        ("a part", &message[..9]),
        ("more than one", &[&message[..], &[0x82]].concat()),
        ("text", &frame(0x81, b"heartbeat")),
        ("a fragment", &frame(0x02, b"heartbeat")),
        ("a reserved bit", &frame(0xc2, b"heartbeat")),
        ("no mask", b"\x82\x04hear"),
    ] {
        assert_eq!(read_short_message(bytes, &mut [0; 125]), None, "{case}");
    }
}

#[test]
fn decoder_returns_the_same_events_for_any_chunking() {
    // WS-08: one message in four frames, with a ping and a pong in between.
    let long = vec![7; 300];
    let stream = [
        frame(0x02, b"one "),
        frame(0x89, b"ping"),
        frame(0x00, b""),
        frame(0x8a, b"pong"),
        frame(0x00, b"mes"),
        frame(0x80, b"sage"),
        frame(0x81, "text ü".as_bytes()),
        frame(0x82, &long),
        frame(0x82, b""),
        frame(0x88, b"\x03\xe8bye"),
    ]
    .concat();
    let expected = Ok(vec![
        Event::Ping(Bytes::from_static(b"ping")),
        Event::Pong(Bytes::from_static(b"pong")),
        binary(b"one message"),
        Event::Text,
        Event::Binary(long.into()),
        binary(b""),
        Event::Close(Some(1000)),
    ]);
    for cut in 0..=stream.len() {
        let (front, back) = stream.split_at(cut);
        assert_eq!(decode(1 << 20, [front, back]), expected, "cut at {cut}");
    }
    assert_eq!(decode(1 << 20, stream.chunks(1)), expected, "byte by byte");
}

#[test]
fn each_framing_violation_has_its_decode_error() {
    let length = "the length of a frame has an invalid encoding";
    let interleaved = "a message starts before the previous one is complete";
    let code = "a Close frame has a code that must not be sent";
    let over_limit = [&[0x82, 0xff][..], &(1_u64 << 21).to_be_bytes(), &MASK].concat();
    for (case, bytes, expected) in [
        ("RSV1", vec![0xc2, 0x80], "a reserved bit is set"),
        ("RSV3", vec![0x92, 0x80], "a reserved bit is set"),
        ("opcode 3", vec![0x83, 0x80], "the opcode is not defined"),
        ("opcode 11", vec![0x8b, 0x80], "the opcode is not defined"),
        ("not masked", vec![0x82, 0x01], "a frame from a client is not masked"),
        ("fragmented ping", vec![0x09, 0x80], "a control frame is fragmented"),
        ("ping of 126 bytes", vec![0x89, 0xfe], "a control frame has more than 125 bytes"),
        ("16 bits for 125", [&[0x82, 0xfe, 0, 125][..], &MASK].concat(), length),
        ("64 bits for 65535", [&[0x82, 0xff, 0, 0, 0, 0, 0, 0, 0xff, 0xff][..], &MASK].concat(), length),
        ("topmost bit", [&[0x82, 0xff, 0x80, 0, 0, 0, 0, 0, 0, 0][..], &MASK].concat(), length),
        ("continues nothing", frame(0x80, b"x"), "a continuation frame without a message"),
        ("binary in binary", [frame(0x02, b"a"), frame(0x82, b"b")].concat(), interleaved),
        ("text in binary", [frame(0x02, b"a"), frame(0x81, b"b")].concat(), interleaved),
        ("close with one byte", frame(0x88, b"\x03"), code),
        ("close with 999", frame(0x88, &999_u16.to_be_bytes()), code),
        ("close with 1005", frame(0x88, &1005_u16.to_be_bytes()), code),
        ("close with 1006", frame(0x88, &1006_u16.to_be_bytes()), code),
        ("close with 1015", frame(0x88, &1015_u16.to_be_bytes()), code),
        ("close with 5000", frame(0x88, &5000_u16.to_be_bytes()), code),
        ("close without UTF-8", frame(0x88, b"\x03\xe8\xff"), "the reason in a Close frame is not UTF-8"),
        ("too large", over_limit, "the message exceeds the limit of 1048576 bytes"),
    ] {
        assert_eq!(whole(&bytes).unwrap_err().to_string(), expected, "{case}");
        assert_eq!(decode(1 << 20, bytes.chunks(1)).unwrap_err().to_string(), expected, "{case}, byte by byte");
    }
}

#[test]
fn message_size_limit_applies_to_all_frames_together() {
    for first in [0x01, 0x02] {
        let fits = [frame(first, &[1; 60]), frame(0x80, &[2; 40])].concat();
        assert!(decode(100, [&fits[..]]).is_ok());
        let over = [frame(first, &[1; 60]), frame(0x80, &[2; 41])].concat();
        assert_eq!(decode(100, [&over[..]]), Err(StoreError::TooLarge(100).into()));
    }
    let two = [frame(0x82, &[1; 100]), frame(0x82, &[1; 100])].concat();
    assert_eq!(decode(100, [&two[..]]).map(|events| events.len()), Ok(2), "each has its own limit");
}

#[test]
fn decoder_allocates_memory_for_received_bytes_not_announced_length() {
    let mut decoder = decoder(1 << 20);
    let announced = frame(0x82, &vec![1; 1 << 20]);
    let (mut first, mut more) = announced[..14 + 2 * (16 << 10)].split_at(14 + (16 << 10));
    assert_eq!(decoder.decode(&mut first), Ok(None));
    assert_eq!(decoder.memory.used(), (16 << 10) - FREE_BYTES);
    assert_eq!(decoder.decode(&mut more), Ok(None));
    assert_eq!(decoder.memory.used(), (32 << 10) - FREE_BYTES);
}

#[test]
fn decoder_fails_if_its_client_has_no_memory_left() {
    let mut decoder = Decoder::new(1 << 20, &MemoryBudget::new(10_000).account(ShareKey::default()));
    assert_eq!(decoder.decode(&mut &frame(0x82, &vec![1; 20_000])[..]), Err(StoreError::from(OverBudget).into()));
}

#[test]
fn an_idle_decoder_keeps_no_memory() {
    let mut decoder = decoder(1 << 20);
    let stream = [frame(0x82, &[1; 5000]), frame(0x89, b"ping")].concat();
    let mut rest = &stream[..];
    while decoder.decode(&mut rest).unwrap().is_some() {}
    assert!(!decoder.is_incomplete() && decoder.message.is_none());
    assert!(size_of::<Decoder>() <= 192, "{}", size_of::<Decoder>());
}

proptest! {
    #[test]
    fn decoder_never_panics_or_exceeds_the_limit_on_random_bytes(
        pieces in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..64), 0..32),
    ) {
        let mut decoder = decoder(200);
        'stream: for piece in &pieces {
            let mut rest = &piece[..];
            loop {
                match decoder.decode(&mut rest) {
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(_) => break 'stream,
                }
            }
            prop_assert!(decoder.message.as_ref().map_or(0, |message| message.stored.len()) <= 200);
        }
    }

    #[test]
    fn decoder_restores_fragmented_and_masked_messages(
        messages in prop::collection::vec(
            (prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 1..5), any::<[u8; 4]>()),
            0..8,
        ),
        size in 1_usize..50,
    ) {
        let mut stream = Vec::new();
        let mut expected = Vec::new();
        for (fragments, mask) in &messages {
            for (index, fragment) in fragments.iter().enumerate() {
                let opcode = if index == 0 { 2 } else { 0 };
                let last = if index + 1 == fragments.len() { 0x80 } else { 0 };
                stream.extend(masked(opcode | last, fragment, *mask));
            }
            expected.push(Event::Binary(fragments.concat().into()));
        }
        prop_assert_eq!(decode(1 << 20, stream.chunks(size)), Ok(expected));
    }
}

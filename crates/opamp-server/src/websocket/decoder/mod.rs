//! Decodes the bytes of a client into messages.

use std::mem;

use bytes::Bytes;
use opamp::memory::MemoryAccount;

use self::WebSocketDecodeError::Protocol;
use crate::{
    connection::CloseReason,
    message_buffer::{MessageBuffer, StoreError},
};

/// The length must have the shortest encoding, and 0 as the most significant bit (RFC 6455 §5.2).
const LENGTH_ENCODING: WebSocketDecodeError = Protocol("the length of a frame has an invalid encoding");
/// RFC 6455 §5.5.1 and §7.4.
const CLOSE_CODE: WebSocketDecodeError = Protocol("a Close frame has a code that must not be sent");

/// The longest payload of a control frame (RFC 6455 §5.5).
const CONTROL_BYTES: u8 = 125;

/// Decodes frames from a stream of bytes that may be split anywhere. Stores only the unfinished message.
#[derive(Debug)]
pub struct Decoder {
    limit: usize,
    memory: MemoryAccount,
    stage: Stage,
    message: Option<Message>,
}

/// The position of the stream within a frame.
#[derive(Debug)]
enum Stage {
    Head(FrameHeader),
    Payload(Frame),
}

/// The header of a frame: all bytes before the payload.
#[derive(Debug, Default)]
struct FrameHeader {
    bytes: [u8; 14],
    filled: usize,
}

/// A frame whose payload is incomplete.
#[derive(Debug)]
struct Frame {
    opcode: Opcode,
    is_last: bool,
    /// The mask of the next bytes.
    mask: [u8; 4],
    /// Number of missing bytes.
    missing: usize,
    /// The payload so far, if this is a control frame.
    control: Vec<u8>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Opcode {
    Continuation,
    Text,
    Binary,
    Close,
    Ping,
    Pong,
}

/// A data message whose last frame is incomplete.
#[derive(Debug)]
struct Message {
    is_text: bool,
    stored: MessageBuffer,
}

/// A decoded message or control frame.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Event {
    /// A complete binary message.
    Binary(Bytes),
    /// A complete text message, without its content.
    Text,
    /// A ping. The server must answer it with a pong that has the same payload.
    Ping(Bytes),
    /// The answer to a ping with this payload, or an unsolicited pong.
    Pong(Bytes),
    /// A Close frame, with its code if it has one.
    Close(Option<u16>),
}

/// Why a connection cannot continue: the client violates the framing, or has no memory for its message.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum WebSocketDecodeError {
    /// The client violates RFC 6455, §5 or §7.4.
    #[error("{0}")]
    Protocol(&'static str),
    /// The message exceeds the size limit, or the share of its client.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl WebSocketDecodeError {
    /// Returns the reason for the Close frame, and the violated rule, if any: a row of the conformance matrix, which is
    /// also the label for the metric.
    pub fn close_reason(self) -> (CloseReason, Option<&'static str>) {
        match self {
            Self::Protocol(_) => (CloseReason::ProtocolError, Some("WS-08")),
            Self::Store(StoreError::TooLarge(_)) => (CloseReason::TooLarge, Some("AMB-22")),
            Self::Store(StoreError::OverBudget(_)) => (CloseReason::OverBudget, None),
        }
    }
}

impl Decoder {
    /// Creates a decoder for a new stream. A message may have `limit` bytes in all its frames together.
    pub fn new(limit: usize, memory: &MemoryAccount) -> Self {
        Self { limit, memory: memory.clone(), stage: Stage::Head(FrameHeader::default()), message: None }
    }

    /// Returns whether a frame or a message is incomplete.
    pub fn is_incomplete(&self) -> bool {
        self.message.is_some() || !matches!(self.stage, Stage::Head(FrameHeader { filled: 0, .. }))
    }

    /// Removes bytes from the front of `input`, up to the next event. `None` means that it removed all bytes and needs
    /// more. The decoder cannot continue after an error.
    pub fn decode(&mut self, input: &mut &[u8]) -> Result<Option<Event>, WebSocketDecodeError> {
        loop {
            match &mut self.stage {
                Stage::Head(head) => {
                    let Some(frame) = head.fill(input)? else { return Ok(None) };
                    self.begin(&frame)?;
                    self.stage = Stage::Payload(frame);
                }
                Stage::Payload(frame) => {
                    frame.take(input, &mut self.message)?;
                    if frame.missing > 0 {
                        return Ok(None);
                    }
                    let (opcode, is_last, control) = (frame.opcode, frame.is_last, mem::take(&mut frame.control));
                    self.stage = Stage::Head(FrameHeader::default());
                    if is_last {
                        return self.finish(opcode, control).map(Some);
                    }
                }
            }
        }
    }

    /// Checks a new frame, and starts a message if necessary.
    fn begin(&mut self, frame: &Frame) -> Result<(), WebSocketDecodeError> {
        match (frame.opcode, &self.message) {
            (Opcode::Close | Opcode::Ping | Opcode::Pong, _) => return Ok(()),
            (Opcode::Continuation, None) => return Err(Protocol("a continuation frame without a message")),
            (Opcode::Text | Opcode::Binary, Some(_)) => {
                return Err(Protocol("a message starts before the previous one is complete"));
            }
            (Opcode::Continuation, Some(_)) => {}
            (Opcode::Text | Opcode::Binary, None) => {
                let stored = MessageBuffer::new(&self.memory, self.limit);
                self.message = Some(Message { is_text: frame.opcode == Opcode::Text, stored });
            }
        }
        let stored = self.message.as_ref().map_or(0, |message| message.stored.len());
        if frame.missing > self.limit - stored { Err(StoreError::TooLarge(self.limit).into()) } else { Ok(()) }
    }

    /// Returns the event of the last frame of a message, or of a control frame.
    fn finish(&mut self, opcode: Opcode, control: Vec<u8>) -> Result<Event, WebSocketDecodeError> {
        Ok(match opcode {
            Opcode::Ping => Event::Ping(control.into()),
            Opcode::Pong => Event::Pong(control.into()),
            Opcode::Close => Event::Close(close_code(&control)?),
            Opcode::Continuation | Opcode::Text | Opcode::Binary => match self.message.take() {
                Some(Message { is_text: false, stored }) => Event::Binary(stored.finish()),
                Some(Message { is_text: true, .. }) | None => Event::Text,
            },
        })
    }
}

impl Frame {
    /// Removes the bytes of this frame from the front of `input`.
    fn take(&mut self, input: &mut &[u8], message: &mut Option<Message>) -> Result<(), StoreError> {
        let taken = take_front(input, self.missing);
        match message {
            Some(message) if self.opcode.is_data() => {
                message.stored.append_with(taken.len(), |bytes| unmask(taken, self.mask, bytes))?;
            }
            Some(_) | None => unmask(taken, self.mask, &mut self.control),
        }
        self.missing -= taken.len();
        self.mask.rotate_left(taken.len() % 4);
        Ok(())
    }
}

/// Decodes a buffer that contains exactly one binary message in one short frame, as heartbeats do. `None` means that a
/// [`Decoder`] must read the bytes.
pub fn read_short_message<'b>(bytes: &[u8], buffer: &'b mut [u8; CONTROL_BYTES as usize]) -> Option<&'b [u8]> {
    let [0x82, length, first, second, third, fourth, masked @ ..] = bytes else { return None };
    if usize::from(*length) != masked.len() | 0x80 {
        return None;
    }
    let message = buffer.get_mut(..masked.len())?;
    let mask = [first, second, third, fourth].into_iter().cycle();
    message.iter_mut().zip(masked).zip(mask).for_each(|((byte, masked), mask)| *byte = masked ^ mask);
    Some(message)
}

/// Removes up to `most` bytes from the front of `input` and returns them.
fn take_front<'i>(input: &mut &'i [u8], most: usize) -> &'i [u8] {
    let (taken, rest) = input.split_at(most.min(input.len()));
    *input = rest;
    taken
}

impl Opcode {
    /// Returns whether the payload belongs to a message.
    fn is_data(self) -> bool {
        matches!(self, Self::Continuation | Self::Text | Self::Binary)
    }
}

impl FrameHeader {
    /// Reads the missing bytes of the header. Returns the frame once the header is complete.
    fn fill(&mut self, input: &mut &[u8]) -> Result<Option<Frame>, WebSocketDecodeError> {
        loop {
            let missing = self.header_length() - self.filled;
            let taken = take_front(input, missing);
            self.bytes[self.filled..self.filled + taken.len()].copy_from_slice(taken);
            self.filled += taken.len();
            if taken.len() < missing {
                return Ok(None);
            }
            if self.filled > 2 {
                return self.frame().map(Some);
            }
            self.check_first_bytes()?;
        }
    }

    /// Returns the length of the header: 2 bytes until they show the full length.
    fn header_length(&self) -> usize {
        if self.filled < 2 {
            return 2;
        }
        match self.bytes[1] & 0x7f {
            126 => 2 + 2 + 4,
            127 => 2 + 8 + 4,
            _ => 2 + 4,
        }
    }

    /// Rejects errors that the first two bytes already show.
    fn check_first_bytes(&self) -> Result<(), WebSocketDecodeError> {
        let [first, second, ..] = self.bytes;
        let is_control = !opcode(first)?.is_data();
        if first & 0x70 != 0 {
            Err(Protocol("a reserved bit is set"))
        } else if second & 0x80 == 0 {
            Err(Protocol("a frame from a client is not masked"))
        } else if is_control && first & 0x80 == 0 {
            Err(Protocol("a control frame is fragmented"))
        } else if is_control && second & 0x7f > CONTROL_BYTES {
            Err(Protocol("a control frame has more than 125 bytes"))
        } else {
            Ok(())
        }
    }

    fn frame(&self) -> Result<Frame, WebSocketDecodeError> {
        let [first, second, ..] = self.bytes;
        let extended = &self.bytes[2..self.filled - 4];
        let length = extended.iter().fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte));
        let length = match second & 0x7f {
            126 if length < 126 => return Err(LENGTH_ENCODING),
            127 if length <= 0xffff || length >> 63 == 1 => return Err(LENGTH_ENCODING),
            126 | 127 => length,
            short => u64::from(short),
        };
        let mut mask = [0; 4];
        mask.copy_from_slice(&self.bytes[self.filled - 4..self.filled]);
        Ok(Frame {
            opcode: opcode(first)?,
            is_last: first & 0x80 != 0,
            mask,
            missing: usize::try_from(length).unwrap_or(usize::MAX),
            control: Vec::new(),
        })
    }
}

fn opcode(first: u8) -> Result<Opcode, WebSocketDecodeError> {
    Ok(match first & 0x0f {
        0x0 => Opcode::Continuation,
        0x1 => Opcode::Text,
        0x2 => Opcode::Binary,
        0x8 => Opcode::Close,
        0x9 => Opcode::Ping,
        0xa => Opcode::Pong,
        _ => return Err(Protocol("the opcode is not defined")),
    })
}

/// Unmasks bytes, and appends them to `into` (RFC 6455 §5.3).
fn unmask(masked: &[u8], mask: [u8; 4], into: &mut Vec<u8>) {
    let start = into.len();
    into.extend_from_slice(masked);
    // Four bytes at a time, so that the compiler can vectorize the loop.
    let mut quads = into[start..].chunks_exact_mut(4);
    for quad in &mut quads {
        for (byte, key) in quad.iter_mut().zip(mask) {
            *byte ^= key;
        }
    }
    for (byte, key) in quads.into_remainder().iter_mut().zip(mask) {
        *byte ^= key;
    }
}

/// Returns the code in the payload of a Close frame (RFC 6455 §5.5.1, §7.4).
fn close_code(payload: &[u8]) -> Result<Option<u16>, WebSocketDecodeError> {
    let (code, reason) = match payload {
        [] => return Ok(None),
        [_] => return Err(CLOSE_CODE),
        [high, low, reason @ ..] => (u16::from_be_bytes([*high, *low]), reason),
    };
    match code {
        1000..=1003 | 1007..=1014 | 3000..=4999 => {}
        _ => return Err(CLOSE_CODE),
    }
    std::str::from_utf8(reason).map_err(|_| Protocol("the reason in a Close frame is not UTF-8"))?;
    Ok(Some(code))
}

#[cfg(test)]
mod tests;

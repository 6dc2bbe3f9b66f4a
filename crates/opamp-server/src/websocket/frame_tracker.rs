//! Follows the frames on their way into tungstenite, which does not tell how much it holds.

use std::io::Cursor;

use smallvec::SmallVec;
use tokio_tungstenite::tungstenite::{
    Error,
    error::ProtocolError,
    protocol::frame::{FrameHeader, coding::OpCode},
};

/// The length of the longest header of a frame (RFC 6455 §5.2).
const HEADER_BYTES: usize = 14;

/// The length of the longest payload of a control frame (RFC 6455 §5.5).
const CONTROL_PAYLOAD_BYTES: u64 = 125;

/// The position in the frames of one client.
#[derive(Debug, Default)]
pub struct FrameTracker {
    /// The start of a header whose rest has not arrived.
    header: SmallVec<[u8; HEADER_BYTES]>,
    /// The missing bytes of the current frame.
    missing_payload: usize,
    /// The announced bytes of a message whose last frame has not begun.
    fragmented: Option<usize>,
    /// Messages and control frames whose last frame has begun, and that tungstenite has not returned.
    unreturned: usize,
    /// The announced bytes of the largest message. tungstenite allocates them at once, and never frees them.
    pub largest_message: usize,
    /// The number of frames that were not the last one of their message. The caller may reset it.
    pub fragments: u32,
}

impl FrameTracker {
    /// Follows the next bytes of the client. Fails for an undefined opcode, and for a long control frame.
    pub fn follow(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        loop {
            let payload = self.missing_payload.min(bytes.len());
            self.missing_payload -= payload;
            bytes = &bytes[payload..];
            if bytes.is_empty() {
                return Ok(());
            }
            bytes = self.follow_header(bytes)?;
        }
    }

    /// Returns the bytes after the header.
    fn follow_header<'b>(&mut self, bytes: &'b [u8]) -> Result<&'b [u8], Error> {
        let known = self.header.len();
        self.header.extend_from_slice(&bytes[..bytes.len().min(HEADER_BYTES - known)]);
        let mut cursor = Cursor::new(&self.header);
        let Some((header, length)) = FrameHeader::parse(&mut cursor)? else { return Ok(&[]) };
        let header_length = usize::try_from(cursor.position()).unwrap_or(HEADER_BYTES);
        self.header.clear();
        // tungstenite checks this only after it has stored the payload.
        if matches!(header.opcode, OpCode::Control(_)) && length > CONTROL_PAYLOAD_BYTES {
            return Err(ProtocolError::ControlFrameTooBig.into());
        }
        self.begin_frame(&header, usize::try_from(length).unwrap_or(usize::MAX));
        Ok(&bytes[header_length - known..])
    }

    fn begin_frame(&mut self, header: &FrameHeader, length: usize) {
        self.missing_payload = length;
        if header.is_final {
            self.unreturned += 1;
        } else {
            self.fragments += 1;
        }
        // A control frame may come between the fragments of a message.
        if let OpCode::Control(_) = header.opcode {
            return;
        }
        let message = self.fragmented.unwrap_or(0).saturating_add(length);
        self.largest_message = self.largest_message.max(message);
        self.fragmented = if header.is_final { None } else { Some(message) };
    }

    /// Records that tungstenite has returned a message or a control frame.
    pub fn message_returned(&mut self) {
        self.unreturned = self.unreturned.saturating_sub(1);
    }

    /// Returns whether the client has begun a frame or a message, and not finished it.
    pub fn is_within_message(&self) -> bool {
        !self.header.is_empty() || self.missing_payload > 0 || self.fragmented.is_some()
    }

    /// Returns whether tungstenite holds no byte of the client.
    pub fn is_drained(&self) -> bool {
        self.unreturned == 0 && !self.is_within_message()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::client::frame;

    #[test]
    fn stream_is_drained_only_after_the_last_byte_and_the_last_message() {
        // Two fragments of 70,000 bytes together, with a ping between them.
        let bytes = [frame(0x02, &[1; 300]), frame(0x89, b"?"), frame(0x80, &vec![2; 69_700])].concat();
        for chunk_size in [1, 7, 1024, usize::MAX] {
            let mut tracker = FrameTracker::default();
            let (last_byte, start) = bytes.split_last().unwrap();
            for chunk in start.chunks(chunk_size) {
                tracker.follow(chunk).unwrap();
                assert!(tracker.is_within_message(), "chunks of {chunk_size}");
            }
            tracker.follow(&[*last_byte]).unwrap();
            assert!(!tracker.is_within_message());
            assert_eq!((tracker.largest_message, tracker.fragments), (70_000, 1));
            tracker.message_returned();
            assert!(!tracker.is_drained(), "only the ping was returned");
            tracker.message_returned();
            assert!(tracker.is_drained());
        }
    }
}

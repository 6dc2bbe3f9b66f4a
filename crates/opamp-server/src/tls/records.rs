//! Encrypts and decrypts the records of one connection, without I/O.
//!
//! This module uses the unbuffered API of rustls. The buffered API, on which `tokio-rustls` builds, keeps 4 kB for each
//! idle connection. The buffers here exist only while they contain bytes.

use std::{io, mem};

use rustls::{
    CommonState,
    server::{ServerConnectionData, UnbufferedServerConnection},
    unbuffered::{ConnectionState, EncodeError, EncodeTlsData, EncryptError, UnbufferedStatus, WriteTraffic},
};
use tokio::io::ReadBuf;

/// Bytes that a peer may send without completing the handshake or a record with plaintext. 15,000 peers that never
/// complete them must not fill the memory. The largest record has 18,437 bytes (RFC 5246 §6.2.3). A `ClientHello`, or a
/// client's certificate with its chain, has a few thousand bytes.
const INCOMPLETE_DATA_BYTES: usize = 20 << 10;

/// The most bytes that a cipher suite adds to a record: header, nonce and tag (RFC 5288 §3).
const RECORD_OVERHEAD: usize = 5 + 8 + 16;

/// The TLS state of a connection, and the bytes that wait in both directions.
pub struct RecordLayer {
    connection: UnbufferedServerConnection,
    /// The start of a record or of a handshake message.
    incomplete: Vec<u8>,
    /// The bytes that count towards [`INCOMPLETE_DATA_BYTES`].
    bytes_without_progress: usize,
    /// Plaintext that did not fit into the reader's buffer.
    unread: Vec<u8>,
    /// Records that the socket has not accepted yet.
    unsent: Vec<u8>,
    /// How the input has ended: with `close_notify` or with an error.
    end: Option<Result<(), RecordError>>,
}

/// The error when the server cannot accept the records of a peer. It ends the connection in both directions.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RecordError {
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error("too much incomplete TLS data")]
    TooMuchIncompleteData,
    #[error("rustls is in an unexpected state")]
    UnexpectedState,
}

impl RecordLayer {
    pub fn new(connection: UnbufferedServerConnection) -> Self {
        let (incomplete, unread, unsent) = Default::default();
        Self { connection, incomplete, bytes_without_progress: 0, unread, unsent, end: None }
    }

    /// Returns the progress and the results of the handshake.
    pub fn state(&self) -> &CommonState {
        &self.connection
    }

    /// Returns whether the peer has sent `close_notify`, or the error that has ended the connection.
    pub fn has_peer_closed(&self) -> io::Result<bool> {
        match &self.end {
            Some(Err(error)) => Err(io::Error::new(io::ErrorKind::InvalidData, error.clone())),
            end => Ok(end.is_some()),
        }
    }

    /// Moves plaintext that [`Self::receive`] has kept into `plaintext`.
    pub fn read(&mut self, plaintext: &mut ReadBuf<'_>) {
        if !self.unread.is_empty() {
            self.unread = fill(plaintext, &self.unread).to_vec();
        }
    }

    /// Decrypts bytes from the peer into `plaintext`, and keeps what does not fit. Replies and alerts appear in
    /// [`Self::unsent`]. Do not call it after the input has ended.
    pub fn receive(&mut self, bytes: &mut [u8], plaintext: &mut ReadBuf<'_>) {
        self.bytes_without_progress += bytes.len();
        let result = match &mem::take(&mut self.incomplete)[..] {
            [] => self.process(bytes, plaintext),
            start => self.process(&mut [start, bytes].concat(), plaintext),
        };
        let Err(error) = result else { return };
        self.end = Some(Err(error));
        // rustls has queued an alert for most errors.
        while self.connection.wants_write()
            && let Ok(ConnectionState::EncodeTlsData(record)) = self.connection.process_tls_records(&mut []).state
            && encode(record, &mut self.unsent).is_ok()
        {}
    }

    /// Processes all complete records, and keeps the rest of the bytes.
    fn process(&mut self, mut bytes: &mut [u8], plaintext: &mut ReadBuf<'_>) -> Result<(), RecordError> {
        let was_handshaking = self.connection.is_handshaking();
        let (mut has_plaintext, mut is_done) = (false, false);
        while !is_done {
            let UnbufferedStatus { mut discard, state } = self.connection.process_tls_records(bytes);
            match state? {
                ConnectionState::ReadTraffic(mut records) => {
                    while let Some(record) = records.next_record().transpose()? {
                        discard += record.discard;
                        has_plaintext |= !record.payload.is_empty();
                        self.unread.extend_from_slice(fill(plaintext, record.payload));
                    }
                }
                ConnectionState::EncodeTlsData(record) => encode(record, &mut self.unsent)?,
                ConnectionState::TransmitTlsData(records) => records.done(),
                ConnectionState::PeerClosed => self.end = Some(Ok(())),
                ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) | ConnectionState::Closed => {
                    is_done = true;
                }
                _ => return Err(RecordError::UnexpectedState),
            }
            bytes = &mut bytes[discard..];
        }
        if has_plaintext || was_handshaking != self.connection.is_handshaking() {
            self.bytes_without_progress = bytes.len();
        }
        if self.bytes_without_progress > INCOMPLETE_DATA_BYTES {
            return Err(RecordError::TooMuchIncompleteData);
        }
        self.incomplete = bytes.to_vec();
        Ok(())
    }

    /// Encrypts plaintext into [`Self::unsent`].
    pub fn write(&mut self, plaintext: &[u8]) -> io::Result<()> {
        self.encrypt(plaintext.len(), |traffic, space| traffic.encrypt(plaintext, space))
    }

    /// Adds `close_notify` to [`Self::unsent`], unless the connection has failed or is already closed.
    #[expect(clippy::redundant_closure_for_method_calls, reason = "the method accepts only one lifetime")]
    pub fn close(&mut self) {
        let _ = self.encrypt(0, |traffic, space| traffic.queue_close_notify(space));
    }

    /// Lets `write` add a record with about `length` bytes of plaintext.
    fn encrypt(
        &mut self,
        length: usize,
        write: impl Fn(&mut WriteTraffic<'_, ServerConnectionData>, &mut [u8]) -> Result<usize, EncryptError>,
    ) -> io::Result<()> {
        self.has_peer_closed()?;
        // `receive` has processed all complete records, so rustls has nothing to discard.
        let state = self.connection.process_tls_records(&mut self.incomplete).state;
        let Ok(ConnectionState::WriteTraffic(mut traffic)) = state else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        let mut result = append(&mut self.unsent, length + RECORD_OVERHEAD, |space| write(&mut traffic, space));
        // A key update needs more space.
        if let Err(EncryptError::InsufficientSize(size)) = result {
            result = append(&mut self.unsent, size.required_size, |space| write(&mut traffic, space));
        }
        result.map_err(io::Error::other)
    }

    /// Returns the bytes that the caller must send to the peer.
    pub fn unsent(&self) -> &[u8] {
        &self.unsent
    }

    /// Returns the memory of all buffers in bytes.
    pub fn buffered_bytes(&self) -> usize {
        self.incomplete.capacity() + self.unread.capacity() + self.unsent.capacity()
    }

    /// Removes the first `length` bytes of [`Self::unsent`].
    pub fn mark_sent(&mut self, length: usize) {
        self.unsent = self.unsent[length..].to_vec();
    }
}

/// Copies as many bytes as fit, and returns the rest.
fn fill<'b>(buffer: &mut ReadBuf<'_>, bytes: &'b [u8]) -> &'b [u8] {
    let (fitting, rest) = bytes.split_at(bytes.len().min(buffer.remaining()));
    buffer.put_slice(fitting);
    rest
}

/// Appends a handshake record or an alert. rustls tells its size only in an error.
fn encode(mut record: EncodeTlsData<'_, ServerConnectionData>, unsent: &mut Vec<u8>) -> Result<(), RecordError> {
    let Err(EncodeError::InsufficientSize(size)) = record.encode(&mut []) else {
        return Err(RecordError::UnexpectedState);
    };
    append(unsent, size.required_size, |space| record.encode(space)).or(Err(RecordError::UnexpectedState))
}

/// Lets `write` append up to `limit` bytes.
fn append<E>(bytes: &mut Vec<u8>, limit: usize, write: impl FnOnce(&mut [u8]) -> Result<usize, E>) -> Result<(), E> {
    let start = bytes.len();
    bytes.resize(start + limit, 0);
    let written = write(&mut bytes[start..]);
    bytes.truncate(start + written.as_ref().unwrap_or(&0));
    written.map(drop)
}

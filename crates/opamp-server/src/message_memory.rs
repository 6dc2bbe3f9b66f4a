//! Memory for large messages, with one limit for all connections.

use std::{collections::BTreeMap, io, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

/// Maximum size of a small message, which needs none of the shared memory. Typical reports are smaller, and 15,000
/// connections with a small message each need less than 250 MB.
pub const SMALL_MESSAGE_BYTES: usize = 16 << 10;

/// Why a message cannot be stored.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum StoreError {
    /// The message exceeds the size limit (AMB-22).
    #[error("the message exceeds the limit of {0} bytes")]
    TooLarge(usize),
    /// Newer messages needed the memory of this one.
    #[error("too many large messages at once")]
    OutOfMemory,
}

/// The memory that all large messages share.
///
/// A new message never waits for an unfinished one. When the memory is full, the oldest unfinished message loses its
/// memory immediately. So a message is lost only if newer ones fill the whole memory before it is complete.
#[derive(Debug)]
pub struct MessageMemory {
    limit: usize,
    state: Mutex<MessageMemoryState>,
}

#[derive(Debug, Default)]
struct MessageMemoryState {
    /// Bytes in use by unfinished messages, and by complete messages that are still being processed or written.
    used: usize,
    next: u64,
    /// Unfinished messages, in the order in which they became large.
    unfinished: BTreeMap<u64, Vec<u8>>,
}

impl MessageMemory {
    /// Creates a memory of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self { limit, state: Mutex::default() }
    }

    /// Stores a compressed response until it is written. Returns `None` if more than a quarter of the memory would be
    /// in use, because responses cannot be dropped to free memory.
    pub fn store_response(self: &Arc<Self>, response: Vec<u8>) -> Option<Bytes> {
        if response.len() <= SMALL_MESSAGE_BYTES {
            return Some(response.into());
        }
        let mut state = self.state.lock();
        let used = state.used + response.capacity();
        (used <= self.limit / 4).then(|| {
            state.used = used;
            Bytes::from_owner(CompleteMessage { bytes: response, memory: Arc::clone(self) })
        })
    }

    /// Adds a message that is no longer small, and returns its number.
    fn add_unfinished(&self, bytes: Vec<u8>) -> u64 {
        let mut state = self.state.lock();
        let number = state.next;
        state.next += 1;
        state.used += bytes.capacity();
        state.unfinished.insert(number, bytes);
        number
    }

    /// Removes and returns the message with this number, unless it has lost its memory.
    fn remove_unfinished(&self, number: u64) -> Option<Vec<u8>> {
        self.state.lock().unfinished.remove(&number)
    }

    fn release(&self, capacity: usize) {
        self.state.lock().used -= capacity;
    }

    /// Returns the number of bytes in use.
    #[cfg(test)]
    pub fn used(&self) -> usize {
        self.state.lock().used
    }
}

impl MessageMemoryState {
    /// Returns the message with capacity for `total` bytes. Drops the oldest unfinished messages if this is necessary.
    fn grow(&mut self, number: u64, total: usize, most: usize, limit: usize) -> Result<&mut Vec<u8>, StoreError> {
        let current = self.unfinished.get(&number).ok_or(StoreError::OutOfMemory)?.capacity();
        let wanted = capacity(current, total, most);
        while self.used + (wanted - current) > limit {
            let (first, dropped) = self.unfinished.pop_first().ok_or(StoreError::OutOfMemory)?;
            self.used -= dropped.capacity();
            if first == number {
                return Err(StoreError::OutOfMemory);
            }
        }
        let bytes = self.unfinished.get_mut(&number).ok_or(StoreError::OutOfMemory)?;
        bytes.reserve_exact(wanted - bytes.len());
        self.used += bytes.capacity() - current;
        Ok(bytes)
    }
}

/// Returns the next capacity of a message that needs `total` bytes. The capacity doubles, so that few bytes are copied.
/// It grows only when data arrives: a peer that only announces a large message gets no memory for it.
fn capacity(current: usize, total: usize, most: usize) -> usize {
    if total <= current { current } else { total.max(current.saturating_mul(2)).min(most) }
}

/// A message that arrives in parts.
#[derive(Debug)]
pub struct MessageBuffer {
    memory: Arc<MessageMemory>,
    limit: usize,
    length: usize,
    storage: MessageStorage,
}

#[derive(Debug)]
enum MessageStorage {
    /// The bytes of a small message.
    Small(Vec<u8>),
    /// The number of a message in the shared memory.
    Shared(u64),
}

impl MessageBuffer {
    /// Creates an empty message that can grow to `limit` bytes.
    pub fn new(memory: &Arc<MessageMemory>, limit: usize) -> Self {
        Self { memory: Arc::clone(memory), limit, length: 0, storage: MessageStorage::Small(Vec::new()) }
    }

    /// Returns the number of bytes that have arrived.
    pub fn len(&self) -> usize {
        self.length
    }

    /// Appends bytes.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.append_with(bytes.len(), |stored| stored.extend_from_slice(bytes))
    }

    /// Appends `more` bytes. `write` must write exactly this number.
    pub fn append_with(&mut self, more: usize, write: impl FnOnce(&mut Vec<u8>)) -> Result<(), StoreError> {
        if more > self.limit - self.length {
            return Err(StoreError::TooLarge(self.limit));
        }
        let total = self.length + more;
        match &mut self.storage {
            MessageStorage::Small(bytes) if total <= SMALL_MESSAGE_BYTES => {
                bytes.reserve_exact(capacity(bytes.capacity(), total, SMALL_MESSAGE_BYTES) - bytes.len());
                write(bytes);
            }
            MessageStorage::Small(_) | MessageStorage::Shared(_) => {
                let number = self.move_to_shared_memory();
                write(self.memory.state.lock().grow(number, total, self.limit, self.memory.limit)?);
            }
        }
        self.length = total;
        Ok(())
    }

    /// Returns the complete message. Its memory is released with the last clone.
    pub fn finish(mut self) -> Result<Bytes, StoreError> {
        match std::mem::replace(&mut self.storage, MessageStorage::Small(Vec::new())) {
            MessageStorage::Small(bytes) => Ok(bytes.into()),
            MessageStorage::Shared(number) => {
                let bytes = self.memory.remove_unfinished(number).ok_or(StoreError::OutOfMemory)?;
                Ok(Bytes::from_owner(CompleteMessage { bytes, memory: Arc::clone(&self.memory) }))
            }
        }
    }

    /// Moves the message into the shared memory, unless it is already there, and returns its number.
    fn move_to_shared_memory(&mut self) -> u64 {
        let number = match &mut self.storage {
            MessageStorage::Shared(number) => return *number,
            MessageStorage::Small(bytes) => self.memory.add_unfinished(std::mem::take(bytes)),
        };
        self.storage = MessageStorage::Shared(number);
        number
    }
}

impl Drop for MessageBuffer {
    fn drop(&mut self) {
        if let MessageStorage::Shared(number) = self.storage
            && let Some(bytes) = self.memory.remove_unfinished(number)
        {
            self.memory.release(bytes.capacity());
        }
    }
}

impl io::Write for MessageBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Complete data in the shared memory.
struct CompleteMessage {
    bytes: Vec<u8>,
    memory: Arc<MessageMemory>,
}

impl AsRef<[u8]> for CompleteMessage {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for CompleteMessage {
    fn drop(&mut self) {
        self.memory.release(self.bytes.capacity());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1 << 10;

    /// Returns an unfinished message with `length` bytes.
    fn begun(memory: &Arc<MessageMemory>, length: usize) -> MessageBuffer {
        let mut stored = MessageBuffer::new(memory, 1 << 20);
        stored.append(&vec![7; length]).unwrap();
        stored
    }

    #[test]
    fn message_memory_grows_with_received_bytes_and_is_freed_with_the_last_clone() {
        const LIMIT: usize = 100_000;
        let memory = Arc::new(MessageMemory::new(150_000));
        let mut stored = MessageBuffer::new(&memory, LIMIT);
        for (length, used) in
            [(16_384, 0), (16_385, 32_768), (32_768, 32_768), (32_769, 65_536), (65_537, LIMIT), (LIMIT, LIMIT)]
        {
            stored.append(&vec![7; length - stored.len()]).unwrap();
            assert_eq!(memory.used(), used, "{length} bytes");
        }
        assert_eq!(stored.append(b"x"), Err(StoreError::TooLarge(LIMIT)));
        let bytes = stored.finish().unwrap();
        let part = bytes.slice(1..2);
        drop(bytes);
        assert_eq!(memory.used(), LIMIT);
        drop(part);
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn newest_message_evicts_the_oldest_unfinished_message() {
        let memory = Arc::new(MessageMemory::new(100 * KIB));
        let [small, mut first, second] = [KIB, 30 * KIB, 30 * KIB].map(|length| begun(&memory, length));
        let newest = begun(&memory, 50 * KIB);
        assert_eq!(memory.used(), (30 + 50) * KIB);
        assert_eq!(first.append(b"x"), Err(StoreError::OutOfMemory));
        for (kept, length) in [(small, KIB), (second, 30 * KIB), (newest, 50 * KIB)] {
            assert_eq!(kept.finish().map(|bytes| bytes.len()), Ok(length));
        }
        drop(first);
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn a_finished_message_keeps_its_memory() {
        let memory = Arc::new(MessageMemory::new(100 * KIB));
        let finished = begun(&memory, 60 * KIB).finish().unwrap();
        let mut late = MessageBuffer::new(&memory, 1 << 20);
        assert_eq!(late.append(&vec![7; 50 * KIB]), Err(StoreError::OutOfMemory));
        assert_eq!((late.finish(), finished.len()), (Err(StoreError::OutOfMemory), 60 * KIB));
        assert_eq!(memory.used(), 60 * KIB);
    }

    #[test]
    fn compressed_responses_use_at_most_a_quarter_of_message_memory() {
        let memory = Arc::new(MessageMemory::new(100 * KIB));
        let response = || vec![7; 20 * KIB];
        let kept = memory.store_response(response());
        assert!(kept.is_some() && memory.store_response(response()).is_none());
        assert!(
            memory.store_response(vec![7; SMALL_MESSAGE_BYTES]).is_some(),
            "a small response needs no shared memory"
        );
        drop(kept);
        assert!(memory.store_response(response()).is_some());
    }
}

//! A message that arrives in parts. Its client pays for the memory.

use std::io;

use bytes::Bytes;
use opamp::memory::{MemoryAccount, OverBudget, Reservation};

/// A buffer of this size is part of what each connection pays. So an open WebSocket can always carry heartbeats and
/// short reports.
pub const FREE_BYTES: usize = 1 << 10;

/// Why a message cannot be stored.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum StoreError {
    /// The message exceeds the size limit (AMB-22).
    #[error("the message exceeds the limit of {0} bytes")]
    TooLarge(usize),
    /// The client has too much memory already.
    #[error("this client has used up its share of the server's memory; try again later")]
    OverBudget(#[from] OverBudget),
}

/// A message that arrives in parts.
#[derive(Debug)]
pub struct MessageBuffer {
    bytes: Vec<u8>,
    limit: usize,
    reservation: Reservation,
}

impl MessageBuffer {
    /// Creates an empty message that can grow to `limit` bytes.
    pub fn new(account: &MemoryAccount, limit: usize) -> Self {
        Self { bytes: Vec::new(), limit, reservation: account.empty() }
    }

    /// Returns the number of bytes that have arrived.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Appends bytes.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        let more = bytes.len();
        if more > self.limit - self.len() {
            return Err(StoreError::TooLarge(self.limit));
        }
        let total = self.len() + more;
        if total > self.bytes.capacity() {
            // The capacity doubles, so that few bytes are copied. It grows only when data arrives: a peer that only
            // announces a large message gets no memory for it.
            let capacity = total.max(self.bytes.capacity().saturating_mul(2)).min(self.limit);
            self.reservation.resize_in_transit(capacity.saturating_sub(FREE_BYTES))?;
            self.bytes.reserve_exact(capacity - self.len());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    /// Returns the complete message. Its memory is released with the last clone.
    pub fn finish(self) -> Bytes {
        self.reservation.attach(self.bytes)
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

#[cfg(test)]
mod tests {
    use opamp::{memory::MemoryBudget, shares::ShareKey};

    use super::*;

    #[test]
    fn short_message_fits_even_without_any_budget() {
        let mut message = MessageBuffer::new(&MemoryBudget::new(0).account(ShareKey::default()), 1 << 20);
        assert_eq!(message.append(&[1; FREE_BYTES]), Ok(()));
        assert_eq!(message.append(&[1]), Err(StoreError::OverBudget(OverBudget)));
    }

    #[test]
    fn message_holds_its_memory_until_the_last_slice_is_dropped() {
        let budget = MemoryBudget::new(1 << 20);
        let mut message = MessageBuffer::new(&budget.account(ShareKey::default()), 50_000);
        message.append(&vec![1; 50_000]).unwrap();
        assert_eq!(message.append(&[1]), Err(StoreError::TooLarge(50_000)));
        let slice = message.finish().slice(..1);
        assert_eq!(budget.used(), 50_000 - FREE_BYTES);
        drop(slice);
        assert_eq!(budget.used(), 0);
    }
}

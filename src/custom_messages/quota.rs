//! Limits the memory and the requests that the messages of one namespace use, so that it cannot block other namespaces.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use opamp::{InstanceUid, messages::CustomMessage, session::custom::CustomMessageError};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum size of the waiting messages of one namespace in one direction, in bytes.
const MEMORY_LIMIT: usize = 16 << 20;
/// What a message needs besides its data, in bytes. It limits the number of empty messages.
const OVERHEAD: usize = 1 << 10;
/// Maximum number of concurrent requests to the sinks of one namespace.
const REQUEST_LIMIT: usize = 32;

/// The same number of permits for each namespace.
#[derive(Default)]
pub(super) struct NamespaceQuota<const PERMITS: usize>(Mutex<HashMap<String, Arc<Semaphore>>>);

pub(super) type MemoryQuota = NamespaceQuota<MEMORY_LIMIT>;
pub(super) type RequestQuota = NamespaceQuota<REQUEST_LIMIT>;

impl<const PERMITS: usize> NamespaceQuota<PERMITS> {
    pub(super) fn of(&self, namespace: &str) -> Arc<Semaphore> {
        let mut namespaces = self.0.lock();
        if !namespaces.contains_key(namespace) {
            namespaces.retain(|_, permits| Arc::strong_count(permits) > 1);
        }
        Arc::clone(namespaces.entry(namespace.into()).or_insert_with(|| Arc::new(Semaphore::new(PERMITS))))
    }
}

impl MemoryQuota {
    /// Returns a message that uses quota until it is dropped. Copies the data, because it is a slice of a larger buffer.
    pub(super) fn reserve(&self, namespace: &str, message: CustomMessage) -> Option<CustomMessage> {
        let size = u32::try_from(message.data.len() + OVERHEAD).ok()?;
        let permit = self.of(namespace).try_acquire_many_owned(size).ok()?;
        let data = Bytes::from_owner(ReservedBytes { bytes: message.data.to_vec(), _permit: permit });
        Some(CustomMessage { data, ..message })
    }
}

struct ReservedBytes {
    bytes: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

type SendToAgent = Box<dyn Fn(&str, InstanceUid, CustomMessage) -> Result<(), CustomMessageError> + Send + Sync>;

/// Sends messages to the agents of this replica, within the quota of their namespace.
pub struct LocalAgents {
    send: SendToAgent,
    memory: MemoryQuota,
}

impl LocalAgents {
    pub fn new(send: SendToAgent) -> Arc<Self> {
        Arc::new(Self { send, memory: MemoryQuota::default() })
    }

    pub(super) fn send(
        &self,
        namespace: &str,
        uid: InstanceUid,
        message: CustomMessage,
    ) -> Result<(), CustomMessageError> {
        (self.send)(namespace, uid, self.memory.reserve(namespace, message).ok_or(CustomMessageError::QueueFull)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_memory_quota_blocks_only_its_namespace_until_a_message_is_dropped() {
        for (size, expected) in [(0, 16 * 1024), (1 << 20, 15)] {
            let quota = MemoryQuota::default();
            let message = CustomMessage { data: vec![0; size].into(), ..CustomMessage::default() };
            let reserve = |namespace| quota.reserve(namespace, message.clone());
            let mut waiting: Vec<_> = (0..20_000).map_while(|_| reserve("shop")).collect();
            assert_eq!(waiting.len(), expected);
            assert!(reserve("bank").is_some() && reserve("shop").is_none());
            waiting.pop();
            assert!(reserve("shop").is_some());
        }
    }
}

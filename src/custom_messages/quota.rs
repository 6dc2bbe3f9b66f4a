//! Limits the memory of waiting messages, so that a burst in one fleet does not displace the messages of another.

use std::sync::Arc;

use opamp::{
    InstanceUid, memory::MemoryBudget, messages::CustomMessage, session::custom::CustomMessageError, shares::ShareKey,
};

/// Maximum size of the waiting messages of one fleet in one direction, in bytes. More would only wait longer.
const MEMORY_LIMIT: usize = 16 << 20;

/// What a message needs besides its data, in bytes. It limits the number of empty messages.
const OVERHEAD: usize = 1 << 10;

/// Returns a message that `payer` pays for until it is dropped, or `None` if it does not fit. Copies the data, because
/// it is a slice of a larger buffer.
pub(super) fn reserve(budget: &MemoryBudget, payer: ShareKey, message: CustomMessage) -> Option<CustomMessage> {
    let (account, size) = (budget.account(payer), message.data.len() + OVERHEAD);
    if account.used() + size > MEMORY_LIMIT {
        return None;
    }
    let data = account.reserve(size).ok()?.attach(message.data.to_vec());
    Some(CustomMessage { data, ..message })
}

type SendToAgent = Box<dyn Fn(&str, InstanceUid, CustomMessage) -> Result<(), CustomMessageError> + Send + Sync>;

/// Sends messages to the agents of this replica, within the quota of their sender.
pub struct LocalAgents {
    send: SendToAgent,
    budget: MemoryBudget,
}

impl LocalAgents {
    pub fn new(send: SendToAgent, budget: MemoryBudget) -> Arc<Self> {
        Arc::new(Self { send, budget })
    }

    /// Sends a message to an agent in this namespace. `sender` names who pays for it while it waits.
    pub(super) fn send(
        &self,
        sender: &str,
        namespace: &str,
        uid: InstanceUid,
        message: CustomMessage,
    ) -> Result<(), CustomMessageError> {
        let payer = ShareKey::of(&format!("messages from {sender} to {namespace}"), Some(namespace));
        (self.send)(namespace, uid, reserve(&self.budget, payer, message).ok_or(CustomMessageError::QueueFull)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_blocks_only_its_fleet_until_a_message_is_dropped() {
        for (size, expected) in [(0, 16 * 1024), (1 << 20, 15)] {
            let budget = MemoryBudget::new(512 << 20);
            let message = CustomMessage { data: vec![0; size].into(), ..CustomMessage::default() };
            let reserve = |fleet| reserve(&budget, ShareKey::of(fleet, Some("shop")), message.clone());
            let mut waiting: Vec<_> = (0..20_000).map_while(|_| reserve("loud")).collect();
            assert_eq!(waiting.len(), expected);
            assert!(reserve("quiet").is_some() && reserve("loud").is_none());
            waiting.pop();
            assert!(reserve("loud").is_some());
        }
    }
}

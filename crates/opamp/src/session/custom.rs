//! Custom capabilities and custom messages.

use super::{Session, one_time::OneTimeMessage, reply::ServerMessageFields};
use crate::messages::{CustomCapabilities, CustomMessage};

/// Maximum number of messages that wait for one agent. An agent that polls every 30 s needs 8 minutes for them.
const QUEUE_LIMIT: usize = 16;

/// Why the server cannot send a custom message.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CustomMessageError {
    /// The agent is not connected.
    #[error("the agent is not connected")]
    AgentOffline,
    /// The server does not support the capability for this agent.
    #[error("the server does not offer this capability to the agent")]
    UnknownToServer,
    /// The agent does not support the capability (CUS-03).
    #[error("the agent has not announced this capability")]
    UnknownToAgent,
    /// Too many messages wait.
    #[error("too many messages wait for delivery")]
    QueueFull,
}

impl Session {
    /// Sets the server's custom capabilities for the agent, until it disconnects (CUS-01). Returns whether they have
    /// changed. [`Self::push`] or the next reply then contains them.
    pub fn set_custom_capabilities<'a>(&mut self, names: impl Iterator<Item = &'a str> + Clone) -> bool {
        let previous = self.queue.iter().flat_map(|queue| &queue.custom_capabilities).flat_map(|(names, _)| names);
        let is_changed = self.channel().is_some() && previous.map(String::as_str).ne(names.clone());
        if is_changed {
            self.queue.get_or_insert_default().custom_capabilities = Some((names.map(String::from).collect(), false));
        }
        is_changed
    }

    /// Queues a message for [`Self::push`] or the next replies (CUS-06).
    pub fn send_custom_message(&mut self, message: CustomMessage) -> Result<(), CustomMessageError> {
        self.channel().ok_or(CustomMessageError::AgentOffline)?;
        let queue = self.queue.as_deref_mut().ok_or(CustomMessageError::UnknownToServer)?;
        if !queue.custom_capabilities.iter().any(|(names, _)| names.contains(&message.capability)) {
            return Err(CustomMessageError::UnknownToServer);
        }
        if !self.record.custom_capabilities.contains(&message.capability) {
            return Err(CustomMessageError::UnknownToAgent);
        }
        if queue.waiting.iter().filter(|it| matches!(it, OneTimeMessage::Custom(_))).count() >= QUEUE_LIMIT {
            return Err(CustomMessageError::QueueFull);
        }
        queue.waiting.push_back(OneTimeMessage::Custom(message));
        Ok(())
    }

    /// Returns the custom capabilities if they are new, or accompany the server's other capabilities (CUS-02, AMB-38).
    pub(super) fn due_custom_capabilities(&mut self, fields: &ServerMessageFields) -> Option<CustomCapabilities> {
        let (names, is_announced) = self.queue.as_mut()?.custom_capabilities.as_mut()?;
        let is_due = !std::mem::replace(is_announced, true) || fields.capabilities != 0;
        is_due.then(|| CustomCapabilities { capabilities: names.clone() })
    }

    /// Removes the waiting messages whose capability the server or the agent has withdrawn.
    pub(super) fn cancel_unsupported_custom_messages(&mut self) {
        let Some(queue) = self.queue.as_deref_mut() else { return };
        let Some((names, _)) = &queue.custom_capabilities else { return };
        let is_supported = |name: &String| names.contains(name) && self.record.custom_capabilities.contains(name);
        queue.waiting.retain(|it| !matches!(it, OneTimeMessage::Custom(it) if !is_supported(&it.capability)));
    }
}

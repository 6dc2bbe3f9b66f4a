//! Custom capabilities and custom messages.
//!
//! Unlike one-time messages, a custom message shares a `ServerToAgent` with other content. So a steady stream of them
//! does not delay the offers for an agent that polls.

use std::collections::VecDeque;

use super::{
    Session,
    effects::{Effects, ProcessedMessage, SenderKind},
    reply::ServerMessageFields,
};
use crate::{
    channel::Channel,
    messages::{CustomCapabilities, CustomMessage},
    offers::history::OfferTrigger,
};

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

/// The custom capabilities and messages for one agent. The session drops them when the agent disconnects.
#[derive(Debug, Default)]
pub(super) struct CustomOutbox {
    capabilities: Vec<String>,
    is_announced: bool,
    waiting: VecDeque<CustomMessage>,
    /// The message in the last reply. A retransmission gets it again (RTY-02).
    last_reply: Option<CustomMessage>,
}

impl CustomOutbox {
    /// Adds what is due to a message. The list accompanies the server's other capabilities (CUS-02, AMB-38).
    fn add_to(&mut self, fields: &mut ServerMessageFields, of_agent: &[String], trigger: OfferTrigger) {
        if !std::mem::replace(&mut self.is_announced, true) || fields.capabilities != 0 {
            fields.custom_capabilities = Some(CustomCapabilities { capabilities: self.capabilities.clone() });
        }
        self.waiting.retain(|it| self.capabilities.contains(&it.capability) && of_agent.contains(&it.capability));
        let repeated = self.last_reply.take().filter(|_| trigger == OfferTrigger::ReplyToRetransmission);
        fields.custom_message = repeated.or_else(|| self.waiting.pop_front());
        if trigger != OfferTrigger::Push {
            self.last_reply.clone_from(&fields.custom_message);
        }
    }
}

impl Session {
    /// Sets the server's custom capabilities for the agent, until it disconnects (CUS-01). Returns whether they have
    /// changed. [`Self::push`] or the next reply then contains them.
    pub fn set_custom_capabilities<'a>(&mut self, names: impl Iterator<Item = &'a String> + Clone) -> bool {
        let previous = self.custom.iter().flat_map(|custom| &custom.capabilities);
        let is_changed = self.channel().is_some() && previous.ne(names.clone());
        if is_changed {
            let custom = self.custom.get_or_insert_default();
            (custom.capabilities, custom.is_announced) = (names.cloned().collect(), false);
        }
        is_changed
    }

    /// Queues a message for [`Self::push`] or the next replies (CUS-06).
    pub fn send_custom_message(&mut self, message: CustomMessage) -> Result<(), CustomMessageError> {
        self.channel().ok_or(CustomMessageError::AgentOffline)?;
        let custom = self.custom.as_mut().filter(|custom| custom.capabilities.contains(&message.capability));
        let custom = custom.ok_or(CustomMessageError::UnknownToServer)?;
        if !self.record.custom_capabilities.contains(&message.capability) {
            return Err(CustomMessageError::UnknownToAgent);
        }
        if custom.waiting.len() >= QUEUE_LIMIT {
            return Err(CustomMessageError::QueueFull);
        }
        custom.waiting.push_back(message);
        Ok(())
    }

    /// Adds the custom capabilities and the next custom message, if they are due.
    pub(super) fn with_custom(
        &mut self,
        mut fields: ServerMessageFields,
        trigger: OfferTrigger,
    ) -> ServerMessageFields {
        if let Some(custom) = &mut self.custom {
            custom.add_to(&mut fields, &self.record.custom_capabilities, trigger);
        }
        fields
    }

    /// Returns whether a reply has custom content that the next reply does not repeat.
    pub(super) fn has_custom_content(&self, fields: &ServerMessageFields) -> bool {
        fields.custom_message.is_some() || fields.custom_capabilities.is_some() && self.channel() != Some(Channel::Http)
    }

    /// Sends changed custom capabilities and all waiting custom messages.
    pub(super) fn push_custom(&mut self, channel: Channel, effects: &mut Effects) {
        loop {
            let fields = self.with_custom(ServerMessageFields::default(), OfferTrigger::Push);
            if fields.custom_capabilities.is_none() && fields.custom_message.is_none() {
                return;
            }
            effects.send.push((channel, fields.encode(self.uid)));
        }
    }
}

impl ProcessedMessage {
    /// Returns whether the agent of the session sent this message for the first time. Only then may the caller act on
    /// a custom message in it (RTY-03).
    #[must_use]
    pub fn is_new(&self) -> bool {
        match &self.kind {
            SenderKind::Agent(message) => !message.is_repeated,
            SenderKind::Disconnecting(_) => true,
            SenderKind::Other(_) => false,
        }
    }
}

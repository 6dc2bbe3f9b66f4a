//! Messages that an agent gets once. They wait in one queue, which a push or the next replies drain.

use std::collections::VecDeque;

use super::{
    Session,
    duplicate_uid::Sender,
    effects::{Effects, ReidentificationReason},
    presence::SessionEnd,
    reply::{MessageRefusal, Outbound, ServerMessageFields, assign_new_uid, refuse},
};
use crate::{
    channel::Channel,
    messages::{AgentToServer, CustomMessage, ServerToAgent},
    offers::history::OfferTrigger,
    reports::Continuity,
    time::Now,
};

/// A message that its recipient must act on only once.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum OneTimeMessage {
    /// A new instance UID, because another agent has the same one (DUP-03, S2A-04). It ends the session.
    NewUid,
    /// The refusal of a certificate request, with a reason for users that contains no secrets (CSR-07, AMB-29).
    CertificateRefusal(String),
    /// A custom message (CUS-06).
    Custom(CustomMessage),
    /// The command to restart (CMD-01).
    Restart,
}

/// When a one-time message leaves the queue.
#[derive(Clone, Copy, Eq, PartialEq)]
enum QueuePriority {
    /// Before the offers, and without other content.
    Urgent,
    /// Together with the offers, so that a steady stream does not delay them for an agent that polls.
    Normal,
    /// When the server has nothing else to send (AMB-07). A retransmission does not get it again (CMD-04), because the
    /// first message of a restarted agent can look like one.
    Last,
}

impl OneTimeMessage {
    fn priority(&self) -> QueuePriority {
        match self {
            Self::NewUid | Self::CertificateRefusal(_) => QueuePriority::Urgent,
            Self::Custom(_) => QueuePriority::Normal,
            Self::Restart => QueuePriority::Last,
        }
    }

    /// Takes the one-time message that an agent has sent along with its report.
    pub(super) fn take_from(message: &mut AgentToServer) -> Option<Self> {
        message.custom_message.take().map(Self::Custom)
    }
}

/// The one-time messages of one agent.
#[derive(Debug, Default)]
pub(super) struct OneTimeQueue {
    pub(super) waiting: VecDeque<OneTimeMessage>,
    /// The message in the last reply. A retransmission gets it again (RTY-02).
    last_reply: Option<OneTimeMessage>,
    /// The server's custom capabilities on this connection, and whether the agent knows them.
    pub(super) custom_capabilities: Option<(Vec<String>, bool)>,
}

/// The caller's decision about a certificate request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CertificateAnswer {
    /// A later offer will contain the certificate, unless a refusal follows (AMB-29).
    Pending,
    /// The current offer contains the certificate. The session repeats it unless the agent reports its hash (CSR-08).
    Offered,
    /// The agent gets no certificate, for this reason.
    Refused(String),
}

impl Session {
    /// Queues a message for [`Self::push`] or the next reply, unless the same message already waits.
    pub fn enqueue(&mut self, message: OneTimeMessage) {
        let queue = self.queue.get_or_insert_default();
        if !queue.waiting.contains(&message) {
            queue.waiting.push_back(message);
        }
    }

    /// Removes the messages that no longer apply.
    pub(super) fn cancel(&mut self, is_obsolete: fn(&OneTimeMessage) -> bool) {
        if let Some(queue) = &mut self.queue {
            queue.waiting.retain(|message| !is_obsolete(message));
            queue.last_reply.take_if(|message| is_obsolete(message));
        }
    }

    /// Removes what was only for the connection that has ended.
    pub(super) fn cancel_for_connection(&mut self) {
        self.cancel(|message| matches!(message, OneTimeMessage::Custom(_)));
        self.queue.iter_mut().for_each(|queue| queue.custom_capabilities = None);
        self.free_empty_queue();
    }

    fn free_empty_queue(&mut self) {
        self.queue.take_if(|it| it.waiting.is_empty() && it.last_reply.is_none() && it.custom_capabilities.is_none());
    }

    /// Returns the next urgent message for the connected agent.
    pub(super) fn dequeue_urgent(
        &mut self,
        trigger: OfferTrigger,
        now: Now,
        effects: &mut Effects,
    ) -> Option<Outbound> {
        let presence = self.presence?;
        let sender = Sender { channel: presence.channel, message: self.last_message, remote: presence.remote };
        Some(match &self.dequeue(QueuePriority::Urgent, trigger)? {
            OneTimeMessage::NewUid => {
                let to = self.reidentify(sender, ReidentificationReason::Duplicate, now, effects);
                self.mark_disconnected(SessionEnd::Reidentified, now, effects);
                assign_new_uid(self.uid, to)
            }
            OneTimeMessage::CertificateRefusal(reason) => {
                refuse(Some(self.uid), &MessageRefusal::Certificate { reason })
            }
            OneTimeMessage::Custom(_) | OneTimeMessage::Restart => return None,
        })
    }

    /// Returns what the queue adds to a message with these fields.
    pub(super) fn dequeue_for(
        &mut self,
        fields: &ServerMessageFields,
        trigger: OfferTrigger,
    ) -> Option<Box<ServerToAgent>> {
        self.queue.as_ref()?;
        self.cancel_unsupported_custom_messages();
        let mut added =
            ServerToAgent { custom_capabilities: self.due_custom_capabilities(fields), ..Default::default() };
        // Each HTTP reply repeats the capabilities.
        let has_news = added.custom_capabilities.is_some() && self.channel() != Some(Channel::Http);
        let is_idle = !has_news && fields.flags == 0 && fields.offers.0.iter().all(Option::is_none);
        let next = self.dequeue(QueuePriority::Normal, trigger);
        match next.or_else(|| is_idle.then(|| self.dequeue(QueuePriority::Last, trigger))?) {
            Some(OneTimeMessage::Custom(message)) => added.custom_message = Some(message),
            Some(OneTimeMessage::Restart) => {
                self.continuity = Continuity::Broken;
                added = self.restart_command().unwrap_or(added);
            }
            Some(OneTimeMessage::NewUid | OneTimeMessage::CertificateRefusal(_)) | None => {}
        }
        self.free_empty_queue();
        (added != ServerToAgent::default()).then(|| Box::new(added))
    }

    fn dequeue(&mut self, priority: QueuePriority, trigger: OfferTrigger) -> Option<OneTimeMessage> {
        let OneTimeQueue { waiting, last_reply, .. } = self.queue.as_deref_mut()?;
        let previous = last_reply.take_if(|it| it.priority() == priority);
        let repeated = previous.filter(|_| trigger == OfferTrigger::ReplyToRetransmission);
        let message = repeated.or_else(|| waiting.remove(waiting.iter().position(|it| it.priority() == priority)?))?;
        *last_reply = (trigger != OfferTrigger::Push && priority != QueuePriority::Last).then(|| message.clone());
        Some(message)
    }
}

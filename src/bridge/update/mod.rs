//! Decisions about one agent. They run while the agent is locked, change only its state, and return actions.
//!
//! | file | decides about |
//! |---|---|
//! | `messages` | messages, pushes, pongs and closed WebSockets |
//! | `connection` | what follows when the session moves the agent to another connection |
//! | `access` | which client may use the instance UID, and when the agent loses its access |
//! | `audit` | the audit lines about these decisions |
//! | `offers` | the agent's fleet, its approval, and what it gets |
//! | `effective_config` | when the agent's effective configuration is stored or requested |
//! | `certificate_requests` | certificate requests |
//! | `commands` | what users request in the spec of the agent |
//! | `data_flow` | reports about the agent's data |
//! | `facts` | what the leader is told about the agent |
//! | `objects` | changes in the cluster, and claims of other replicas |

mod access;
mod audit;
pub mod certificate_requests;
mod commands;
mod connection;
mod data_flow;
mod effective_config;
mod facts;
mod messages;
mod objects;
mod offers;

use std::sync::Arc;

use opamp::{
    InstanceUid,
    messages::CustomMessage,
    session::{Changed, Channel, Effects, Outbound, Reidentified, Session},
    time::Now,
    violation::Violation,
};
use opamp_operator_core::fleets::offers::remote_config::AgentFiles;
use opamp_server::CloseReason;

use self::{connection::ConnectionPeriod, facts::Heard};
use super::{
    actions::{AgentAction, AgentActions},
    agent_state::AgentState,
    client::AgentClient,
    connections::Detachment,
    inputs::AgentInputs,
};
use crate::agents::writer::queue::Urgency;

/// One decision about an agent.
pub struct AgentUpdate<'a> {
    state: &'a mut AgentState,
    inputs: &'a AgentInputs<'a>,
    /// The client whose connection causes the decision.
    sender: Option<&'a AgentClient>,
    uid: InstanceUid,
    now: Now,
    /// The last connection of the agent that this decision has seen in the session.
    period: Option<ConnectionPeriod>,
    /// How urgently the status must be written, if at all.
    urgency: Option<Urgency>,
    /// Whether the facts may have changed, although the status needs no write.
    needs_facts: bool,
    /// Whether this decision sends an offer.
    has_offered: bool,
    /// What the agent has sent for this decision.
    heard: Heard,
    /// Whether the session may have something new to send.
    needs_push: bool,
    /// The files that the bridge has rendered for this decision.
    rendered: Option<Arc<AgentFiles>>,
    /// What the agent has just reported about its data.
    flow_report: Option<CustomMessage>,
    actions: AgentActions,
}

impl<'a> AgentUpdate<'a> {
    pub fn begin(state: &'a mut AgentState, inputs: &'a AgentInputs<'a>, sender: Option<&'a AgentClient>) -> Self {
        state.begin_decision();
        Self {
            uid: state.session.uid(),
            period: ConnectionPeriod::of(&state.session),
            state,
            inputs,
            sender,
            now: inputs.now,
            urgency: None,
            needs_facts: false,
            has_offered: false,
            heard: Heard::Nothing,
            needs_push: false,
            rendered: None,
            flow_report: None,
            actions: AgentActions::default(),
        }
    }

    /// Ends the decision and returns its actions.
    pub fn finish(mut self) -> AgentActions {
        self.backdate_disconnect();
        self.update_facts();
        self.schedule_commands();
        self.state.record_memory();
        self.state.clients.retain_known_to(&self.state.session);
        let channel = self.state.session.channel();
        if channel.is_none() {
            self.state.status.release_if_lost(self.now.instant);
        }
        if self.state.status.is_released() {
            self.state.free_memory();
        }
        if let Some(urgency) = self.urgency_of_write() {
            self.act(AgentAction::WriteStatus(urgency));
        }
        // An agent that polls gets what is due with its next reply.
        if self.needs_push
            && let Some(Channel::WebSocket(socket)) = channel
        {
            self.act(AgentAction::Wake(socket));
        }
        if let Some(deadline) = self.state.schedule_deadline() {
            self.act(AgentAction::SetDeadline(deadline));
        }
        self.actions
    }

    /// An agent that is found gone right after a stall may have left at its beginning. Its facts and its object must both
    /// say so, because the leader takes whichever it gets first.
    fn backdate_disconnect(&mut self) {
        let has_just_left =
            self.state.session.presence().and_then(|it| it.end).is_some_and(|(at, _)| at == self.now.wall);
        if has_just_left && let Some(last_seen) = self.inputs.stalls.unread_since(self.now) {
            self.state.session.backdate_end(last_seen);
        }
    }

    fn urgency_of_write(&self) -> Option<Urgency> {
        let urgency = self.urgency?;
        if !self.state.status.is_ours() {
            return None;
        }
        // Its problems come before its other changes, but not before the agents of other clients.
        if self.state.has_low_priority(self.inputs.client_size) {
            return Some(if self.state.has_problem() { Urgency::Connection } else { Urgency::Other });
        }
        // The update may be the reason why the agent has left.
        if urgency == Urgency::Connection && self.state.has_problem() {
            return Some(Urgency::Failure);
        }
        Some(urgency)
    }

    fn act(&mut self, action: AgentAction) {
        self.actions.list.push(action);
    }

    /// Schedules a write of the agent's status, if this replica owns it at the end of the decision.
    fn write(&mut self, urgency: Urgency) {
        // A smaller value is more urgent.
        if self.urgency.is_none_or(|scheduled| urgency < scheduled) {
            self.urgency = Some(urgency);
        }
    }

    /// Calls the session, and converts its effects to actions. Returns the rule that a message has violated.
    fn apply(&mut self, call: impl FnOnce(&mut Session, Now) -> Effects) -> Option<Violation> {
        let Effects { send, has_offer, ping, dead_socket, changed, effective_config, reidentified, violation } =
            call(&mut self.state.session, self.now);
        self.has_offered |= has_offer;
        // These actions come first, because a client may use its new instance UID as soon as it has the message.
        for reidentified in reidentified {
            self.record_new_uid(reidentified);
        }
        for (channel, message) in send {
            self.send(channel, message);
        }
        if let Some(socket) = ping {
            self.act(AgentAction::Ping(socket));
        }
        if let Some(socket) = dead_socket {
            self.detach(socket, Detachment::Close { reason: CloseReason::Superseded, notice: None });
        }
        self.follow_connection(None);
        if let Some(content) = effective_config {
            self.submit_effective_config(content);
        }
        if changed == Changed::Failure {
            // The session may have given up an offer that others wait for.
            self.refresh();
        }
        if let Some(urgency) = urgency_of(changed) {
            self.write(urgency);
        }
        violation
    }

    fn record_new_uid(&mut self, Reidentified { channel, to, reason }: Reidentified) {
        let client = self.sender_on(channel).or_else(|| self.state.clients.on_channel(channel));
        if let Some(client) = client.cloned() {
            self.act(AgentAction::RecordNewUid { client, new_uid: to, reason });
        }
    }

    /// Replies to the sender, or queues a message for another WebSocket.
    fn send(&mut self, channel: Channel, message: Outbound) {
        match channel {
            Channel::WebSocket(socket) if self.sender_on(channel).is_none() => {
                self.act(AgentAction::Send { socket, message });
            }
            Channel::WebSocket(_) | Channel::Http => self.actions.replies.push(message),
        }
    }

    fn sender_on(&self, channel: Channel) -> Option<&'a AgentClient> {
        self.sender.filter(|sender| sender.channel() == channel)
    }
}

fn urgency_of(changed: Changed) -> Option<Urgency> {
    match changed {
        Changed::Nothing => None,
        Changed::Details => Some(Urgency::Other),
        Changed::Connection => Some(Urgency::Connection),
        Changed::Configuration => Some(Urgency::Configuration),
        Changed::NewAgent => Some(Urgency::NewAgent),
        Changed::Failure => Some(Urgency::Failure),
    }
}

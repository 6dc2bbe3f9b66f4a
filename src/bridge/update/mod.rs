//! Decisions about one agent. They run while the agent is locked, change only its state, and return actions.
//!
//! | file | decides about |
//! |---|---|
//! | `messages` | messages, pushes, pongs and closed WebSockets |
//! | `access` | which client may use the instance UID, and when the agent loses its access |
//! | `offers` | the agent's fleet, its approval, and what it gets |
//! | `certificate_requests` | certificate requests |
//! | `commands` | what users request in the spec of the agent |
//! | `objects` | changes in the cluster, and sessions at other replicas |

mod access;
pub mod certificate_requests;
mod commands;
mod messages;
mod objects;
mod offers;

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use opamp::{
    InstanceUid,
    offers::OfferKind,
    session::{Changed, Channel, Effects, Presence, Reidentified, Session},
    time::Now,
    violation::Violation,
};
use opamp_operator_api::agent::AgentTransport;
use opamp_operator_core::fleets::offers::remote_config::AgentFiles;
use opamp_server::CloseReason;

use super::{
    actions::{AgentAction, AgentActions},
    agent_state::{AgentState, OfferSuspension, SuspensionCause},
    client::AgentClient,
    connections::Detachment,
    inputs::AgentInputs,
    pending_approvals::ApprovalWait,
    status_owner::StatusOwner,
};
use crate::agents::writer::queue::Urgency;

/// How long another replica may need to report that its agent has answered a ping, or has polled again.
const PONG_REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_REPORT_TIMEOUT: Duration = Duration::from_secs(40);

/// One decision about an agent.
pub struct AgentUpdate<'a> {
    pub state: &'a mut AgentState,
    inputs: &'a AgentInputs<'a>,
    /// The client whose connection causes the decision.
    sender: Option<&'a AgentClient>,
    uid: InstanceUid,
    now: Now,
    /// The agent's channel and its start time. [`Self::record_client`] compares them to detect a new connection.
    period: Option<(Channel, Timestamp)>,
    urgency: Option<Urgency>,
    /// Whether the session may have something new to send.
    needs_push: bool,
    /// The files that the bridge has rendered for this decision.
    pub rendered: Option<Arc<AgentFiles>>,
    actions: AgentActions,
}

impl<'a> AgentUpdate<'a> {
    pub fn begin(state: &'a mut AgentState, inputs: &'a AgentInputs<'a>, sender: Option<&'a AgentClient>) -> Self {
        (state.version, state.fast_path_until) = (state.version.wrapping_add(1), None);
        let (uid, actions) = (state.session.uid(), AgentActions::default());
        let period = state.session.presence().map(|presence| (presence.channel, presence.since));
        Self {
            state,
            inputs,
            sender,
            uid,
            now: inputs.now,
            period,
            urgency: None,
            needs_push: false,
            rendered: None,
            actions,
        }
    }

    /// Ends the decision and returns its actions.
    pub fn finish(mut self) -> AgentActions {
        self.schedule_commands();
        self.state.record_memory();
        let urgency = self.urgency.map(|urgency| if self.has_low_priority() { Urgency::Other } else { urgency });
        let (state, list) = (self.state, &mut self.actions.list);
        state.candidates.retain(|client| state.session.uses_channel(client.channel()));
        if state.session.channel().is_none() && state.status.owner == StatusOwner::OtherReplica {
            state.status.owner = StatusOwner::Released(self.now.instant);
        }
        if state.status.is_released() {
            state.assignment.free_memory();
            state.prerequisites = None;
            (state.connection_settings, state.approval, state.suspension) = (None, ApprovalWait::No, None);
        }
        list.extend(urgency.filter(|_| state.status.is_ours()).map(AgentAction::WriteStatus));
        // An agent that polls gets what is due with its next reply.
        let socket = state.session.channel().and_then(Channel::socket);
        list.extend(socket.filter(|_| self.needs_push).map(AgentAction::Wake));
        list.extend(state.schedule_deadline().map(AgentAction::SetDeadline));
        self.actions
    }

    fn act(&mut self, action: AgentAction) {
        self.actions.list.push(action);
    }

    /// Schedules a write of the agent's status, if this replica owns it at the end of the decision.
    fn write(&mut self, urgency: impl Into<Option<Urgency>>) {
        self.urgency = self.urgency.into_iter().chain(urgency.into()).min();
    }

    /// Returns whether the agent has no object yet and its client has many sessions. The objects of other clients are
    /// then created first.
    fn has_low_priority(&self) -> bool {
        self.state.object.is_none() && self.inputs.has_many_sessions
    }

    /// Calls the session, and converts its effects to actions. Returns the rule that a message has violated.
    fn apply(&mut self, call: impl FnOnce(&mut Session, Now) -> Effects) -> Option<Violation> {
        let Effects { send, ping, dead_socket, changed, effective_config, reidentified, violation } =
            call(&mut self.state.session, self.now);
        // These actions come first, because a client may use its new instance UID as soon as it has the message.
        for Reidentified { channel, to, reason } in reidentified {
            let client =
                self.sender.filter(|sender| sender.channel() == channel).or_else(|| self.client_on(channel)).cloned();
            self.actions.list.extend(client.map(|client| AgentAction::RecordNewUid(client, to, reason)));
        }
        for (channel, message) in send {
            match channel.socket().filter(|_| self.sender.map(AgentClient::channel) != Some(channel)) {
                Some(socket) => self.act(AgentAction::Send(socket, message)),
                None => self.actions.replies.push(message),
            }
        }
        self.actions.list.extend(ping.map(AgentAction::Ping));
        if let Some(socket) = dead_socket {
            self.act(AgentAction::Detach(socket, Detachment::Close(CloseReason::Superseded, None)));
        }
        self.record_client(None);
        if let Some(text) = effective_config {
            self.submit_text(text);
        }
        if changed == Changed::Failure {
            // The session may have given up an offer that others wait for.
            self.refresh();
        }
        self.write(urgency(changed));
        violation
    }

    fn client_on(&self, channel: Channel) -> Option<&AgentClient> {
        self.state.candidates.iter().chain(&self.state.client).find(|client| client.channel() == channel)
    }

    /// Records a new connection of the agent, and its client. `sender` has just sent a message of the agent.
    fn record_client(&mut self, sender: Option<&AgentClient>) {
        let Some(&Presence { channel, since, .. }) = self.state.session.presence() else { return };
        let is_new = self.period.replace((channel, since)) != Some((channel, since));
        let had_certificate = is_new && self.last_used_own_certificate();
        if is_new {
            self.state.status.claim();
            self.suspend_offers();
        }
        let sender = sender.filter(|sender| sender.channel() == channel);
        let Some(next) = sender.or_else(|| self.client_on(channel).filter(|_| is_new)).cloned() else { return };
        if had_certificate && next.principal.pod().is_some() {
            self.state.session.repeat_lost_offer(OfferKind::ConnectionSettings);
        }
        self.state.is_access_checked = sender.is_some();
        let same = self.state.client.as_mut().filter(|client| client.principal.identity == next.principal.identity);
        if same.as_ref().is_none_or(|client| client.principal.audiences != next.principal.audiences) {
            self.state.assignment.invalidate();
        }
        if let Some(client) = same.filter(|_| !is_new) {
            // Keep the address of the first poll, so that the status does not change with each TCP connection.
            client.principal = next.principal;
        } else {
            (self.state.client, self.state.last_audited) = (Some(next), None);
            self.write(Urgency::Connection);
        }
    }

    /// Suspends the offers to a new client if another replica shows the agent as connected. That replica first gets the
    /// time to hear from its agent and to report this (AMB-14).
    fn suspend_offers(&mut self) {
        let Some(object) = self.state.object.as_deref().filter(|object| object.is_connected()) else { return };
        let elsewhere = object.connection.as_ref().filter(|it| *it.replica != *self.inputs.settings.owner.replica);
        let timeout = elsewhere.map(|connection| match connection.transport {
            AgentTransport::WebSocket => PONG_REPORT_TIMEOUT,
            AgentTransport::Http => POLL_REPORT_TIMEOUT,
        });
        let (now, cause) = (self.now.instant, SuspensionCause::OtherReplica);
        self.state.suspension = timeout.map(|timeout| Box::new(OfferSuspension { until: now + timeout, cause }));
    }
}

fn urgency(changed: Changed) -> Option<Urgency> {
    match changed {
        Changed::Nothing => None,
        Changed::Details => Some(Urgency::Other),
        Changed::Connection => Some(Urgency::Connection),
        Changed::Configuration => Some(Urgency::Configuration),
        Changed::NewAgent => Some(Urgency::NewAgent),
        Changed::Failure => Some(Urgency::Failure),
    }
}

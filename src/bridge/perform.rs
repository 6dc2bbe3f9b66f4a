//! Runs decisions about agents, and performs their actions.

use std::sync::Arc;

use opamp::{
    InstanceUid,
    session::{Channel, ConnectionId, Outbound, ReidentificationReason},
    shares::{ShareKey, ShareUsage},
};
use opamp_server::now;

use super::{
    Bridge,
    actions::AgentAction,
    client::AgentClient,
    connections::Detachment,
    duplicate_uid::{DuplicateUidSender, Renaming},
    inputs::AgentInputs,
    pending_approvals::ApprovalSlot,
    registry::AgentSlot,
    update::AgentUpdate,
};
use crate::{
    authentication::{
        audit::{self, AccessOutcome},
        principal::Principal,
    },
    certificates::audit::CertificateDecision,
};

impl Bridge {
    /// Decides about an agent and performs the actions. Does nothing if the agent has no session.
    pub(super) fn update(&self, uid: InstanceUid, decide: impl FnOnce(&mut AgentUpdate<'_>)) {
        if let Some(slot) = self.sessions.find(uid) {
            self.update_slot(&slot, None, decide);
        }
    }

    /// Like [`Self::update`], for an event on the connection of `sender`. Also returns the messages for it.
    pub(super) fn update_slot<R>(
        &self,
        slot: &AgentSlot,
        sender: Option<&AgentClient>,
        decide: impl FnOnce(&mut AgentUpdate<'_>) -> R,
    ) -> (R, Vec<Outbound>) {
        let (uid, result, actions) = loop {
            let (uid, version, share_key, principals) = {
                let state = slot.lock();
                (state.session.uid(), state.version, state.share_key(), state.credentials_to_check(sender, now()))
            };
            let inputs = self.read_inputs(uid, share_key, principals);
            let mut state = slot.lock();
            // Another decision in between may have seen newer inputs, such as a revocation. This one must not undo it.
            if state.version == version {
                let mut update = AgentUpdate::begin(&mut state, &inputs, sender);
                break (uid, decide(&mut update), update.finish());
            }
        };
        actions.list.into_iter().for_each(|action| self.perform(uid, action));
        (result, actions.replies)
    }

    /// Reads the caches, and checks the credentials of these principals.
    pub(super) fn read_inputs(
        &self,
        uid: InstanceUid,
        share_key: ShareKey,
        mut principals: Vec<Arc<Principal>>,
    ) -> AgentInputs<'_> {
        let now = now();
        let holders = principals.iter().filter_map(|principal| principal.identity.issued_to());
        let other_holders = holders.filter(|holder| *holder != uid);
        let certificate_holders = other_holders.flat_map(|holder| self.parts.agent_cache.get(&holder)).collect();
        principals.retain(|principal| !self.parts.credentials.is_valid(principal, now.wall));
        AgentInputs {
            settings: &self.settings,
            listener: &self.parts.listener,
            shared_offers: &self.shared_offers,
            component_names: &self.component_names,
            fleets: self.parts.fleet_cache.load(),
            trust: self.parts.trust.snapshot(),
            objects: self.parts.agent_cache.get(&uid),
            certificate_holders,
            are_certificates_synced: self.parts.certificates.is_synced(),
            certificates: self.parts.certificates.of_agent(&uid),
            invalid_principals: principals,
            has_many_sessions: self.sessions.has_many_sessions(share_key),
            now,
        }
    }

    fn perform(&self, uid: InstanceUid, action: AgentAction) {
        match action {
            AgentAction::Send(socket, message) => self.connections.queue_message(socket, message),
            AgentAction::Wake(socket) => self.connections.wake(socket, uid),
            AgentAction::Ping(socket) => self.connections.ping(socket),
            AgentAction::Detach(socket, how) => self.detach(socket, uid, how),
            AgentAction::WriteStatus(urgency) => self.parts.writer.mark_changed(uid, urgency),
            AgentAction::SetDeadline(deadline) => self.deadlines.add(deadline, uid),
            AgentAction::RefreshFleet(fleet) => self.parts.fleet_cache.request_refresh(&fleet.namespace, &fleet.name),
            AgentAction::ReserveApprovalSlot(fleet, client) => self.reserve_slot(uid, &fleet.namespace, &client),
            AgentAction::Render(client) => self.render_later(uid, client),
            AgentAction::StoreText(text) => self.store_text(uid, &text),
            AgentAction::Publish(fleet, message) => {
                if let Some(publish) = self.subscriber.get() {
                    publish(fleet.as_ref(), uid, message);
                }
            }
            AgentAction::SubmitRequest(submission) => self.queue_request(submission),
            AgentAction::AuditRefusedRequest(holder, reason) => {
                self.certificate_log.refused(&CertificateDecision::refusal(holder, &reason), now().instant);
            }
            AgentAction::Audit(decision) => audit::record(&decision),
            AgentAction::RecordNewUid(client, new_uid, reason) => {
                // Over HTTP, the session recognizes the client by its sequence numbers.
                let sender = client.channel().socket().map(|_| DuplicateUidSender::of(uid, &client));
                self.renamed_uids.lock().record(new_uid, Renaming { previous: uid, reason }, sender, now().instant);
                let word = match reason {
                    ReidentificationReason::Requested => "Requested",
                    ReidentificationReason::Duplicate => "Duplicate",
                };
                self.audit_new_uid(uid, &client, word);
            }
            AgentAction::ReportReenrollment(fleet, identity) => {
                self.parts.credentials.report_reenrollment((&fleet.namespace, &fleet.name), uid, &identity);
            }
            AgentAction::Count(counter) => _ = counter(&self.metrics).inc(),
        }
    }

    /// Writes an audit line at a limited rate, because a client can invent any number of instance UIDs.
    pub(super) fn audit_new_uid(&self, uid: InstanceUid, client: &AgentClient, reason: &'static str) {
        self.metrics.agents_reidentified.inc();
        self.access_log.refused(&client.decision(uid, AccessOutcome::Reidentified, reason), now().instant);
    }

    fn detach(&self, socket: ConnectionId, uid: InstanceUid, how: Detachment) {
        self.connections.detach(socket, uid, how);
        // The agent may have returned since the decision. Its session must not use a WebSocket that does not list it.
        if self.sessions.inspect(uid, |state| state.session.uses_channel(Channel::WebSocket(socket))) == Some(true) {
            self.update(uid, |update| update.socket_closed(socket));
        }
    }

    fn reserve_slot(&self, uid: InstanceUid, namespace: &str, client: &AgentClient) {
        let client = client.principal.identity.client_key(client.connection.remote.ip());
        let cached = ShareUsage {
            client: self.parts.agent_cache.counts_of_client(&client).pending,
            namespace: self.parts.agent_cache.counts(namespace).pending,
        };
        let slot = ApprovalSlot { namespace: namespace.into(), client, since: now().instant };
        let slot = self.pending_approvals.lock().reserve(slot, cached);
        self.update(uid, |update| update.set_approval_slot(slot));
    }
}

//! Runs decisions about agents, and performs their actions.

use std::sync::Arc;

use opamp::{
    InstanceUid,
    session::{Channel, Outbound, ReidentificationReason},
    shares::{ShareKey, ShareUsage},
};
use opamp_operator_core::agent_summary::AgentSummary;
use opamp_server::now;
use parking_lot::MutexGuard;

use super::{
    Bridge,
    actions::{AgentAction, AgentActions},
    agent_state::AgentState,
    client::AgentClient,
    duplicate_uid::{DuplicateUidSender, Renaming},
    inputs::AgentInputs,
    pending_approvals::ApprovalTicket,
    registry::SharedAgent,
    update::AgentUpdate,
};
use crate::{
    authentication::{
        audit::{self, AccessOutcome},
        principal::Principal,
    },
    certificates::audit::CertificateDecision,
};

/// What remains of a decision after the bridge has performed its actions.
pub struct Decided<R> {
    pub result: R,
    /// The messages for the connection that caused the decision.
    pub replies: Vec<Outbound>,
}

impl Bridge {
    /// Decides about an agent and performs the actions. Does nothing if the registry does not have the agent.
    pub(super) fn update(&self, uid: InstanceUid, decide: impl FnOnce(&mut AgentUpdate<'_>)) {
        if let Some(agent) = self.agents.find(uid) {
            self.update_agent(&agent, None, decide);
        }
    }

    /// Like [`Self::update`], for an event on the connection of `sender`.
    pub(super) fn update_agent<R>(
        &self,
        agent: &SharedAgent,
        sender: Option<&AgentClient>,
        decide: impl FnOnce(&mut AgentUpdate<'_>) -> R,
    ) -> Decided<R> {
        let (mut state, inputs) = self.lock_with_inputs(agent, sender);
        let uid = state.session.uid();
        let mut update = AgentUpdate::begin(&mut state, &inputs, sender);
        let result = decide(&mut update);
        let AgentActions { index_changes, list, replies } = update.finish();
        // The agent is still locked, so the index changes in the same order as the session.
        for change in index_changes {
            self.connections.apply(uid, change);
        }
        drop(state);
        for action in list {
            self.perform(uid, action);
        }
        Decided { result, replies }
    }

    /// Reads the inputs while the agent is not locked, and then locks it.
    fn lock_with_inputs<'a>(
        &self,
        agent: &'a SharedAgent,
        sender: Option<&AgentClient>,
    ) -> (MutexGuard<'a, AgentState>, AgentInputs<'_>) {
        loop {
            let state = agent.lock();
            let uid = state.session.uid();
            let version = state.version();
            let share_key = state.share_key();
            let principals = state.credentials_to_check(sender, now());
            drop(state);

            let inputs = self.read_inputs(uid, share_key, principals);
            let state = agent.lock();
            // Another decision in between may have seen newer inputs, such as a revocation. This one must not undo it.
            if state.version() == version {
                return (state, inputs);
            }
        }
    }

    /// Reads the caches, and checks the credentials of these principals.
    pub(super) fn read_inputs(
        &self,
        uid: InstanceUid,
        share_key: ShareKey,
        principals: Vec<Arc<Principal>>,
    ) -> AgentInputs<'_> {
        let now = now();
        let certificate_holders = self.other_certificate_holders(uid, &principals);
        let is_invalid = |principal: &Arc<Principal>| !self.parts.credentials.is_valid(principal, now.wall);
        let invalid_principals = principals.into_iter().filter(is_invalid).collect();
        AgentInputs {
            settings: &self.settings,
            listener: &self.parts.listener,
            shared_offers: &self.shared_offers,
            shared_texts: &self.shared_texts,
            stalls: &self.parts.stalls,
            fleets: self.parts.fleet_cache.load(),
            precisions: self.parts.fleet_cache.precisions(),
            trust: self.parts.trust.snapshot(),
            objects: self.parts.agent_cache.get(&uid),
            certificate_holders,
            are_certificates_synced: self.parts.certificates.is_synced(),
            certificates: self.parts.certificates.of_agent(&uid),
            invalid_principals,
            client_size: self.agents.client_size(share_key),
            now,
        }
    }

    /// Returns the objects of the other agents whose certificates these principals use.
    fn other_certificate_holders(&self, uid: InstanceUid, principals: &[Arc<Principal>]) -> Vec<Arc<AgentSummary>> {
        principals
            .iter()
            .filter_map(|principal| principal.identity.issued_to())
            .filter(|holder| *holder != uid)
            .flat_map(|holder| self.parts.agent_cache.get(&holder))
            .collect()
    }

    fn perform(&self, uid: InstanceUid, action: AgentAction) {
        match action {
            AgentAction::Send { socket, message } => self.connections.queue_message(socket, message),
            AgentAction::Wake(socket) => self.connections.wake(socket, uid),
            AgentAction::Ping(socket) => self.connections.ping(socket),
            AgentAction::WriteStatus(urgency) => self.parts.writer.mark_changed(uid, urgency),
            AgentAction::ReportFacts(priority) => self.parts.changed_agents.mark(uid, priority, now().instant),
            AgentAction::SetDeadline(deadline) => self.deadlines.add(deadline, uid),
            AgentAction::RefreshFleet(fleet) => self.parts.fleet_cache.request_refresh(&fleet.namespace, &fleet.name),
            AgentAction::RequestApprovalTicket { fleet, client } => self.issue_ticket(uid, &fleet.namespace, &client),
            AgentAction::Render(client) => self.render_later(uid, client),
            AgentAction::StoreEffectiveConfig(reported) => self.store_effective_config(uid, &reported),
            AgentAction::Publish { fleet, message } => {
                if let Some(publish) = self.subscriber.get() {
                    publish(fleet.as_ref(), uid, message);
                }
            }
            AgentAction::SubmitRequest(submission) => self.queue_request(submission),
            AgentAction::AuditRefusedRequest { holder, reason } => {
                self.certificate_log.refused(&CertificateDecision::refusal(holder, &reason), now().instant);
            }
            AgentAction::Audit(decision) => audit::record(&decision),
            AgentAction::RecordNewUid { client, new_uid, reason } => {
                self.record_new_uid(new_uid, Renaming { previous: uid, reason }, &client);
            }
            AgentAction::ReportReenrollment { fleet, identity } => {
                self.parts.credentials.report_reenrollment((&fleet.namespace, &fleet.name), uid, &identity);
            }
            AgentAction::Count(event) => self.metrics.count(event),
        }
    }

    /// Remembers and audits an instance UID that a session has assigned.
    fn record_new_uid(&self, new_uid: InstanceUid, renaming: Renaming, client: &AgentClient) {
        let sender = match client.channel() {
            Channel::WebSocket(_) => Some(DuplicateUidSender::of(renaming.previous, client)),
            // The session recognizes the client by its sequence numbers.
            Channel::Http => None,
        };
        self.renamed_uids.lock().record(new_uid, renaming, sender, now().instant);
        let reason = match renaming.reason {
            ReidentificationReason::Requested => "Requested",
            ReidentificationReason::Duplicate => "Duplicate",
        };
        self.audit_new_uid(renaming.previous, client, reason);
    }

    /// Writes an audit line at a limited rate, because a client can invent any number of instance UIDs.
    pub(super) fn audit_new_uid(&self, uid: InstanceUid, client: &AgentClient, reason: &'static str) {
        self.metrics.agents_reidentified.inc();
        self.access_log.refused(&client.decision(uid, AccessOutcome::Reidentified, reason), now().instant);
    }

    fn issue_ticket(&self, uid: InstanceUid, namespace: &str, client: &AgentClient) {
        let client = client.principal.identity.client_key(client.connection.remote.ip());
        let cached = ShareUsage {
            client: self.parts.agent_cache.counts_of_client(&client).pending,
            namespace: self.parts.agent_cache.counts(namespace).pending,
        };
        let wanted = ApprovalTicket { namespace: namespace.into(), client, since: now().instant };
        let ticket = self.pending_approvals.lock().issue(wanted, cached);
        self.update(uid, |update| update.receive_approval_ticket(ticket));
    }
}

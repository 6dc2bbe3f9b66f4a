//! Writes one audit line for each access decision about an agent.

use opamp_operator_api::{enrollment::Approval, identity::Identity};
use opamp_operator_core::agent_summary::Acceptance;

use super::AgentUpdate;
use crate::{
    authentication::audit::{AccessDecision, AccessOutcome},
    bridge::{actions::AgentAction, agent_state::admission::AuditNovelty, authorize::is_same_pod},
};

impl AgentUpdate<'_> {
    /// Writes an audit line if the access decision about a connected agent has changed.
    pub(super) fn audit_admission(&mut self) {
        if self.state.session.channel().is_none() {
            return;
        }
        // An agent without a ticket does not wait for approval yet.
        if self.state.admission.is_ticket_requested() || self.state.admission.is_ticket_refused() {
            return;
        }
        let outcome = match self.state.admission.acceptance() {
            Acceptance::Admitted => AccessOutcome::Granted,
            Acceptance::Pending => AccessOutcome::PendingApproval,
            // `disconnect` writes their line.
            Acceptance::Denied | Acceptance::Revoked => return,
        };
        let fleet = self.state.assignment.fleet().map(AsRef::as_ref);
        let novelty = self.state.admission.record_audit(outcome, fleet);
        if novelty == AuditNovelty::Repeated {
            return;
        }
        if outcome == AccessOutcome::PendingApproval {
            self.audit(outcome, "PendingApproval");
            return;
        }
        if novelty == AuditNovelty::First
            && let Some(identity) = self.reenrolled_as()
        {
            self.audit_reenrollment(identity);
            return;
        }
        let is_approved = self.state.fleet().is_some_and(|fleet| fleet.enrollment.approval == Approval::Manual);
        self.audit(outcome, if is_approved { "Approved" } else { "" });
    }

    /// Returns the identity of an agent that had its own certificate and now uses another credential.
    fn reenrolled_as(&self) -> Option<Identity> {
        let had_certificate = self.is_own_certificate(&self.recorded_identity()?);
        let identity = &self.state.principal()?.identity;
        if had_certificate && !self.is_own_certificate(identity) { Some(identity.clone()) } else { None }
    }

    /// Writes why an agent has enrolled again: its pod has lost the certificate, or the certificate is no longer valid.
    fn audit_reenrollment(&mut self, identity: Identity) {
        if self.state.principal().is_some_and(|principal| is_same_pod(principal, &self.inputs.objects)) {
            self.audit(AccessOutcome::Granted, "SamePod");
            return;
        }
        if let Some(fleet) = self.state.fleet().cloned() {
            self.act(AgentAction::ReportReenrollment { fleet, identity });
        }
        self.audit(AccessOutcome::Granted, "CertificateExpired");
    }

    /// Writes the audit line of a decision about the agent. `reason` is one fixed word.
    pub(super) fn audit(&mut self, outcome: AccessOutcome, reason: &'static str) {
        let Some(client) = self.state.clients.current() else { return };
        let fleet = self.state.fleet().map(|fleet| (fleet.namespace.clone(), fleet.name.clone()));
        let decision = AccessDecision { fleet, ..client.decision(self.uid, outcome, reason) };
        self.act(AgentAction::Audit(decision));
    }
}

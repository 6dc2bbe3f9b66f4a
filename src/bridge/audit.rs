//! Audit lines for access decisions. Each decision has one line.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash},
    net::SocketAddr,
};

use opamp::{InstanceUid, time::Now};
use opamp_server::Connection;

use super::{
    Bridge,
    agent_state::{AgentObjectWait, AgentState},
};
use crate::{
    agent_status::agent_summary::Acceptance,
    api::enrollment::Approval,
    authentication::{
        audit::{self, AccessDecision, AccessOutcome},
        principal::Principal,
    },
};

/// The last logged decision about an agent. It contains digests to save memory, because there is one for each agent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct AuditedDecision {
    outcome: AccessOutcome,
    /// Digest of the connection period and the identity.
    connection_digest: u32,
    /// Digest of the last fleet in this connection period. Zero if the agent had none.
    fleet_digest: u32,
}

impl Bridge {
    /// Writes an audit line if the access decision about the agent has changed. An agent that loses its fleet keeps its
    /// access, so this is not a new decision.
    pub(super) fn audit_decision(&self, state: &mut AgentState) {
        let outcome = match state.acceptance() {
            Acceptance::Admitted => AccessOutcome::Granted,
            Acceptance::Pending => AccessOutcome::PendingApproval,
            Acceptance::Denied | Acceptance::Revoked => return,
        };
        let is_connected = state.session.liveness().channel().is_some();
        let is_served = is_connected && state.object_wait != AgentObjectWait::LimitReached;
        let Some(principal) = state.principal().filter(|_| is_served).cloned() else { return };
        let connection_digest = digest(&(state.status_claim.period, &principal.identity));
        let before = state.last_audited.filter(|last| last.connection_digest == connection_digest);
        let fleet_digest = match state.fleet() {
            Some(fleet) => digest(&(&fleet.namespace, &fleet.name)),
            None => before.map_or(0, |before| before.fleet_digest),
        };
        let decision = Some(AuditedDecision { outcome, connection_digest, fleet_digest });
        if std::mem::replace(&mut state.last_audited, decision) == decision {
            return;
        }
        let has_returned = before.is_none() && outcome == AccessOutcome::Granted && state.has_reenrolled();
        if let Some(fleet) = state.fleet().filter(|_| has_returned) {
            let fleet = (&*fleet.namespace, &*fleet.name);
            self.credentials.report_reenrollment(fleet, state.session.uid(), &principal.identity);
        }
        let reason = match state.fleet().map(|fleet| fleet.enrollment.approval) {
            _ if outcome == AccessOutcome::PendingApproval => "PendingApproval",
            _ if has_returned => "CertificateExpired",
            Some(Approval::Manual) => "Approved",
            Some(Approval::Automatic) | None => "",
        };
        state.audit(outcome, reason);
    }

    /// Writes an audit line for a decision that a client can trigger at any rate. The lines are limited by address and
    /// reason, so that a client that invents instance UIDs cannot hide others. `reason` is one fixed word.
    pub(super) fn audit_client(
        &self,
        connection: &Connection,
        uid: InstanceUid,
        outcome: AccessOutcome,
        reason: &'static str,
        now: Now,
    ) {
        let decision = access(outcome, uid, &crate::bridge::principal_of(connection), connection.remote, reason);
        self.access_log.refused(&decision, now.instant);
    }
}

impl AgentState {
    /// Writes the audit line of a decision about the agent. `reason` is one fixed word.
    pub(super) fn audit(&self, outcome: AccessOutcome, reason: &'static str) {
        let Some(client) = &self.client else { return };
        let fleet = self.fleet().map(|fleet| (fleet.namespace.clone(), fleet.name.clone()));
        let decision = access(outcome, self.session.uid(), &client.principal, client.remote, reason);
        audit::record(&AccessDecision { fleet, ..decision });
    }
}

fn access(
    outcome: AccessOutcome,
    uid: InstanceUid,
    principal: &Principal,
    remote: SocketAddr,
    reason: &'static str,
) -> AccessDecision {
    AccessDecision {
        outcome,
        method: principal.identity.method(),
        identity: Some(principal.identity.clone()),
        fleet: None,
        uid: Some(uid),
        remote,
        reason,
    }
}

/// Returns half of a 64-bit hash. It misses one change in four billion.
fn digest(of: &impl Hash) -> u32 {
    (BuildHasherDefault::<DefaultHasher>::default().hash_one(of) >> 32) as u32
}

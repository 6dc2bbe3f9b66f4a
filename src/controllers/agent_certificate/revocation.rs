//! Plans the revocation of one agent's certificates. It takes four writes:
//!
//! 1. Add the finalizer, because the Agent is the only record of the revocation so far.
//! 2. Add the certificates to the revocation list. The CA's controller does this for all revoked agents at once.
//! 3. Delete the Secrets, once the published list contains their certificates.
//! 4. Remove the finalizer, once the Secrets are gone.
//!
//! If the list is full, the revocation waits after the first write. `spec.access` keeps the agent out in the meantime.

use std::time::Duration;

use jiff::Timestamp;

use super::{
    observe::{NamespacedAgent, ObservedCertificates, revoked_agents},
    plan::{CertificatePlan, CertificateStep},
};
use crate::{
    certificates::{
        certificate_secret::StoredCertificate,
        revocation_list::{HolderId, Revocation, Revocations},
        x509::saturating_add,
    },
    controllers::certificate_context::{CertificateContext, SigningCa},
};

/// How often a revocation checks whether entries of a full list have expired.
const FULL_LIST_INTERVAL: Duration = Duration::from_secs(60);

/// Plans the first write while there is no CA to sign the list, so that the revocation survives until there is one.
pub(super) fn plan_without_ca(observed: &ObservedCertificates) -> CertificatePlan {
    let mut plan = CertificatePlan::default();
    if lacks_finalizer(observed) && !observed.revoked_secrets.is_empty() {
        plan.steps.push(CertificateStep::AddFinalizer);
    }
    plan
}

/// Returns whether a revoked Agent can get the finalizer. The API server rejects it once the deletion has started.
fn lacks_finalizer(observed: &ObservedCertificates) -> bool {
    let Some(agent) = &observed.object else { return false };
    observed.is_revoked && !agent.is_terminating && !agent.is_held_for_revocation
}

/// Compares revoked agents with a revocation list.
pub(in crate::controllers) struct RevocationPlanner<'a> {
    pub list: &'a Revocations,
    pub ca: &'a SigningCa,
    pub now: Timestamp,
}

impl RevocationPlanner<'_> {
    /// Plans the next steps of a revocation. The plan is empty if there is nothing to revoke.
    pub(super) fn plan(&self, observed: &ObservedCertificates) -> CertificatePlan {
        let is_listed = self.missing_entries(observed).is_empty();
        let has_finalizer = observed.object.as_ref().is_some_and(|agent| agent.is_held_for_revocation);
        let mut steps = Vec::new();
        if !is_listed && lacks_finalizer(observed) {
            steps.push(CertificateStep::AddFinalizer);
        }
        if !is_listed && self.has_room_for(&observed.agent) {
            steps.push(CertificateStep::UpdateRevocationList);
        }
        let listed = observed
            .revoked_secrets
            .iter()
            .filter(|secret| !secret.certificates().any(|stored| self.is_missing(stored)));
        steps.extend(listed.cloned().map(CertificateStep::DeleteSecret));
        if is_listed && observed.revoked_secrets.is_empty() && has_finalizer {
            steps.push(CertificateStep::RemoveFinalizer);
        }
        CertificatePlan { steps, look_again: (!is_listed).then(|| saturating_add(self.now, FULL_LIST_INTERVAL)) }
    }

    fn has_room_for(&self, agent: &NamespacedAgent) -> bool {
        self.list.has_room_for(HolderId::of(&agent.namespace, &agent.uid)) || self.list.has_expired_entries(self.now)
    }

    /// Returns the entries that the list lacks for all revoked agents. Returns none until a plan has asked for one.
    pub(in crate::controllers) fn all_missing_entries(&self, context: &CertificateContext) -> Vec<Revocation> {
        if !*context.crl_update_requested.borrow() {
            return Vec::new();
        }
        let agents = revoked_agents(context).into_iter();
        agents.flat_map(|agent| self.missing_entries(&ObservedCertificates::read(&agent, context))).collect()
    }

    /// Returns the entries that the list lacks for one agent.
    pub(super) fn missing_entries(&self, observed: &ObservedCertificates) -> Vec<Revocation> {
        let holder = HolderId::of(&observed.agent.namespace, &observed.agent.uid);
        let at = self.now;
        let entry =
            |StoredCertificate { issuer, serial, not_after, .. }| Revocation { issuer, serial, holder, at, not_after };
        let certificates = observed.revoked_secrets.iter().flat_map(|secret| secret.certificates());
        let entries: Vec<_> = certificates.filter(|stored| self.is_missing(stored)).cloned().map(entry).collect();
        if entries.is_empty()
            && let Some(entry) = self.holder_entry(holder, observed)
        {
            return vec![entry];
        }
        entries
    }

    /// Returns whether a certificate must still be added to the list. Certificates of external issuers are never added,
    /// because any user who can write Secrets could add any serial number. They become invalid with their Secret.
    fn is_missing(&self, StoredCertificate { issuer, serial, not_after, .. }: &StoredCertificate) -> bool {
        self.now < *not_after && self.ca.trusted.issuers.contains(issuer) && !self.list.contains(issuer, serial)
    }

    /// Returns an entry for the certificate in use if a user has deleted its Secret. Each entry revokes all earlier
    /// certificates of its holder, so this one needs no real serial number. The number in the agent's status cannot be
    /// used: a user who can write the status could enter the number of another agent.
    fn holder_entry(&self, holder: HolderId, observed: &ObservedCertificates) -> Option<Revocation> {
        if !observed.is_revoked {
            return None;
        }
        let used = observed.object.as_ref()?.certificate.as_ref()?;
        let since = used.in_use_since?;
        if used.not_after <= self.now {
            return None;
        }
        if let Some(revoked_at) = self.list.revoked_at(holder) {
            // A time in the future comes from a fast clock. No entry could be later.
            let is_covered = since <= revoked_at || since > self.now;
            if is_covered {
                return None;
            }
        }
        let ca = self.ca.authority.fields();
        Some(Revocation {
            issuer: ca.key,
            serial: holder.placeholder_serial()?,
            holder,
            at: self.now,
            not_after: used.not_after.min(ca.not_after),
        })
    }
}

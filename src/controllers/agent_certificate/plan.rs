//! Plans which certificates to issue to one agent, and which of its Secrets to delete.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::Timestamp;
use opamp_operator_api::{agent::Access, enrollment::CertificateSettings};
use opamp_operator_core::{
    agent_summary::{Acceptance, AgentSummary},
    fleets::{FleetEntry, FleetSnapshot},
};

use super::observe::{NamespacedAgent, ObservedCertificates, certificate_settings, is_loaded};
use crate::{
    certificates::{
        certificate_secret::{AgentCertificate, CertificateHolder, KeyOrigin, StoredCertificate, best_certificate},
        issuance_policy::Validity,
        x509::{saturating_add, saturating_sub},
    },
    controllers::certificate_context::SigningCa,
};

/// How long an agent may take to send a CSR before the operator generates a key for it.
const CSR_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a new Secret is kept before its request is refused or the Secret is deleted. The leader may see a Secret
/// before the settings of its fleet. An unneeded Secret still counts towards the limit of keys per agent.
const NEW_SECRET_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// How long an Agent object can be missing before its certificates are deleted. If a user has deleted the object by
/// mistake, the operator creates it again when the agent sends a message.
const ORPHAN_GRACE_PERIOD: Duration = Duration::from_secs(600);
/// How long a refusal is kept. After that, a repeated request is decided again.
const REFUSAL_RETENTION: Duration = Duration::from_secs(600);

/// A write for one agent. If a step fails, the other steps of its plan are still safe.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum CertificateStep {
    /// Sign or refuse the request in a Secret, or forward it to cert-manager.
    Answer(Arc<AgentCertificate>, CertificateSettings),
    /// Generate a key for an agent that sends no CSR.
    GenerateKey(CertificateHolder, CertificateSettings),
    /// Refuse the request in a Secret.
    Refuse(Arc<AgentCertificate>, String),
    /// Remove the previous certificate from a Secret.
    RemovePreviousCertificate(Arc<AgentCertificate>),
    DeleteSecret(Arc<AgentCertificate>),
    AddFinalizer,
    /// Ask the CA's controller to update the revocation list.
    UpdateRevocationList,
    RemoveFinalizer,
}

/// The next steps for one agent.
#[derive(Debug, Default)]
pub(super) struct CertificatePlan {
    pub steps: Vec<CertificateStep>,
    /// When to plan again if nothing changes.
    pub look_again: Option<Timestamp>,
}

/// The times that only the leader knows. No object contains them, so a new leader starts counting from zero.
pub(super) struct LeaderTimes {
    /// Since when this replica has been the leader, with complete caches.
    since: Timestamp,
    /// Since when each Agent object has been missing.
    orphans: BTreeMap<NamespacedAgent, Timestamp>,
}

impl LeaderTimes {
    pub(super) fn new(since: Timestamp) -> Self {
        Self { since, orphans: BTreeMap::new() }
    }
}

/// Plans the next steps for the Secrets that are not revoked.
pub(super) fn plan(
    observed: &ObservedCertificates,
    leader: &mut LeaderTimes,
    fleets: &FleetSnapshot,
    ca: &SigningCa,
    now: Timestamp,
) -> CertificatePlan {
    let mut planner =
        CertificatePlanner { fleets, ca, leader_since: leader.since, now, plan: CertificatePlan::default() };
    let missing_since = leader.orphans.remove(&observed.agent).unwrap_or(now);
    if let Some(agent) = &observed.object
        && !observed.is_revoked
    {
        planner.plan_agent(agent, &observed.secrets);
    } else if !observed.secrets.is_empty() {
        leader.orphans.insert(observed.agent.clone(), missing_since);
        if planner.is_due(saturating_add(missing_since, ORPHAN_GRACE_PERIOD)) {
            planner.plan.steps = observed.secrets.iter().cloned().map(CertificateStep::DeleteSecret).collect();
        }
    }
    planner.plan
}

struct CertificatePlanner<'a> {
    fleets: &'a FleetSnapshot,
    ca: &'a SigningCa,
    leader_since: Timestamp,
    now: Timestamp,
    plan: CertificatePlan,
}

impl CertificatePlanner<'_> {
    fn plan_agent(&mut self, agent: &AgentSummary, secrets: &[Arc<AgentCertificate>]) {
        // A denial applies immediately. An approval applies once the agent's status shows it.
        let is_denied = agent.access == Some(Access::Denied);
        let is_admitted = !is_denied && agent.acceptance == Some(Acceptance::Admitted);
        let mut current = secrets.iter().filter(|secret| is_of_current_fleet(secret, agent));
        let best = best_certificate(current.clone(), |key| self.ca.trusted.issuers.contains(key), self.now);
        for secret in secrets.iter().cloned() {
            let is_unneeded = is_admitted && !is_needed(&secret, best, agent) && self.is_old(&secret);
            if is_unneeded || expiry(&secret).is_some_and(|expiry| self.is_due(expiry)) {
                self.plan.steps.push(CertificateStep::DeleteSecret(secret));
            } else if is_denied && secret.needs_answer() {
                self.plan.steps.push(CertificateStep::Refuse(secret, "the agent is denied".into()));
            } else if is_admitted && is_of_current_fleet(&secret, agent) {
                self.plan_secret(secret, agent);
            }
        }
        let has_unsigned_key = current.any(|secret| secret.origin == KeyOrigin::Operator && secret.issued.is_none());
        if !is_admitted || has_unsigned_key {
            return;
        }
        let Some(name) = &agent.facts.fleet else { return };
        let Some(fleet) = self.fleets.fleet(&agent.namespace, name) else { return };
        let Some(settings) = certificate_settings(fleet) else { return };
        let needs_key = match best {
            Some(best) => self.is_renewal_due(best, settings),
            None => self.csr_deadline(agent, secrets, fleet).is_some_and(|deadline| self.is_due(deadline)),
        };
        if needs_key {
            let holder =
                CertificateHolder { agent: agent.uid, namespace: fleet.namespace.clone(), fleet: fleet.name.clone() };
            self.plan.steps.push(CertificateStep::GenerateKey(holder, settings.clone()));
        }
    }

    /// Plans the step for a Secret of an admitted agent.
    fn plan_secret(&mut self, secret: Arc<AgentCertificate>, agent: &AgentSummary) {
        if self.may_remove_previous(&secret, agent) {
            // A later plan answers the request, because an answer does not replace the previous certificate.
            self.plan.steps.push(CertificateStep::RemovePreviousCertificate(secret));
        } else if secret.needs_answer() {
            let fleet = self.fleets.fleet(&agent.namespace, &secret.fleet);
            if let Some(settings) = fleet.and_then(|fleet| certificate_settings(fleet)) {
                self.plan.steps.push(CertificateStep::Answer(secret, settings.clone()));
            } else if self.is_old(&secret) {
                let why = format!("fleet {} does not issue certificates", secret.fleet);
                self.plan.steps.push(CertificateStep::Refuse(secret, why));
            }
        }
    }

    /// Returns whether a Secret has a previous certificate that the agent no longer uses, or that has expired.
    fn may_remove_previous(&mut self, secret: &AgentCertificate, agent: &AgentSummary) -> bool {
        let Some(bundle) = &secret.issued else { return false };
        let Some(previous) = &bundle.previous else { return false };
        is_in_use(&bundle.certificate, agent) || self.is_due(previous.not_after)
    }

    /// Returns whether the operator must replace a key that it generated: the certificate is due for renewal, and a new
    /// one would be valid for longer.
    fn is_renewal_due(&mut self, secret: &AgentCertificate, settings: &CertificateSettings) -> bool {
        if secret.origin != KeyOrigin::Operator {
            return false;
        }
        let Some(bundle) = &secret.issued else { return false };
        let validity = Validity::from(settings);
        let useful_until = saturating_add(bundle.certificate.not_after, validity.duration / 20);
        // A certificate from the operator's CA cannot outlive that CA.
        if settings.issuer_ref.is_none() && self.ca.authority.fields().not_after <= useful_until {
            return false;
        }
        let useful_from = saturating_sub(useful_until, validity.duration);
        self.is_due(validity.renewal_time(&secret.agent, bundle).max(useful_from))
    }

    /// Returns when the operator stops waiting for a CSR. `None` if the agent has its own key, or cannot receive one yet.
    fn csr_deadline(
        &self,
        agent: &AgentSummary,
        secrets: &[Arc<AgentCertificate>],
        fleet: &FleetEntry,
    ) -> Option<Timestamp> {
        let can_receive_key = agent.facts.accepts_connection_settings() && agent.is_connected() && is_loaded(fleet);
        let has_own_key = secrets.iter().any(|secret| secret.origin == KeyOrigin::Agent);
        if has_own_key || !can_receive_key {
            return None;
        }
        // Until the rollout reaches the agent, its replica stores none of its CSRs.
        let revision = agent.facts.revision.as_ref()?;
        let is_of_previous_fleet = *revision.fleet_uid != *fleet.uid;
        if is_of_previous_fleet || issues_no_certificates(&revision.hash, fleet) {
            return None;
        }
        let agent_since = agent.facts.connected.as_ref().map(|connected| connected.since).max(agent.accepted_since)?;
        // After a crash, the status still says "connected", but the agent needs time to return and repeat its CSR.
        let since = agent_since.max(revision.undisturbed_since).max(self.leader_since);
        Some(saturating_add(since, CSR_TIMEOUT))
    }

    fn is_old(&mut self, secret: &AgentCertificate) -> bool {
        self.is_due(saturating_add(secret.created_at, NEW_SECRET_GRACE_PERIOD))
    }

    /// Returns whether this time has come. If not, schedules the next plan for it.
    fn is_due(&mut self, time: Timestamp) -> bool {
        if self.now < time {
            self.plan.look_again = Some(self.plan.look_again.map_or(time, |other| other.min(time)));
        }
        time <= self.now
    }
}

/// Returns whether an admitted agent needs a Secret. It needs its requests, its best certificate and the one in use. It
/// needs the certificates of a previous fleet until it uses the best one.
fn is_needed(secret: &AgentCertificate, best: Option<&Arc<AgentCertificate>>, agent: &AgentSummary) -> bool {
    let is_used = |secret: &AgentCertificate| secret.certificates().any(|stored| is_in_use(stored, agent));
    if !is_of_current_fleet(secret, agent) {
        return secret.issued.is_some() && !best.is_some_and(|best| is_used(best));
    }
    secret.issued.is_none()
        || secret.needs_answer()
        || is_used(secret)
        || best.is_some_and(|best| best.key == secret.key)
}

/// Returns when the certificates in a Secret expire, or its refusal if it has none. A pending request does not expire.
fn expiry(secret: &AgentCertificate) -> Option<Timestamp> {
    if secret.needs_answer() {
        return None;
    }
    if let Some(last) = secret.certificates().map(|stored| stored.not_after).max() {
        return Some(last);
    }
    let refusal = secret.refusal.as_ref()?;
    Some(saturating_add(refusal.refused_at, REFUSAL_RETENTION))
}

/// Returns whether the revision with this short hash is known to issue no certificates. The leader may not have loaded
/// it yet, and loading it triggers no plan.
fn issues_no_certificates(hash: &str, fleet: &FleetEntry) -> bool {
    let Some(revision) = fleet.revisions().find(|revision| revision.hash().short() == hash) else { return false };
    revision.settings().is_none_or(|settings| !settings.issues_certificates())
}

fn is_of_current_fleet(secret: &AgentCertificate, agent: &AgentSummary) -> bool {
    agent.facts.fleet.as_deref().is_none_or(|fleet| secret.fleet == fleet)
}

/// Returns whether the agent last connected with this certificate.
fn is_in_use(certificate: &StoredCertificate, agent: &AgentSummary) -> bool {
    let used = agent.certificate.as_ref().filter(|used| used.in_use_since.is_some());
    used.is_some_and(|used| *used.serial == certificate.serial.to_string())
}

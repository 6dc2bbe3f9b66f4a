//! The connection settings of one agent. They are computed again only when an input changes.

pub mod offer;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use opamp::{
    memory::{MemoryAccount, OverBudget},
    messages::AgentCapabilities as Capability,
    offers::{EncodedOffer, connection_settings::Recipient},
    time::Now,
};
use opamp_operator_api::agent::{CertificateStatus, SecretName};
use opamp_operator_core::{
    agent_summary::Acceptance,
    fleets::{FleetEntry, offers::connection_settings::MemberConnectionSettings},
};

use self::offer::{SettingsOffer, create_offer};
use super::inputs::AgentInputs;
use crate::agents::status::view::{ConnectionSettingsView, IssuedCertificateView};

/// The offer for one agent, and the state of the certificate in it.
#[derive(Debug)]
pub struct AgentSettings {
    /// The settings of the fleet that the offer is based on.
    settings: MemberConnectionSettings,
    agent: SettingsRecipient,
    offer: SettingsOffer,
    issued: IssuedCertificateView,
    /// When the offer may change, for example because a certificate expires.
    recheck_at: Option<Instant>,
}

/// The properties of an agent that its settings depend on.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SettingsRecipient {
    pub recipient: Recipient,
    pub acceptance: Acceptance,
}

impl AgentSettings {
    /// Creates the settings of a member of this fleet.
    pub fn new(
        fleet: &FleetEntry,
        settings: &MemberConnectionSettings,
        agent: SettingsRecipient,
        account: &MemoryAccount,
        inputs: &AgentInputs<'_>,
    ) -> Self {
        let mut new = Self {
            settings: settings.clone(),
            agent,
            offer: SettingsOffer::Nothing,
            issued: IssuedCertificateView::NothingToShow,
            recheck_at: None,
        };
        if agent.acceptance == Acceptance::Admitted {
            let found = inputs.certificate_to_offer(fleet);
            let issued = found.as_ref().map(|(certificate, bundle)| (&**certificate, &**bundle));
            let offer = create_offer(settings, issued, agent.recipient, |endpoint| inputs.authorities_of(endpoint));
            new.offer = offer.paid_by(account, inputs.shared_offers);
        }
        if settings.settings.issues_certificates() {
            new.issued = issued_view(fleet, agent.recipient, inputs);
            new.recheck_at = next_certificate_change(fleet, inputs);
        }
        new
    }

    /// Returns whether [`Self::new`] got the same arguments, and no certificate has changed since.
    pub fn is_current(&self, settings: &MemberConnectionSettings, agent: SettingsRecipient, now: Now) -> bool {
        if self.recheck_at.is_some_and(|at| at <= now.instant) {
            return false;
        }
        // Settings and credentials are immutable, so a change results in a new allocation.
        self.agent == agent
            && Arc::ptr_eq(&self.settings.settings, &settings.settings)
            && self.settings.credentials.as_ref().map(Arc::as_ptr) == settings.credentials.as_ref().map(Arc::as_ptr)
            && self.settings.secrets == settings.secrets
    }

    /// Marks the offer as outdated, because a certificate or a CA may have changed.
    pub fn invalidate(&mut self, now: Instant) {
        self.recheck_at = Some(now);
    }

    pub fn recheck_at(&self) -> Option<Instant> {
        self.recheck_at
    }

    pub fn issued(&self) -> &IssuedCertificateView {
        &self.issued
    }

    /// Returns whether both result in the same status.
    pub fn shows_same_as(&self, other: &Self) -> bool {
        self.view() == other.view() && self.issued == other.issued
    }

    pub fn offer(&self) -> Option<Arc<EncodedOffer>> {
        match &self.offer {
            SettingsOffer::Offered(offer) | SettingsOffer::Partial(offer, _) => Some(Arc::clone(offer)),
            SettingsOffer::Nothing | SettingsOffer::Withheld(_) | SettingsOffer::OverBudget => None,
        }
    }

    pub fn is_over_budget(&self) -> bool {
        matches!(self.offer, SettingsOffer::OverBudget)
    }

    /// Returns the state of the settings for the status.
    pub fn view(&self) -> ConnectionSettingsView {
        match &self.offer {
            SettingsOffer::Nothing => ConnectionSettingsView::Nothing,
            SettingsOffer::Offered(offer) => ConnectionSettingsView::Offered(offer.hash),
            SettingsOffer::Partial(offer, why) => ConnectionSettingsView::Partial(offer.hash, why.to_string()),
            SettingsOffer::Withheld(why) => ConnectionSettingsView::Withheld(why.to_string()),
            SettingsOffer::OverBudget => ConnectionSettingsView::Withheld(format!(
                "the settings for this agent do not fit, because its credential has too many: {OverBudget}"
            )),
        }
    }
}

/// Returns when the next certificate of the agent expires or becomes valid. The clock of an external issuer may be
/// ahead.
fn next_certificate_change(fleet: &FleetEntry, inputs: &AgentInputs<'_>) -> Option<Instant> {
    let issued = inputs.certificates_of(fleet).filter_map(|certificate| certificate.issued.as_ref());
    let changes = issued.flat_map(|bundle| [bundle.certificate.not_before, bundle.certificate.not_after]);
    let next = changes.filter(|at| *at > inputs.now.wall).min()?;
    inputs.now.instant.checked_add(Duration::try_from(next.duration_since(inputs.now.wall)).unwrap_or_default())
}

/// Returns the state of the certificate that the fleet's settings require. An agent gets none if
/// it neither accepts connection settings nor has requested a certificate.
fn issued_view(fleet: &FleetEntry, recipient: Recipient, inputs: &AgentInputs<'_>) -> IssuedCertificateView {
    if let Some((certificate, bundle)) = inputs.certificate_to_offer(fleet) {
        return IssuedCertificateView::Valid(CertificateStatus {
            serial: bundle.certificate.serial.to_string(),
            not_after: Time(bundle.certificate.not_after),
            secret_ref: Some(SecretName { name: certificate.key.name.clone() }),
            in_use_since: None,
        });
    }
    if let Some(due) = inputs.certificates_of(fleet).find(|certificate| certificate.needs_answer()) {
        let message = due.waiting_message(&fleet.enrollment.certificates);
        return message.map_or(IssuedCertificateView::Pending, IssuedCertificateView::AwaitingSigner);
    }
    let refusals = inputs.certificates_of(fleet).filter_map(|certificate| certificate.refusal.as_ref());
    if let Some(refused) = refusals.max_by_key(|refused| refused.refused_at) {
        return IssuedCertificateView::Refused(refused.reason.clone());
    }
    let ends = inputs
        .certificates_of(fleet)
        .filter_map(|certificate| Some(certificate.issued.as_ref()?.certificate.not_after));
    if let Some(expired_at) = ends.filter(|not_after| *not_after <= inputs.now.wall).max() {
        return IssuedCertificateView::Expired(expired_at);
    }
    if recipient.capabilities.has(Capability::AcceptsOpAmpConnectionSettings) {
        return IssuedCertificateView::Pending;
    }
    IssuedCertificateView::NothingToShow
}

//! The state of one agent's connection settings: the current offer, whether the agent can request certificates, and its
//! pending request.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::Uri;
use opamp::{
    InstanceUid,
    messages::AgentCapabilities as Capability,
    offers::{CertificateRequests, ConnectionSettingsHash, ConnectionSettingsOffer, connection_settings::Recipient},
    time::Now,
};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use super::{
    super::Bridge,
    offer::{SettingsOffer, create_offer},
};
use crate::{
    agent_status::{
        agent_summary::Acceptance,
        agent_view::{ConnectionSettingsView, IssuedCertificate, IssuedCertificateView},
    },
    certificates::{
        certificate_secret::{AgentCertificate, IssuedCertificateBundle},
        key::KeyId,
        pem::read_certificates,
    },
    fleets::{FleetEntry, offers::connection_settings::MemberConnectionSettings},
    revisions::connection_settings::FrozenCertificate,
};

/// The connection settings of an agent's fleet.
#[derive(Clone, Copy, Debug)]
pub(in crate::bridge) enum DesiredConnectionSettings<'a> {
    /// Unknown for now, because no fleet selects the agent or this replica is behind the others. The operator neither
    /// offers nor withdraws settings.
    Undetermined,
    /// The fleet has no connection settings.
    Nothing,
    /// The fleet has these connection settings.
    Settings { fleet: &'a FleetEntry, connection: &'a MemberConnectionSettings },
}

impl Bridge {
    /// Returns the certificate to offer to the agent as a member of this fleet.
    pub(in crate::bridge) fn certificate_to_offer(
        &self,
        uid: InstanceUid,
        fleet: &FleetEntry,
        now: Now,
    ) -> Option<(Arc<AgentCertificate>, Arc<IssuedCertificateBundle>)> {
        self.certificates.certificate_to_offer(&uid, &fleet.namespace, &fleet.name, &self.trust.snapshot(), now.wall)
    }

    /// Returns the CAs with which agents verify the server at this endpoint, if the endpoint belongs to this operator.
    /// While the operator's own CA is being replaced, the result contains the old and the new one.
    fn authorities_of(&self, endpoint: &str) -> Option<String> {
        let endpoint: Uri = endpoint.parse().ok()?;
        let authorities = self.listener.authorities_for(endpoint.host()?.trim_matches(['[', ']']))?;
        let trust = self.trust.snapshot();
        let is_own = trust.authorities().zip(read_certificates(authorities.as_bytes()).ok());
        let is_own = is_own.is_some_and(|(own, found)| found.iter().all(|one| own.bundle.contains(one)));
        let bundle = trust.bundle().filter(|_| is_own);
        Some(bundle.map_or_else(|| authorities.to_string(), |bundle| bundle.to_string()))
    }
}

impl DesiredConnectionSettings<'_> {
    /// Returns whether agents of the fleet can request certificates.
    pub(in crate::bridge) fn serves_requests(&self) -> bool {
        matches!(self, Self::Settings { connection, .. } if connection.settings.certificate == FrozenCertificate::Issued)
    }
}

/// Offers that many agents have in common, stored once. All agents without their own certificate get the same offer.
#[derive(Default)]
pub(in crate::bridge) struct SharedOffers(Mutex<HashMap<ConnectionSettingsHash, Weak<ConnectionSettingsOffer>>>);

impl SharedOffers {
    fn share(&self, offer: Arc<ConnectionSettingsOffer>) -> Arc<ConnectionSettingsOffer> {
        let mut offers = self.0.lock();
        if let Some(shared) = offers.get(&offer.hash).and_then(Weak::upgrade) {
            return shared;
        }
        // New offers are rare, so this is a good time to remove those that no agent uses any more.
        offers.retain(|_, shared| shared.strong_count() > 0);
        offers.insert(offer.hash, Arc::downgrade(&offer));
        offer
    }
}

/// The properties of an agent that determine its offer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::bridge) struct SettingsRecipient {
    pub(in crate::bridge) uid: InstanceUid,
    pub(in crate::bridge) recipient: Recipient,
    pub(in crate::bridge) acceptance: Acceptance,
}

/// The connection settings of one agent. Empty for agents whose fleet has none.
#[derive(Debug, Default)]
pub(in crate::bridge) struct AgentSettings(Option<Box<ConnectionSettingsState>>);

#[derive(Debug, Default)]
struct ConnectionSettingsState {
    /// The input from which the offer was created. `None` if the offer is outdated.
    basis: Option<(MemberConnectionSettings, SettingsRecipient)>,
    offer: SettingsOffer,
    requests: CertificateRequests,
    /// The state of the agent's certificate. `None` if the fleet issues none.
    issued: Option<IssuedCertificateView>,
    /// When the offer changes because a certificate expires or becomes valid.
    recheck_at: Option<Instant>,
    /// A request that cannot be decided yet, and its slot. The agent does not repeat it, because it was acknowledged
    /// (AMB-29).
    stored_request: Option<(Bytes, OwnedSemaphorePermit)>,
    /// The namespace and the key of a submitted request that was not answered yet.
    submitted_request: Option<(Box<str>, KeyId)>,
}

impl AgentSettings {
    /// Creates the settings of an agent that a previous process told that it can request certificates.
    pub(in crate::bridge) fn with_certificate_requests() -> Self {
        let requests = CertificateRequests::Served;
        Self(Some(Box::new(ConnectionSettingsState { requests, ..ConnectionSettingsState::default() })))
    }

    /// Updates the settings from the agent's fleet. Returns whether the status must show a change. If the fleet, the
    /// agent and its certificates are unchanged, this takes only a few comparisons.
    pub(in crate::bridge) fn refresh(
        &mut self,
        desired: DesiredConnectionSettings<'_>,
        agent: &SettingsRecipient,
        bridge: &Bridge,
        now: Now,
    ) -> bool {
        let DesiredConnectionSettings::Settings { fleet, connection } = desired else {
            return self.refresh_without_settings(desired);
        };
        let state = self.0.get_or_insert_default();
        let is_current = state.basis.as_ref().is_some_and(|(basis, of)| of == agent && is_same(basis, connection));
        if is_current && state.recheck_at.is_none_or(|recheck_at| now.instant < recheck_at) {
            return false;
        }
        let previous = (state.view(), state.issued.clone());
        state.requests =
            if desired.serves_requests() { CertificateRequests::Served } else { CertificateRequests::NotServed };
        state.basis = Some((connection.clone(), *agent));
        state.update_offer(fleet, connection, agent, bridge, now);
        (state.view(), state.issued.clone()) != previous
    }

    /// Handles a fleet that is unknown or has no settings. While it is unknown, the agent is told the same as before
    /// about certificate requests, so that the capability does not change back and forth.
    fn refresh_without_settings(&mut self, desired: DesiredConnectionSettings<'_>) -> bool {
        let Some(state) = &mut self.0 else { return false };
        let previous = state.view();
        (state.basis, state.offer, state.recheck_at, state.issued) = (None, SettingsOffer::Nothing, None, None);
        if matches!(desired, DesiredConnectionSettings::Nothing) {
            state.requests = CertificateRequests::NotServed;
            if state.stored_request.is_none() && state.submitted_request.is_none() {
                self.0 = None;
            }
        }
        previous != ConnectionSettingsView::Nothing
    }

    /// Marks the offer as outdated, because the agent's certificates, the trusted CAs or the server's certificate have
    /// changed. Returns whether this can affect the agent. Most offers contain the CAs of the server.
    pub(in crate::bridge) fn invalidate(&mut self) -> bool {
        let Some(state) = &mut self.0 else { return false };
        state.basis = None;
        state.requests == CertificateRequests::Served
            || state.submitted_request.is_some()
            || !matches!(state.offer, SettingsOffer::Nothing)
    }

    /// Releases the settings of a disconnected agent. Keeps its certificate request, because the agent may return soon.
    pub(in crate::bridge) fn free_memory(&mut self) {
        let Some(state) = self.0.take() else { return };
        let ConnectionSettingsState { requests, stored_request, .. } = *state;
        if stored_request.is_some() {
            let kept = ConnectionSettingsState { requests, stored_request, ..ConnectionSettingsState::default() };
            self.0 = Some(Box::new(kept));
        }
    }

    /// Returns the current offer.
    pub(in crate::bridge) fn offer(&self) -> Option<&Arc<ConnectionSettingsOffer>> {
        if let SettingsOffer::Offered(offer) = &self.0.as_ref()?.offer { Some(offer) } else { None }
    }

    /// Returns whether the agent can request certificates.
    pub(in crate::bridge) fn requests(&self) -> CertificateRequests {
        self.0.as_ref().map_or(CertificateRequests::NotServed, |state| state.requests)
    }

    /// Returns when to check the offer again, unless something else happens before.
    pub(in crate::bridge) fn deadline(&self) -> Option<Instant> {
        self.0.as_ref()?.recheck_at
    }

    /// Returns the state of the settings for the status.
    pub(in crate::bridge) fn view(&self) -> ConnectionSettingsView {
        self.0.as_ref().map_or(ConnectionSettingsView::Nothing, |state| state.view())
    }

    /// Returns the state of the certificate for the status.
    pub(in crate::bridge) fn issued(&self) -> IssuedCertificateView {
        self.0.as_ref().and_then(|state| state.issued.clone()).unwrap_or(IssuedCertificateView::NotIssued)
    }

    /// Stores a request until it can be decided.
    pub(in crate::bridge) fn store_request(&mut self, request: Bytes, slot: OwnedSemaphorePermit) {
        self.0.get_or_insert_default().stored_request = Some((request, slot));
    }

    /// Takes the stored request and releases its slot.
    pub(in crate::bridge) fn take_stored_request(&mut self) -> Option<Bytes> {
        self.0.as_mut()?.stored_request.take().map(|(request, _)| request)
    }

    /// Records that a request for this key was submitted for a fleet in this namespace.
    pub(in crate::bridge) fn record_submission(&mut self, namespace: &str, key: KeyId) {
        self.0.get_or_insert_default().submitted_request = Some((namespace.into(), key));
    }

    /// Returns why the submitted request was refused, if it was. Returns the reason only once.
    pub(in crate::bridge) fn take_refusal(&mut self, certificates: &[Arc<AgentCertificate>]) -> Option<String> {
        let state = self.0.as_mut()?;
        let (namespace, key) = state.submitted_request.as_ref()?;
        let is_asked = |it: &&Arc<AgentCertificate>| *it.key.namespace == **namespace && it.matches_key(key);
        let asked = certificates.iter().find(is_asked)?;
        if asked.needs_answer() {
            return None;
        }
        state.submitted_request = None;
        asked.refusal.as_ref().map(|refused| refused.reason.clone())
    }
}

impl ConnectionSettingsState {
    fn view(&self) -> ConnectionSettingsView {
        match &self.offer {
            SettingsOffer::Nothing => ConnectionSettingsView::Nothing,
            SettingsOffer::Offered(offer) => ConnectionSettingsView::Offered(offer.hash),
            SettingsOffer::Withheld(why) => ConnectionSettingsView::Withheld(why.to_string()),
        }
    }

    fn update_offer(
        &mut self,
        fleet: &FleetEntry,
        connection: &MemberConnectionSettings,
        agent: &SettingsRecipient,
        bridge: &Bridge,
        now: Now,
    ) {
        let is_issued = self.requests == CertificateRequests::Served;
        let found = is_issued.then(|| bridge.certificate_to_offer(agent.uid, fleet, now)).flatten();
        self.offer = if agent.acceptance == Acceptance::Admitted {
            let issued = found.as_ref().map(|(certificate, given)| (&**certificate, &**given));
            create_offer(connection, issued, agent.recipient, |endpoint| bridge.authorities_of(endpoint))
        } else {
            SettingsOffer::Nothing
        };
        if let SettingsOffer::Offered(offer) = &mut self.offer
            && !is_issued
        {
            *offer = bridge.shared_offers.share(Arc::clone(offer));
        }
        (self.issued, self.recheck_at) = (None, None);
        if is_issued {
            let mut certificates = bridge.certificates.of_agent_in(&fleet.namespace, &agent.uid);
            certificates.retain(|certificate| certificate.fleet == fleet.name);
            self.recheck_at = next_certificate_change(&certificates, now);
            self.issued = issued_view(fleet, agent, &certificates, found, now);
        }
    }
}

/// Returns whether both are the same settings with the same credentials.
fn is_same(one: &MemberConnectionSettings, other: &MemberConnectionSettings) -> bool {
    let parts = |of: &MemberConnectionSettings| {
        (Arc::as_ptr(&of.settings), of.credentials.as_ref().map(Arc::as_ptr), of.secrets)
    };
    parts(one) == parts(other)
}

/// Returns when the next certificate of the agent expires or becomes valid. The clock of an external issuer may be
/// ahead.
fn next_certificate_change(certificates: &[Arc<AgentCertificate>], now: Now) -> Option<Instant> {
    let issued = certificates.iter().filter_map(|certificate| certificate.issued.as_ref());
    let changes = issued.flat_map(|given| [given.certificate.not_before, given.certificate.not_after]);
    let next = changes.filter(|at| *at > now.wall).min()?;
    now.instant.checked_add(Duration::try_from(next.duration_since(now.wall)).unwrap_or_default())
}

/// Returns the state of the certificate that the fleet's settings require. `None` for an agent that cannot have a
/// certificate: it neither accepts connection settings nor has requested a certificate.
fn issued_view(
    fleet: &FleetEntry,
    agent: &SettingsRecipient,
    certificates: &[Arc<AgentCertificate>],
    found: Option<(Arc<AgentCertificate>, Arc<IssuedCertificateBundle>)>,
    now: Now,
) -> Option<IssuedCertificateView> {
    if let Some((certificate, given)) = found {
        return Some(IssuedCertificateView::Valid(IssuedCertificate {
            serial: given.certificate.serial.to_string(),
            not_after: given.certificate.not_after,
            secret: certificate.key.name.clone(),
        }));
    }
    if let Some(due) = certificates.iter().find(|certificate| certificate.needs_answer()) {
        let message = due.waiting_message(&fleet.enrollment.certificates);
        return Some(message.map_or(IssuedCertificateView::Pending, IssuedCertificateView::AwaitingSigner));
    }
    let refusals = certificates.iter().filter_map(|certificate| certificate.refusal.as_ref());
    if let Some(refused) = refusals.max_by_key(|refused| refused.refused_at) {
        return Some(IssuedCertificateView::Refused(refused.reason.clone()));
    }
    let ends = certificates.iter().filter_map(|certificate| Some(certificate.issued.as_ref()?.certificate.not_after));
    let expired = ends.filter(|not_after| *not_after <= now.wall).max().map(IssuedCertificateView::Expired);
    let accepts_settings = agent.recipient.capabilities.has(Capability::AcceptsOpAmpConnectionSettings);
    let pending = accepts_settings.then_some(IssuedCertificateView::Pending);
    expired.or(pending)
}

//! The offered settings and the keys that the supervisor has, and which of them it connects with.

use std::time::Duration;

use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use opamp::{
    client::SettingsError,
    messages::{ConnectionSettingsOffers, OpAmpConnectionSettings, TlsCertificate},
};
use opamp_client::{ConnectionFailure, PrivateKey, ServerSettings, SetupError, check_settings};

use crate::storage::Stored;

/// The time until the next request if a certificate has no readable end, or seems expired to a wrong clock.
const UNKNOWN_LIFETIME: SignedDuration = SignedDuration::from_hours(1);

/// A server that issues very short certificates gets no more requests than one in this time.
const LEAST_LIFETIME: SignedDuration = SignedDuration::from_secs(10);

/// What the server has offered for its own connection. Each offer is complete, and has its private key.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub struct Credentials {
    #[prost(message, optional, tag = "1")]
    accepted: Option<OpAmpConnectionSettings>,
    /// Newer settings that have not worked yet. The server may already have dropped the accepted ones (CON-10).
    #[prost(message, optional, tag = "2")]
    pub candidate: Option<OpAmpConnectionSettings>,
    /// The hash of the last offer whose section for OpAMP has worked.
    #[prost(bytes = "bytes", tag = "3")]
    pub hash: Bytes,
    /// The key, in PEM, for which a certificate is requested. Empty if none is.
    #[prost(string, tag = "4")]
    pub requested_key: String,
    /// When to request the next certificate, in seconds since 1970. Zero means at once.
    #[prost(int64, tag = "5")]
    pub renew_at: i64,
    /// Whether the offer with `hash` also had destinations, which are stored with the release.
    #[prost(bool, tag = "6")]
    pub has_destinations: bool,
}

impl Stored for Credentials {
    const FILE: &'static str = "connection.pb";
}

/// Why offered settings are not even tried. The server gets the text.
#[derive(Debug, thiserror::Error)]
pub enum OfferError {
    #[error("the settings have more than {} bytes", super::OFFER_LIMIT)]
    TooLarge,
    #[error(transparent)]
    Incomplete(#[from] SettingsError),
    #[error(transparent)]
    Invalid(#[from] SetupError),
    #[error("{0}, so the supervisor cannot store the settings")]
    Storage(std::io::Error),
}

impl Credentials {
    /// Returns to the settings of the file.
    pub fn forget_offers(&mut self) {
        self.accepted = None;
        self.candidate = None;
    }

    /// Returns the settings that have last worked. `local` are those of the file.
    pub fn accepted_settings(&self, local: &ServerSettings) -> ServerSettings {
        let offered = self.accepted.as_ref().and_then(|offer| local.with_offer(offer).ok());
        offered.unwrap_or_else(|| local.clone())
    }

    /// Returns the newest settings.
    pub fn first_choice(&self, local: &ServerSettings) -> ServerSettings {
        let offered = self.candidate.as_ref().and_then(|offer| local.with_offer(offer).ok());
        offered.unwrap_or_else(|| self.accepted_settings(local))
    }

    /// Returns what else may work when the first choice keeps failing.
    pub fn ways_back(
        &self,
        local: &ServerSettings,
        last_failure: &ConnectionFailure,
        now: Timestamp,
    ) -> Vec<ServerSettings> {
        let (first_choice, accepted) = (self.first_choice(local), self.accepted_settings(local));
        let at_local_endpoint = ServerSettings {
            headers: accepted.headers.clone(),
            token_file: accepted.token_file.clone(),
            certificate: accepted.certificate.clone(),
            heartbeat_interval: accepted.heartbeat_interval,
            ..local.clone()
        };
        // The server takes an agent that has a certificate, but comes with its token, for another agent.
        let certificate = self.accepted.as_ref().and_then(|offer| offer.certificate.as_ref());
        let has_valid_certificate = certificate.is_some_and(|it| time_left(&it.cert, now).is_some());
        let mut ways = vec![accepted, at_local_endpoint];
        if matches!(last_failure, ConnectionFailure::Refused(_)) || !has_valid_certificate {
            ways.push(local.clone());
        }
        ways.retain(|settings| *settings != first_choice);
        ways.dedup();
        ways
    }

    /// The newest settings have failed, and the server has answered to those in use. A new certificate in them becomes a
    /// candidate of its own: as long as an endpoint is wrong, each renewal comes with it.
    pub fn give_up_newest(&mut self, in_use: &ServerSettings, local: &ServerSettings) {
        if let Some(failed) = self.candidate.take()
            && failed.certificate.is_some()
            && failed.certificate != in_use.certificate
        {
            let working = match &self.accepted {
                Some(accepted) if self.accepted_settings(local) == *in_use => accepted.clone(),
                Some(_) | None => OpAmpConnectionSettings {
                    destination_endpoint: local.endpoint.clone(),
                    heartbeat_interval_seconds: in_use.heartbeat_interval.as_secs(),
                    ..OpAmpConnectionSettings::default()
                },
            };
            let candidate = OpAmpConnectionSettings { certificate: failed.certificate.clone(), ..working };
            self.candidate = (candidate != failed).then_some(candidate);
        }
        if !self.certificates().any(|offered| in_use.certificate.as_ref() == Some(offered)) {
            self.renew_at = 0;
        }
    }

    /// Returns how long it is until a certificate should be requested.
    pub fn until_request(&self, now: Timestamp) -> Duration {
        if !self.requested_key.is_empty() {
            return Duration::ZERO;
        }
        Duration::from_secs(self.renew_at.saturating_sub(now.as_second()).try_into().unwrap_or(0))
    }

    fn certificates(&self) -> impl Iterator<Item = &TlsCertificate> {
        self.candidate.iter().chain(&self.accepted).filter_map(|offer| offer.certificate.as_ref())
    }

    /// Adds the supervisor's own key to each certificate that has come without one (CSR-06).
    pub fn add_keys(&self, offer: &mut ConnectionSettingsOffers) -> Result<(), SettingsError> {
        let own = [&mut offer.own_metrics, &mut offer.own_traces, &mut offer.own_logs].into_iter().flatten();
        let certificates = own
            .map(|section| &mut section.certificate)
            .chain(offer.other_connections.values_mut().map(|section| &mut section.certificate))
            .chain(offer.opamp.as_mut().map(|section| &mut section.certificate));
        for certificate in certificates.flatten().filter(|certificate| certificate.private_key.is_empty()) {
            certificate.private_key = self.key_for(&certificate.cert).ok_or(SettingsError::KeyMissing)?;
        }
        Ok(())
    }

    fn key_for(&self, certificate: &[u8]) -> Option<Bytes> {
        let requested = Bytes::from(self.requested_key.clone());
        let mut keys = self.certificates().map(|known| known.private_key.clone()).chain([requested]);
        keys.find(|pem| PrivateKey::from_pem(&String::from_utf8_lossy(pem)).is_ok_and(|key| key.matches(certificate)))
    }

    /// Makes an offer the candidate, and returns the settings to try.
    pub fn propose(
        &mut self,
        mut offer: OpAmpConnectionSettings,
        local: &ServerSettings,
        in_use: &ServerSettings,
    ) -> Result<ServerSettings, OfferError> {
        // Unset parts are unchanged (CON-22, CON-23). Those of the accepted offer may have stopped working.
        if offer.tls.is_none() && self.accepted.as_ref().is_some_and(|it| it.tls.as_ref() == Some(&in_use.tls)) {
            offer.tls = Some(in_use.tls.clone());
        }
        if offer.proxy.is_none() && self.accepted.as_ref().is_some_and(|it| it.proxy == in_use.proxy) {
            offer.proxy.clone_from(&in_use.proxy);
        }
        let settings = local.with_offer(&offer)?;
        check_settings(&settings)?;
        self.candidate = Some(offer);
        Ok(settings)
    }

    /// Keeps the candidate, and forgets the settings before it.
    pub fn accept_candidate(&mut self, now: Timestamp) {
        let Some(candidate) = self.candidate.take() else { return };
        let previous = self.accepted.take().and_then(|accepted| accepted.certificate);
        if candidate.certificate != previous {
            let renew_at = candidate.certificate.as_ref().map(|certificate| renewal_time(&certificate.cert, now));
            self.renew_at = renew_at.map_or(0, Timestamp::as_second);
        }
        if candidate.certificate.as_ref().is_some_and(|it| it.private_key == self.requested_key.as_bytes()) {
            self.requested_key.clear();
        }
        self.accepted = Some(candidate);
    }
}

/// Returns when two thirds of the time that the certificate has left are over.
fn renewal_time(pem: &[u8], now: Timestamp) -> Timestamp {
    let wait = time_left(pem, now).map_or(UNKNOWN_LIFETIME, |left| (left / 3 * 2).max(LEAST_LIFETIME));
    now.checked_add(wait).unwrap_or(Timestamp::MAX)
}

/// Returns `None` if the certificate has expired, or cannot be read.
fn time_left(pem: &[u8], now: Timestamp) -> Option<SignedDuration> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem).ok()?;
    let end = pem.parse_x509().ok()?.validity().not_after.timestamp();
    Some(SignedDuration::from_secs(end - now.as_second())).filter(SignedDuration::is_positive)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    const DAY: i64 = 24 * 60 * 60;

    fn local() -> ServerSettings {
        ServerSettings { token_file: Some("token".into()), ..ServerSettings::new("wss://local") }
    }

    /// Returns an offer with a certificate for this key, which ends on day 30 of 1970.
    fn issued(key: &str) -> ConnectionSettingsOffers {
        let mut parameters = CertificateParams::default();
        parameters.not_after = rcgen::date_time_ymd(1970, 1, 31);
        let cert = parameters.self_signed(&KeyPair::from_pem(key).unwrap()).unwrap().pem().into();
        let certificate = Some(TlsCertificate { cert, ..<_>::default() });
        let opamp =
            OpAmpConnectionSettings { destination_endpoint: "wss://offered".into(), certificate, ..<_>::default() };
        ConnectionSettingsOffers { opamp: Some(opamp), ..<_>::default() }
    }

    fn with_candidate() -> Credentials {
        let mut credentials = Credentials { requested_key: PrivateKey::generate().unwrap().to_pem(), ..<_>::default() };
        let mut offer = issued(&credentials.requested_key);
        credentials.add_keys(&mut offer).unwrap();
        credentials.propose(offer.opamp.unwrap(), &local(), &local()).unwrap();
        credentials
    }

    #[test]
    fn certificate_ends_the_request_and_is_renewed_after_two_thirds() {
        let mut credentials = with_candidate();
        credentials.accept_candidate(Timestamp::UNIX_EPOCH);
        assert_eq!((credentials.requested_key.as_str(), credentials.renew_at), ("", 20 * DAY));
    }

    #[test]
    fn clock_far_ahead_causes_no_flood_of_requests() {
        let mut credentials = with_candidate();
        credentials.accept_candidate(Timestamp::from_second(99 * DAY).unwrap());
        assert_eq!(credentials.renew_at, 99 * DAY + 3_600);
    }

    #[test]
    fn certificate_for_another_key_is_refused() {
        let mut offer = issued(&PrivateKey::generate().unwrap().to_pem());
        assert_eq!(with_candidate().add_keys(&mut offer), Err(SettingsError::KeyMissing));
    }

    #[test]
    fn certificate_that_came_with_a_wrong_endpoint_is_tried_once_at_the_working_one() {
        let mut credentials = with_candidate();
        credentials.give_up_newest(&local(), &local());
        let second = credentials.first_choice(&local());
        assert!(second.endpoint == "wss://local" && second.certificate.is_some());
        credentials.give_up_newest(&local(), &local());
        assert_eq!(credentials.first_choice(&local()), local());
    }

    #[test]
    fn start_during_a_trial_uses_the_candidate() {
        assert_eq!(with_candidate().first_choice(&local()).endpoint, "wss://offered");
    }

    #[test]
    fn token_is_tried_only_if_the_certificate_is_refused_or_has_expired() {
        let mut credentials = with_candidate();
        credentials.accept_candidate(Timestamp::UNIX_EPOCH);
        for (failure, day, expected) in [
            (ConnectionFailure::NoAnswer, 29, &["certificate"][..]),
            (ConnectionFailure::Refused(String::new()), 29, &["certificate", "token"]),
            (ConnectionFailure::NoAnswer, 31, &["certificate", "token"]),
        ] {
            let ways = credentials.ways_back(&local(), &failure, Timestamp::from_second(day * DAY).unwrap());
            assert!(ways.iter().all(|way| way.endpoint == "wss://local"));
            let credential = |way: &ServerSettings| if way.certificate.is_some() { "certificate" } else { "token" };
            assert_eq!(ways.iter().map(credential).collect::<Vec<_>>(), expected, "{failure} on day {day}");
        }
    }
}

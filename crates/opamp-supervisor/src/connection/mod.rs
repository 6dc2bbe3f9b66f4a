//! The supervisor's way to its server: offered settings, its certificate, and the way back when they fail.

mod credentials;

use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use opamp::{
    messages::{AgentCapabilities as Capability, ConnectionSettingsOffers},
    time::retry_delay,
};
use opamp_client::{Client, ConnectionFailure, Outcome, PrivateKey, ServerSettings, describe_error};
use tokio::time::Instant;

pub use self::credentials::Credentials;
use self::credentials::OfferError;
use crate::runner::Host;

/// How many connections in a row must fail before other settings are tried. An outage is more likely than dead settings.
const REFUSALS_TO_FALL_BACK: u32 = 3;
const FAILURES_TO_FALL_BACK: u32 = 6;

/// The pause between two such trials, and its maximum.
const FIRST_FALLBACK_PAUSE: Duration = Duration::from_secs(30);
const MAX_FALLBACK_PAUSE: Duration = Duration::from_secs(10 * 60);

/// When other settings have worked, an outage may just have ended. So the offered ones get another chance.
const RETURN_AFTER: Duration = Duration::from_secs(60);

/// The pause after a certificate request that was refused or could not be stored.
const REQUEST_PAUSE: Duration = Duration::from_secs(60);

/// The longest wait for a time of the wall clock, which jumps when it is set and when the machine sleeps.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The owner of the credentials.
pub struct Connection<'a> {
    host: Host<'a>,
    client: Client,
    credentials: Credentials,
    offer: Option<OpenOffer>,
    trial: Option<TrialOf>,
    /// How many alternatives were tried since the last connection, and when the next one may be.
    fallbacks: (u32, Instant),
    return_at: Option<Instant>,
    request: Request,
}

/// An offer has one status, but its sections end at different times.
struct OpenOffer {
    hash: Bytes,
    opamp: Option<Outcome>,
    destinations: Option<Outcome>,
}

#[derive(Clone, Copy, PartialEq)]
enum TrialOf {
    Offer,
    Alternative,
    Return,
}

/// The state of the certificate request.
#[derive(Clone, Copy)]
enum Request {
    /// The client has it.
    Open,
    /// There is none. One that is due is made at this time or later.
    NotBefore(Instant),
}

impl<'a> Connection<'a> {
    pub fn new(host: Host<'a>, client: Client, credentials: Credentials) -> Self {
        let now = Instant::now();
        let request = Request::NotBefore(now);
        Self { host, client, credentials, offer: None, trial: None, fallbacks: (0, now), return_at: None, request }
    }

    /// Tries the section for OpAMP. Returns the other sections, whose outcome [`Self::finish_destinations`] must get.
    pub fn receive(&mut self, mut offer: ConnectionSettingsOffers) -> Option<ConnectionSettingsOffers> {
        self.offer = Some(OpenOffer { hash: offer.hash.clone(), opamp: None, destinations: None });
        match self.begin_trial(&mut offer) {
            Ok(()) => Some(offer),
            Err(error) => {
                self.finish_opamp(Outcome::Failed(describe_error(&error)));
                None
            }
        }
    }

    fn begin_trial(&mut self, offer: &mut ConnectionSettingsOffers) -> Result<(), OfferError> {
        self.credentials.add_keys(offer)?;
        let Some(opamp) = offer.opamp.take() else {
            self.finish_opamp(Outcome::Applied);
            return Ok(());
        };
        // A certificate that is not stored would lock the agent out after a restart (CON-11).
        let mut credentials = self.credentials.clone();
        let settings = credentials.propose(opamp, self.local())?;
        self.host.storage.write(&credentials)?;
        self.credentials = credentials;
        self.return_at = None;
        self.try_settings(settings, TrialOf::Offer);
        Ok(())
    }

    fn try_settings(&mut self, settings: ServerSettings, purpose: TrialOf) {
        self.trial = Some(purpose);
        self.client.try_settings(settings);
    }

    pub fn finish_trial(&mut self, result: Result<(), ConnectionFailure>) {
        match (self.trial.take(), result) {
            (Some(TrialOf::Offer), Ok(())) => {
                self.accept_candidate();
                self.finish_opamp(Outcome::Applied);
            }
            (Some(TrialOf::Offer), Err(failure)) => {
                self.credentials.candidate = None;
                self.finish_opamp(Outcome::Failed(format!("{failure}; the supervisor keeps its previous settings")));
            }
            (Some(TrialOf::Alternative), Ok(())) if self.client.settings() != self.first_choice() => {
                tracing::warn!("The offered settings do not work; using earlier ones, or those of the file");
                self.return_at = Some(Instant::now() + RETURN_AFTER);
                if !self.credentials.has_certificate(&self.client.settings()) {
                    self.credentials.renew_at = 0;
                }
            }
            (Some(TrialOf::Return), Err(failure)) => {
                let reason = format!("{failure}; the settings have stopped working, and the supervisor uses others");
                self.client.report_connection_settings(&self.credentials.hash, &Outcome::Failed(reason));
            }
            (Some(TrialOf::Alternative | TrialOf::Return) | None, _) => {}
        }
    }

    fn accept_candidate(&mut self) {
        self.credentials.accept_candidate(Timestamp::now());
        if self.credentials.requested_key.is_empty() && matches!(self.request, Request::Open) {
            tracing::info!("The supervisor uses a new certificate");
            self.client.withdraw_certificate_request();
            self.request = Request::NotBefore(Instant::now());
        }
    }

    fn finish_opamp(&mut self, outcome: Outcome) {
        let Some(offer) = &mut self.offer else { return };
        if outcome == Outcome::Applied {
            self.credentials.hash = offer.hash.clone();
        }
        offer.opamp = Some(outcome);
        self.store();
        self.report();
    }

    /// Destinations that were applied can also fail later.
    pub fn finish_destinations(&mut self, hash: &Bytes, outcome: Outcome) {
        match &mut self.offer {
            Some(offer) if offer.hash == *hash => {
                offer.destinations = Some(outcome);
                self.report();
            }
            Some(_) => {}
            None => self.client.report_connection_settings(hash, &outcome),
        }
    }

    fn report(&self) {
        let Some(OpenOffer { hash, opamp, destinations }) = &self.offer else { return };
        let outcome = match (opamp, destinations) {
            (Some(failed @ Outcome::Failed(reason)), _) => {
                tracing::error!("Cannot use the offered connection settings: {reason}");
                failed
            }
            (Some(Outcome::Applied), Some(outcome)) => outcome,
            (None, _) | (Some(Outcome::Applied), None) => return,
        };
        self.client.report_connection_settings(hash, outcome);
    }

    pub fn connected(&mut self) {
        tracing::info!("Connected to the server as {}", self.client.instance_uid());
        self.fallbacks = (0, Instant::now());
        // The supervisor was stopped during the trial of these settings.
        if self.trial.is_none() && self.credentials.candidate.is_some() && self.client.settings() == self.first_choice()
        {
            self.accept_candidate();
            self.store();
        }
    }

    pub fn connection_failed(&mut self, failure: &ConnectionFailure, failures: u32) {
        tracing::warn!("No connection to the server: {failure}");
        let is_refusal = matches!(failure, ConnectionFailure::Refused(_));
        let needed = if is_refusal { REFUSALS_TO_FALL_BACK } else { FAILURES_TO_FALL_BACK };
        let (tried, not_before) = self.fallbacks;
        if failures < needed || Instant::now() < not_before || self.trial.is_some() {
            return;
        }
        let alternatives = self.credentials.alternatives(&self.client.settings(), self.local(), failure);
        let Some(next) = alternatives.into_iter().cycle().nth(tried as usize) else { return };
        let pause = retry_delay(FIRST_FALLBACK_PAUSE, tried, MAX_FALLBACK_PAUSE);
        self.fallbacks = (tried + 1, Instant::now() + pause);
        self.try_settings(next, TrialOf::Alternative);
    }

    /// A certificate names the instance UID, and a clone of this machine has the same keys (CSR-11).
    pub fn follow_instance_uid(&mut self) {
        self.credentials.requested_key.clear();
        self.credentials.renew_at = 0;
        self.request = Request::NotBefore(Instant::now());
    }

    pub fn certificate_refused(&mut self, words: &str) {
        tracing::warn!("The server refuses the certificate request: {}", words.escape_debug());
        self.request = Request::NotBefore(Instant::now() + REQUEST_PAUSE);
    }

    /// Does what is due, and returns when to call it again.
    pub fn advance(&mut self) -> Instant {
        let now = Instant::now();
        if self.trial.is_none() && self.return_at.take_if(|at| *at <= now).is_some() {
            self.try_settings(self.first_choice(), TrialOf::Return);
        }
        if self.request_at(now).is_some_and(|at| at <= now) {
            self.request = match self.request_certificate() {
                Ok(()) => Request::Open,
                Err(error) => {
                    tracing::warn!("Cannot request a certificate: {}", describe_error(&*error));
                    Request::NotBefore(now + REQUEST_PAUSE)
                }
            };
        }
        let return_at = self.return_at.filter(|_| self.trial.is_none());
        return_at.into_iter().chain(self.request_at(now)).fold(now + CLOCK_CHECK_INTERVAL, Instant::min)
    }

    fn request_at(&self, now: Instant) -> Option<Instant> {
        let Request::NotBefore(not_before) = self.request else { return None };
        if !self.host.settings.capabilities.has(Capability::AcceptsOpAmpConnectionSettings) {
            return None;
        }
        let has_begun = !self.credentials.requested_key.is_empty();
        let seconds =
            if has_begun { 0 } else { self.credentials.renew_at.saturating_sub(Timestamp::now().as_second()) };
        let wait = Duration::from_secs(seconds.try_into().unwrap_or(0)).min(CLOCK_CHECK_INTERVAL);
        Some(not_before.max(now + wait))
    }

    /// Stores the key before the server hears of it.
    fn request_certificate(&mut self) -> Result<(), Box<dyn std::error::Error>> {
        if self.credentials.requested_key.is_empty() {
            let requested_key = PrivateKey::generate()?.to_pem();
            let credentials = Credentials { requested_key, ..self.credentials.clone() };
            self.host.storage.write(&credentials)?;
            self.credentials = credentials;
        }
        let key = PrivateKey::from_pem(&self.credentials.requested_key)?;
        self.client.request_certificate(key.certificate_request(self.client.instance_uid())?);
        Ok(())
    }

    /// If this fails, the next start finds the candidate, and tries it again.
    fn store(&self) {
        if let Err(error) = self.host.storage.write(&self.credentials) {
            tracing::warn!("Cannot store the connection settings: {error}");
        }
    }

    fn first_choice(&self) -> ServerSettings {
        self.credentials.first_choice(self.local())
    }

    fn local(&self) -> &'a ServerSettings {
        &self.host.settings.server
    }
}

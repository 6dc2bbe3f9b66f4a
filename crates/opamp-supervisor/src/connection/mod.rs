//! The supervisor's way to its server: offered settings, its certificate, and the way back when they fail.
//!
//! The client always prefers the newest settings. Others get a turn only right after those have failed, so an outage of
//! the server changes nothing.

mod credentials;

use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use opamp::messages::{AgentCapabilities as Capability, ConnectionSettingsOffers};
use opamp_client::{Client, ConnectionFailure, Outcome, PrivateKey, ServerSettings, describe_error};
use prost::Message as _;
use tokio::time::Instant;

pub use self::credentials::Credentials;
use self::credentials::OfferError;
use crate::{host::Host, release::Release};

/// Maximum size of an offer in bytes. The supervisor stores it, and keeps copies in memory.
const OFFER_LIMIT: usize = 1 << 20;

/// How many connections in a row must fail before other settings get a turn.
const FAILURES_TO_FALL_BACK: u32 = 3;

/// The pause after a certificate request that was refused or could not be stored.
const REQUEST_PAUSE: Duration = Duration::from_secs(60);

/// The longest wait for a time of the wall clock, which jumps when it is set and when the machine sleeps.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The owner of the credentials.
pub struct Connection<'a> {
    host: Host<'a>,
    client: Client,
    /// The settings of the supervisor's file, with the certificates that its files had when they were last read.
    local: ServerSettings,
    credentials: Credentials,
    /// The settings that the client tries first. `None` while it uses a way back.
    preferred: Option<ServerSettings>,
    /// How many ways back the client has been given. They take turns.
    ways_back: usize,
    offer: Option<LastOffer>,
    request: Request,
}

/// An offer has one status, but its sections end at different times.
struct LastOffer {
    hash: Bytes,
    opamp: Option<Outcome>,
    destinations: Option<Outcome>,
    has_destinations: bool,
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
    /// The client has [`Credentials::accepted_settings`]. `release` is the current one.
    pub fn new(host: Host<'a>, client: Client, credentials: Credentials, release: &Release) -> Self {
        let has_destinations = credentials.has_destinations;
        let has_its_destinations = release.destinations.as_ref().is_some_and(|it| it.hash == credentials.hash);
        let is_whole = !credentials.hash.is_empty() && has_destinations == has_its_destinations;
        let offer = is_whole.then(|| LastOffer {
            hash: credentials.hash.clone(),
            opamp: Some(Outcome::Applied),
            destinations: Some(Outcome::Applied),
            has_destinations,
        });
        let mut connection = Self {
            host,
            local: host.settings.server.clone(),
            preferred: Some(client.settings()),
            client,
            credentials,
            ways_back: 0,
            offer,
            request: Request::NotBefore(Instant::now()),
        };
        connection.report();
        // This resumes a trial during which the supervisor was stopped.
        connection.prefer_first_choice();
        connection
    }

    /// Tries the section for OpAMP. Returns the other sections, whose outcome [`Self::finish_destinations`] must get.
    pub fn receive(&mut self, mut offer: ConnectionSettingsOffers) -> Option<ConnectionSettingsOffers> {
        let has_own_telemetry = offer.own_metrics.is_some() || offer.own_traces.is_some() || offer.own_logs.is_some();
        let has_destinations = has_own_telemetry || !offer.other_connections.is_empty();
        let destinations = (!has_destinations).then_some(Outcome::Applied);
        self.offer = Some(LastOffer { hash: offer.hash.clone(), opamp: None, destinations, has_destinations });
        if let Err(error) = self.begin_trial(&mut offer) {
            self.finish_opamp(Outcome::Failed(describe_error(&error)));
            return None;
        }
        has_destinations.then_some(offer)
    }

    fn begin_trial(&mut self, offer: &mut ConnectionSettingsOffers) -> Result<(), OfferError> {
        if offer.encoded_len() > OFFER_LIMIT {
            return Err(OfferError::TooLarge);
        }
        self.credentials.add_keys(offer)?;
        let Some(opamp) = offer.opamp.take() else {
            self.finish_opamp(Outcome::Applied);
            return Ok(());
        };
        // A certificate that is not stored would lock the agent out after a restart (CON-11).
        let mut credentials = self.credentials.clone();
        let settings = credentials.propose(opamp, &self.local, &self.client.settings())?;
        self.host.storage.write(&credentials).map_err(OfferError::Storage)?;
        self.credentials = credentials;
        self.prefer(settings);
        Ok(())
    }

    fn prefer(&mut self, settings: ServerSettings) {
        self.preferred = Some(settings.clone());
        self.client.try_settings(settings);
    }

    /// Returns whether the client had other settings.
    fn prefer_first_choice(&mut self) -> bool {
        let first_choice = self.credentials.first_choice(&self.local);
        let is_other = self.preferred.as_ref() != Some(&first_choice);
        if is_other {
            self.prefer(first_choice);
        }
        is_other
    }

    /// The server has answered: to the preferred settings, or else to a way back.
    pub fn finish_trial(&mut self, result: Result<(), ConnectionFailure>) {
        let is_about_offer = self.offer.as_ref().is_some_and(|offer| match offer.opamp {
            None => true,
            Some(_) => self.credentials.candidate.is_none() && offer.hash == self.credentials.hash,
        });
        let outcome = match result {
            Ok(()) => {
                self.accept_candidate();
                Outcome::Applied
            }
            Err(failure) => {
                self.preferred = None;
                self.credentials.give_up_newest(&self.client.settings(), &self.local);
                Outcome::Failed(format!("{failure}; the supervisor uses its previous settings"))
            }
        };
        if is_about_offer {
            self.finish_opamp(outcome);
        } else {
            self.store();
        }
        if self.credentials.candidate.is_some() {
            self.prefer_first_choice();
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
        match &outcome {
            Outcome::Applied => {
                self.credentials.hash = offer.hash.clone();
                self.credentials.has_destinations = offer.has_destinations;
            }
            Outcome::Failed(reason) => tracing::error!("Cannot use the offered connection settings: {reason}"),
        }
        offer.opamp = Some(outcome);
        self.store();
        self.report();
    }

    /// Destinations that were applied can also fail later.
    pub fn finish_destinations(&mut self, hash: &Bytes, outcome: Outcome) {
        if let Some(offer) = &mut self.offer
            && offer.hash == *hash
        {
            offer.destinations = Some(outcome);
            self.report();
        }
    }

    fn report(&self) {
        let Some(LastOffer { hash, opamp, destinations, .. }) = &self.offer else { return };
        let outcome = match (opamp, destinations) {
            (Some(outcome @ Outcome::Failed(_)), _) | (Some(Outcome::Applied), Some(outcome)) => outcome,
            (None, _) | (Some(Outcome::Applied), None) => return,
        };
        self.client.report_connection_settings(hash, outcome);
    }

    pub fn connected(&mut self) {
        tracing::info!("Connected to the server as {}", self.client.instance_uid());
        self.ways_back = 0;
    }

    pub fn connection_failed(&mut self, failure: &ConnectionFailure, failures: u32) {
        tracing::warn!("No connection to the server: {failure}");
        // A CA or a client certificate may have been replaced. A file that is being replaced is read next time.
        if let Some(local) = self.host.settings.read_server_again() {
            self.local = local;
        }
        // Other settings would connect at once.
        let must_wait = matches!(failure, ConnectionFailure::Busy { retry_after: Some(_) });
        if !must_wait && self.prefer_first_choice() {
            return;
        }
        if self.preferred.is_none() || failures < FAILURES_TO_FALL_BACK {
            return;
        }
        let ways_back = self.credentials.ways_back(&self.local, failure, Timestamp::now());
        if let Some(next) = ways_back.into_iter().cycle().nth(self.ways_back)
            && self.client.fall_back_to(next)
        {
            self.ways_back += 1;
        }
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

    /// Requests a certificate if one is due. Returns when to call it again.
    pub fn advance(&mut self) -> Instant {
        let now = Instant::now();
        if self.request_at(now).is_some_and(|at| at <= now) {
            self.request = match self.request_certificate() {
                Ok(()) => Request::Open,
                Err(error) => {
                    tracing::warn!("Cannot request a certificate: {}", describe_error(&*error));
                    Request::NotBefore(now + REQUEST_PAUSE)
                }
            };
        }
        self.request_at(now).unwrap_or(now + CLOCK_CHECK_INTERVAL)
    }

    fn request_at(&self, now: Instant) -> Option<Instant> {
        let Request::NotBefore(not_before) = self.request else { return None };
        if !self.host.settings.capabilities.has(Capability::AcceptsOpAmpConnectionSettings) {
            return None;
        }
        let wait = self.credentials.until_request(Timestamp::now()).min(CLOCK_CHECK_INTERVAL);
        Some(not_before.max(now + wait))
    }

    /// Stores the key before the server hears of it.
    fn request_certificate(&mut self) -> Result<(), Box<dyn std::error::Error>> {
        if self.credentials.requested_key.is_empty() {
            let mut credentials = self.credentials.clone();
            credentials.requested_key = PrivateKey::generate()?.to_pem();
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
}

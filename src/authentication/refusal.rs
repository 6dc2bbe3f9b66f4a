//! Refuses clients: builds the response, writes the log line, counts the failure and reports it to the fleet.

use std::{net::SocketAddr, time::Instant};

use opamp_operator_api::{enrollment::EnrollmentMethod, identity::Identity};
use opamp_operator_core::{
    events::{Severity, Transition},
    fleets::FleetSnapshot,
};
use opamp_server::ConnectionRefusal;

use super::{
    audit::{AccessDecision, AccessOutcome},
    authenticator::Authenticator,
    error::{AuthenticationError, AuthenticationFailure},
    metrics::{AuthenticationOutcome, Method},
};

impl Authenticator {
    /// Refuses a request. Counts the failure, logs it and reports it to the fleet.
    pub(super) fn refuse(
        &self,
        method: Method,
        mut failure: AuthenticationFailure,
        remote: SocketAddr,
        now: Instant,
    ) -> ConnectionRefusal {
        // A client that presents a certificate has its private key, so it does not guess. An agent with an expired
        // certificate must not block other agents behind the same address.
        if failure.error.outcome() == AuthenticationOutcome::Refused && method != Method::ClientCertificate {
            match self.check_failure_limit(remote, now) {
                Ok(()) => self.failures.lock().record(remote.into(), now),
                Err(too_many) => failure = too_many.into(),
            }
        }
        let error = failure.error;
        self.record_refusal(method, failure, remote, now);
        if let AuthenticationError::TooManyFailures { retry_after } = error {
            return ConnectionRefusal::TooManyFailures { retry_after };
        }
        if error == AuthenticationError::Unavailable {
            let message = "the credential cannot be checked right now; try again later";
            return ConnectionRefusal::Unavailable { message };
        }
        // The response is the same for all other errors.
        let challenge = challenge(&self.fleet_cache.load());
        ConnectionRefusal::Unauthorized { challenge, message: "a valid credential is required" }
    }

    /// Counts a refusal, writes its audit line, and publishes an event on the fleet that the credential is bound to.
    pub(super) fn record_refusal(
        &self,
        method: Method,
        AuthenticationFailure { error, identity }: AuthenticationFailure,
        remote: SocketAddr,
        now: Instant,
    ) {
        self.metrics.count(method, error.outcome());
        let (method, reason): (&str, &str) = (method.into(), error.into());
        let fleet = identity.as_ref().and_then(bound_fleet);
        if let Some((namespace, fleet)) = &fleet {
            // With all other errors, the identity is unknown.
            let is_expired = error == AuthenticationError::Expired;
            let why = if is_expired { "the credential has expired" } else { "no fleet admits this identity" };
            let note = format!("An agent was refused ({method}): {why}.");
            let event = Transition { severity: Severity::Warning, reason: "CredentialRefused", note };
            self.publish_event(namespace, fleet, event);
        }
        let outcome = AccessOutcome::Refused;
        self.audit_log.refused(&AccessDecision { outcome, method, identity, fleet, uid: None, remote, reason }, now);
    }
}

/// Returns the fleet that a credential is bound to.
fn bound_fleet(identity: &Identity) -> Option<(String, String)> {
    match identity {
        Identity::EnrollmentToken { namespace, fleet } => Some((namespace.clone(), fleet.clone()?)),
        Identity::Basic { namespace, fleet, .. }
        | Identity::Certificate { namespace, fleet, .. }
        | Identity::ClientCa { namespace, fleet, .. } => Some((namespace.clone(), fleet.clone())),
        Identity::Anonymous | Identity::ServiceAccount { .. } => None,
    }
}

/// Returns the value of `WWW-Authenticate`. It lists passwords only if a fleet accepts them.
fn challenge(fleets: &FleetSnapshot) -> &'static str {
    let accepts_passwords = fleets.iter().any(|fleet| fleet.enrollment.methods().contains(&EnrollmentMethod::Basic));
    if accepts_passwords {
        "Bearer realm=\"opamp\", Basic realm=\"opamp\", charset=\"UTF-8\""
    } else {
        "Bearer realm=\"opamp\""
    }
}

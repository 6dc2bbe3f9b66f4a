//! Credentials for the tests, and fleets that require them.

use std::{future, sync::Arc};

use futures::{FutureExt as _, future::BoxFuture};
use http::HeaderMap;
use jiff::{Timestamp, ToSpan as _};
use opamp::{
    InstanceUid,
    messages::{RetryInfo, ServerToAgent, server_error_response::Details},
    time::Now,
};
use opamp_operator_api::{
    enrollment::{Approval, EnrollmentMethod},
    identity::{Audience, Identity},
};
use opamp_operator_core::fleets::FleetEntry;
use opamp_server::{ConnectionRefusal, Peer};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::watch;

use super::{
    fleets::FleetBuilder as _,
    harness::{Replica, fleet, namespace_of},
};
use crate::{
    authentication::principal::{Principal, Proof, SecretDigest},
    bridge::CredentialVerifier,
};

pub(super) const TOKEN: &str = "token:telemetry/edge";

/// Returns the fleet `edge` in `telemetry`, which accepts agents with a credential.
pub(super) fn edge() -> FleetEntry {
    let mut fleet = fleet("telemetry", "edge").giving("first");
    fleet.enrollment.methods = Some(vec![
        EnrollmentMethod::ClientCertificate,
        EnrollmentMethod::EnrollmentToken,
        EnrollmentMethod::ServiceAccount,
    ]);
    fleet
}

/// Returns the same fleet with manual approval.
pub(super) fn manual() -> FleetEntry {
    let mut fleet = edge();
    fleet.enrollment.approval = Approval::Manual;
    fleet
}

pub(super) fn token() -> Principal {
    principal(TOKEN)
}

/// Returns the retry delay in seconds, if the agent must retry later.
pub(super) fn unavailable(reply: &ServerToAgent) -> Option<u64> {
    let error = reply.error_response.as_ref()?;
    assert_eq!(error.r#type, 2, "UNAVAILABLE");
    let Some(Details::RetryInfo(RetryInfo { retry_after_nanoseconds })) = error.details else {
        panic!("{error:?}");
    };
    Some(retry_after_nanoseconds / 1_000_000_000)
}

pub(super) fn decide(replica: &Replica, uid: InstanceUid, access: &str) {
    let namespace = namespace_of(&replica.server, uid);
    replica.server.modify(&namespace, &uid.to_string(), &json!({"spec": {"access": access}}));
    replica.show();
}

/// Returns the time in one year, according to the clock that the bridge reads.
pub(super) fn next_year() -> Timestamp {
    Timestamp::now() + 8_760.hours()
}

pub(super) fn identity_of(replica: &Replica, uid: InstanceUid) -> String {
    replica.status(uid).connection.expect("a connection").identity
}

/// Accepts all credentials except those that a test has revoked.
#[derive(Default)]
pub(super) struct FakeCredentials {
    taken: Mutex<Vec<Identity>>,
    /// The agents that have enrolled again.
    pub(super) returned: Mutex<Vec<InstanceUid>>,
    /// Counts the checks of credentials.
    pub(super) checks: Mutex<usize>,
    /// Runs once, after the next check has got its result.
    pub(super) after_check: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    generation: watch::Sender<u64>,
}

impl FakeCredentials {
    /// Revokes the credentials of this identity without a notification.
    pub(super) fn revoke_silently(&self, identity: &Identity) {
        self.taken.lock().push(identity.clone());
    }

    /// Revokes the credentials of this identity and sends a notification.
    pub(super) fn revoke(&self, identity: &Identity) {
        self.revoke_silently(identity);
        self.generation.send_modify(|generation| *generation += 1);
    }
}

impl CredentialVerifier for FakeCredentials {
    fn authenticate<'a>(
        &'a self,
        _headers: &'a HeaderMap,
        _peer: &'a Peer,
        _now: Now,
    ) -> BoxFuture<'a, Result<Arc<Principal>, ConnectionRefusal>> {
        future::ready(Ok(Arc::new(Principal::anonymous()))).boxed()
    }

    fn is_valid(&self, principal: &Principal, now: Timestamp) -> bool {
        let is_over = principal.expires.is_some_and(|expires| expires <= now);
        let is_valid = !is_over && !self.taken.lock().contains(&principal.identity);
        *self.checks.lock() += 1;
        let hook = self.after_check.lock().take();
        if let Some(hook) = hook {
            hook();
        }
        is_valid
    }

    fn report_reenrollment(&self, _fleet: (&str, &str), uid: InstanceUid, _identity: &Identity) {
        self.returned.lock().push(uid);
    }

    fn changed(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }
}

/// Returns a principal with this identity.
pub(super) fn principal(identity: &str) -> Principal {
    let identity = Identity::parse(identity).expect("an identity");
    let proof = match identity {
        Identity::Anonymous => Proof::None,
        Identity::ServiceAccount { .. } => Proof::TokenReview { pod: None },
        Identity::Certificate { .. } | Identity::ClientCa { .. } => {
            Proof::Certificate { issuer: [1; 32], serial: Box::new([0x0a]) }
        }
        Identity::EnrollmentToken { .. } | Identity::Basic { .. } => {
            Proof::Secret { namespace: "telemetry".into(), digest: SecretDigest([7; 32]) }
        }
    };
    let is_account = matches!(identity, Identity::ServiceAccount { .. });
    let audiences = is_account.then_some(Audience::OwnNamespace).into_iter().collect();
    Principal { identity, audiences, proof, expires: None }
}

/// Returns the holder of a certificate that the fleet `edge` in `telemetry` has issued to this agent.
pub(super) fn issued_to(uid: InstanceUid, serial: u8, not_after: Timestamp) -> Principal {
    Principal {
        proof: Proof::Certificate { issuer: [1; 32], serial: Box::new([serial]) },
        expires: Some(not_after),
        ..principal(&format!("certificate:telemetry/edge/{uid}"))
    }
}

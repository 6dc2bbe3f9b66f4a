//! The interface by which the bridge authenticates clients and checks whether their credentials are still valid.

use std::sync::Arc;

use futures::{FutureExt as _, future::BoxFuture};
use http::HeaderMap;
use jiff::Timestamp;
use opamp::{InstanceUid, time::Now};
use opamp_operator_api::identity::Identity;
use opamp_server::{ConnectionRefusal, Peer};
use tokio::sync::watch;

use crate::authentication::{Authenticator, principal::Principal};

/// Validates the credentials of clients.
pub trait CredentialVerifier: Send + Sync + 'static {
    /// Authenticates the client that sends a request with these headers.
    fn authenticate<'a>(
        &'a self,
        headers: &'a HeaderMap,
        peer: &'a Peer,
        now: Now,
    ) -> BoxFuture<'a, Result<Arc<Principal>, ConnectionRefusal>>;

    /// Returns whether the credential of an authenticated principal is still valid. Called for each message, so it must
    /// not block.
    fn is_valid(&self, principal: &Principal, now: Timestamp) -> bool;

    /// Reports that an agent whose certificate is no longer valid has enrolled again with this identity. `fleet`
    /// contains the namespace and the name.
    fn report_reenrollment(&self, fleet: (&str, &str), uid: InstanceUid, identity: &Identity);

    /// Returns a channel that reports when a credential may have become invalid.
    fn changed(&self) -> watch::Receiver<u64>;
}

impl CredentialVerifier for Authenticator {
    fn authenticate<'a>(
        &'a self,
        headers: &'a HeaderMap,
        peer: &'a Peer,
        now: Now,
    ) -> BoxFuture<'a, Result<Arc<Principal>, ConnectionRefusal>> {
        self.authenticate(headers, peer, now).boxed()
    }

    fn is_valid(&self, principal: &Principal, now: Timestamp) -> bool {
        self.is_valid(principal, now)
    }

    fn report_reenrollment(&self, fleet: (&str, &str), uid: InstanceUid, identity: &Identity) {
        self.report_reenrollment(fleet, uid, identity);
    }

    fn changed(&self) -> watch::Receiver<u64> {
        self.changed()
    }
}

//! A lock that is based on a Lease. Applies the rule in [`super::decide`].

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use k8s_openapi::{api::coordination::v1::Lease, apimachinery::pkg::apis::meta::v1::MicroTime};
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, PostParams, Preconditions},
};
use opamp_server::now;
use tokio::time::timeout;

use super::{
    decide::{LEASE_DURATION, LeaseHistory, LeaseOwnership, decide},
    holder_identity::HolderIdentity,
};
use crate::kubernetes::RequestError;

/// Timeout of one request. Three requests fit into [`super::decide::RENEWAL_DEADLINE`].
const REQUEST_TIMEOUT: Duration = Duration::from_millis(2_500);

/// A Lease, its observed state, and the identity of this process.
pub struct LeaseLock {
    api: Api<Lease>,
    name: String,
    me: HolderIdentity,
    /// The labels of the Lease, by which all Leases of one kind can be watched.
    labels: BTreeMap<String, String>,
    /// The annotations that each write sets.
    pub(super) annotations: BTreeMap<String, String>,
    history: LeaseHistory,
    /// The Lease as it was last read or written. `None`: it must be read again.
    known: Option<Lease>,
    /// The last known `resourceVersion`, and when this process first saw it. Only a new version is a renewal.
    observed: Option<(Option<String>, Instant)>,
    /// The number of failed attempts since the last successful one.
    failures: u32,
}

impl LeaseLock {
    /// Creates a lock for the Lease with this name. Nothing is written before [`Self::step`].
    #[must_use]
    pub fn new(api: Api<Lease>, name: String, me: HolderIdentity, labels: BTreeMap<String, String>) -> Self {
        Self {
            api,
            name,
            me,
            labels,
            annotations: BTreeMap::new(),
            history: LeaseHistory::NeverHeld,
            known: None,
            observed: None,
            failures: 0,
        }
    }

    /// Renews the Lease, acquires it, or finds that another process holds it. Logs an outage once when it begins and
    /// once when it ends, not for each attempt.
    pub async fn step(&mut self) -> Result<LeaseOwnership, RequestError> {
        let result = self.attempt().await;
        if let Err(error) = &result {
            if self.failures == 0 {
                tracing::warn!(lease = self.name, %error, "cannot renew the Lease; retrying");
            }
            self.failures = self.failures.saturating_add(1);
            // During an outage, this process cannot see whether others renew the Lease, so the observation starts
            // again.
            self.known = None;
            self.observed = None;
        } else if self.failures > 0 {
            tracing::info!(lease = self.name, attempts = self.failures, "the Lease is available after an outage");
            self.failures = 0;
        }
        result
    }

    async fn attempt(&mut self) -> Result<LeaseOwnership, RequestError> {
        // After a lost race, the second attempt reads the new holder. If that fails too, there are many candidates, and
        // this one can wait.
        for _ in 0..2 {
            if self.known.is_none() {
                self.known = with_timeout(self.api.get_opt(&self.name)).await?;
            }
            if let Some(lease) = &self.known {
                // The holder may have renewed the Lease just before the response. With the time of the request, the
                // Lease would expire too early, and two processes would hold it.
                let version = lease.resource_version();
                let now = now().instant;
                let seen = self.observed.take().filter(|(known, _)| *known == version);
                let since = seen.map_or(now, |(_, since)| since);
                self.observed = Some((version, since));
                let spec = lease.spec.clone().unwrap_or_default();
                let ownership = decide(&self.me, self.history, &spec, since, now);
                if ownership != LeaseOwnership::Held {
                    self.known = None;
                    return Ok(ownership);
                }
            }
            if self.write().await? {
                return Ok(LeaseOwnership::Held);
            }
        }
        Ok(LeaseOwnership::HeldByOther { until: now().instant })
    }

    /// Makes this process the holder. Returns `false` if another process was faster.
    async fn write(&mut self) -> Result<bool, RequestError> {
        let known = self.known.take();
        let parameters = PostParams::default();
        let is_new = known.is_none();
        let result = if let Some(known) = known {
            with_timeout(self.api.replace(&self.name, &parameters, &self.renewed(known))).await
        } else {
            with_timeout(self.api.create(&parameters, &self.renewed(Lease::default()))).await
        };
        match result {
            Ok(lease) => {
                self.known = Some(lease);
                self.history = LeaseHistory::HeldBefore;
                Ok(true)
            }
            Err(RequestError::NotFound) if is_new => {
                Err(RequestError::Refused("the operator's namespace does not exist".into()))
            }
            Err(error) if error.is_outdated() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the Lease with this process as its holder. Keeps the labels and annotations that others have added.
    fn renewed(&self, mut lease: Lease) -> Lease {
        let now = MicroTime(opamp_server::now().wall);
        let me = self.me.to_string();
        lease.metadata.name = Some(self.name.clone());
        lease.labels_mut().extend(self.labels.clone());
        lease.annotations_mut().extend(self.annotations.clone());
        let spec = lease.spec.get_or_insert_default();
        if spec.holder_identity.as_ref() != Some(&me) {
            spec.acquire_time = Some(now.clone());
            spec.lease_transitions = Some(spec.lease_transitions.unwrap_or_default().saturating_add(1));
        }
        spec.holder_identity = Some(me);
        spec.renew_time = Some(now);
        spec.lease_duration_seconds = i32::try_from(LEASE_DURATION.as_secs()).ok();
        lease
    }

    /// Deletes the Lease if this process holds it, so that the next holder need not wait for its expiry.
    pub async fn delete(&mut self) -> Result<(), RequestError> {
        let Some(lease) = self.known.take() else { return Ok(()) };
        let preconditions = Preconditions { resource_version: lease.resource_version(), uid: lease.uid() };
        let parameters = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
        match with_timeout(self.api.delete(&self.name, &parameters)).await {
            Err(error) if !error.is_outdated() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

async fn with_timeout<T>(request: impl Future<Output = Result<T, kube::Error>>) -> Result<T, RequestError> {
    match timeout(REQUEST_TIMEOUT, request).await {
        Ok(answer) => answer.map_err(RequestError::from),
        Err(_) => Err(RequestError::Unreachable(format!("no response within {} ms", REQUEST_TIMEOUT.as_millis()))),
    }
}

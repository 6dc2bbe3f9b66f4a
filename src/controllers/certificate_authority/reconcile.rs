//! Reads the objects of the CA, and writes those that differ from the plan.
//!
//! The objects rarely change, so the watches only trigger the reconcile, which reads the objects from the API server.

use std::{fmt::Debug, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use k8s_openapi::{
    NamespaceResourceScope,
    api::core::v1::{ConfigMap, Secret},
};
use kube::{Api, Resource, ResourceExt as _};
use opamp_operator_api::{
    ObjectKey,
    secrets::{CA_NAME, SERVER_SECRET_NAME},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio_stream::wrappers::WatchStream;

use super::{
    plan::{CaState, CaStateError, plan_revocation_list},
    server_certificate,
};
use crate::{
    certificates::{
        ca::{AuthorityError, CertificateAuthority},
        client_ca_owners::{ClientCaOwners, OWNERS_NAME},
        config_maps::{PublishedRevocations, REVOCATIONS_NAME, TrustConfigMapError, TrustedAuthorities, config_map},
        post_parameters,
    },
    controllers::{
        agent_certificate::revocation::RevocationPlanner,
        certificate_context::{CertificateContext, SigningCa},
        keyed_controller,
    },
    kubernetes::{ApiRequests, Kept, RateLimits, RequestError},
};

/// The limit of writes. Revocations that arrive faster share one write of the list.
const WRITE_LIMITS: RateLimits = RateLimits { per_second: 2, burst: 10 };
/// Retry delay after a failed request. It is short, because a revocation may wait for it.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Retry delay if an admin must act first.
const ADMIN_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How often the controller checks whether a renewal is due.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Why the objects of the CA could not be reconciled.
#[derive(Debug, thiserror::Error)]
enum CaReconcileError {
    #[error("cannot update {0}: {1}")]
    Request(String, RequestError),
    #[error(transparent)]
    InvalidSecret(#[from] CaStateError),
    #[error(transparent)]
    Signing(#[from] AuthorityError),
    #[error("ConfigMap {REVOCATIONS_NAME} is invalid ({0}); restore it, or delete it to discard its revocations")]
    InvalidRevocations(#[from] TrustConfigMapError),
}

/// Maintains the objects of the CA until the future is dropped.
pub(in crate::controllers) async fn run(context: &CertificateContext) {
    // Another leader may have replaced the CA since this replica was the leader.
    context.ca.send_replace(None);
    context.crl_update_requested.send_replace(false);
    let key = |name| ObjectKey::new(&context.namespace, name);
    let triggers = stream::select_all([
        context.watches.watch_object::<Secret>(&key(CA_NAME), Kept::Summary).map(drop).boxed(),
        context.watches.watch_object::<Secret>(&key(SERVER_SECRET_NAME), Kept::Summary).map(drop).boxed(),
        // The trust store watches the ConfigMaps.
        WatchStream::new(context.trust.subscribe_to_changes()).map(drop).boxed(),
        WatchStream::new(context.named_cas.clone()).map(drop).boxed(),
        WatchStream::new(context.crl_update_requested.subscribe()).map(drop).boxed(),
    ]);
    let reconciler = &CaReconciler { context, requests: ApiRequests::new(WRITE_LIMITS) };
    let reconcile = |()| async move {
        let (ca, owners) = tokio::join!(reconciler.reconcile(), reconciler.reconcile_client_ca_owners());
        Some(report(ca.and(owners), context))
    };
    keyed_controller::run(triggers, reconcile).await;
}

/// Reports the result of a reconcile. Returns when to reconcile again.
fn report(result: Result<(), CaReconcileError>, context: &CertificateContext) -> Duration {
    match result {
        Ok(()) => {
            context.report(|faults| faults.authority = None);
            RENEWAL_CHECK_INTERVAL
        }
        Err(CaReconcileError::Request(object, error)) if !matches!(error, RequestError::Refused(_)) => {
            tracing::warn!(object, %error, "certificate reconcile failed; retrying");
            RETRY_DELAY
        }
        Err(error) => {
            if context.report(|faults| faults.authority = Some(error.to_string())) {
                tracing::error!(%error, "cannot issue certificates");
            }
            ADMIN_RETRY_DELAY
        }
    }
}

struct CaReconciler<'a> {
    context: &'a CertificateContext,
    requests: ApiRequests,
}

impl CaReconciler<'_> {
    async fn reconcile(&self) -> Result<(), CaReconcileError> {
        let (secret, published, mut server, list) = tokio::try_join!(
            self.get(CA_NAME),
            self.get(CA_NAME),
            self.get(SERVER_SECRET_NAME),
            self.get(REVOCATIONS_NAME)
        )?;
        let CertificateContext { cluster, namespace, server_names, trust, .. } = self.context;
        // If a user has deleted a ConfigMap, the trust store still has its content.
        let trusted = published.as_ref().and_then(|config_map| TrustedAuthorities::read(config_map).ok());
        let trusted = trusted.or_else(|| trust.snapshot().authorities().cloned());
        let now = opamp_server::now().wall;
        let plan = CaState::plan(secret.as_ref(), trusted.as_ref(), cluster.as_deref(), now);
        let CaState { authority, previous_authority, retired, trusted, secret_to_write } =
            plan.inspect_err(|_| self.set_signing_ca(None))?;
        if let (Some(names), Some(previous)) = (server_names, &previous_authority)
            && server_certificate::should_renew_before_rotation(server.as_ref(), previous, now)
        {
            server = Some(self.put(server_certificate::issue(server, names, previous, now)?).await?);
        }
        // Store the CA, publish it, and only then sign with it. A replica that does not know the CA rejects its agents.
        if let Some(secret) = secret_to_write {
            self.put(secret).await?;
            tracing::info!(not_after = %authority.fields().not_after, "stored the CA");
        }
        self.publish(trusted.to_config_map(namespace), published).await?;
        self.context.metrics.ca_not_after.set(authority.fields().not_after.as_second());
        let ca = Arc::new(SigningCa { authority, trusted });
        self.set_signing_ca(Some(Arc::clone(&ca)));
        // A problem with the server's certificate must not block revocations.
        let server = self.reconcile_server_certificate(server, &ca).await;
        self.reconcile_revocation_list(list, &ca, &retired).await.and(server)
    }

    /// Passes the CA to the controller of agent certificates, which reconciles all agents if the CA has changed.
    fn set_signing_ca(&self, ca: Option<Arc<SigningCa>>) {
        if self.context.ca.borrow().as_ref().map(|ca| &ca.trusted) != ca.as_ref().map(|ca| &ca.trusted) {
            self.context.ca.send_replace(ca);
        }
    }

    async fn reconcile_server_certificate(
        &self,
        found: Option<Secret>,
        ca: &SigningCa,
    ) -> Result<(), CaReconcileError> {
        let Some(names) = &self.context.server_names else { return Ok(()) };
        if let Err(reason) = server_certificate::check(found.as_ref(), names, &ca.trusted, opamp_server::now().wall) {
            tracing::info!(?reason, "issuing a server certificate");
            self.put(server_certificate::issue(found, names, &ca.authority, opamp_server::now().wall)?).await?;
        }
        Ok(())
    }

    async fn reconcile_revocation_list(
        &self,
        found: Option<ConfigMap>,
        ca: &SigningCa,
        retired: &[CertificateAuthority],
    ) -> Result<(), CaReconcileError> {
        let last_valid = || self.context.trust.snapshot().revocations().cloned();
        // An empty list must not replace an invalid one: revoked certificates would become valid again.
        let read = |found| PublishedRevocations::read(found).or_else(|error| last_valid().ok_or(error));
        let stored = found.as_ref().map(read).transpose()?.or_else(last_valid);
        let now = opamp_server::now().wall;
        let missing = |list: &_| RevocationPlanner { list, ca, now }.all_missing_entries(self.context);
        let list = plan_revocation_list(stored, missing, &ca.authority, retired, now)?;
        if missing(&list.revocations).iter().any(|entry| !list.revocations.has_room_for(entry.holder)) {
            tracing::error!(
                "a namespace has used up its share of the revocation list; its revoked Agents keep their finalizer until entries expire"
            );
        }
        self.context.metrics.revoked.set(list.revocations.count().try_into().unwrap_or(i64::MAX));
        self.publish(list.to_config_map(&self.context.namespace), found).await
    }

    async fn reconcile_client_ca_owners(&self) -> Result<(), CaReconcileError> {
        let found: Option<ConfigMap> = self.get(OWNERS_NAME).await?;
        let stored = found.as_ref().map(|found| ClientCaOwners(found.data.clone().unwrap_or_default()));
        let mut owners = stored.unwrap_or_else(|| self.context.trust.snapshot().client_ca_owners.clone());
        owners.record(&self.context.named_cas.borrow(), opamp_server::now().wall);
        // Without entries, no ConfigMap is created.
        let data = Some(owners.0).filter(|data| !data.is_empty());
        self.publish(ConfigMap { data, ..config_map(OWNERS_NAME, &self.context.namespace, &[], &[]) }, found).await
    }

    /// Writes a ConfigMap, unless `found` has the same content.
    async fn publish(&self, mut desired: ConfigMap, found: Option<ConfigMap>) -> Result<(), CaReconcileError> {
        let found = found.unwrap_or_default();
        let is_annotated = desired.annotations().iter().all(|(key, value)| found.annotations().get(key) == Some(value));
        desired.metadata.resource_version = found.resource_version();
        if is_annotated && found.data == desired.data { Ok(()) } else { self.put(desired).await.map(drop) }
    }

    async fn get<K: CaObject>(&self, name: &str) -> Result<Option<K>, CaReconcileError> {
        let api = Api::namespaced(self.context.client.clone(), &self.context.namespace);
        self.requests.send(api.get_opt(name)).await.map_err(|error| CaReconcileError::Request(name.into(), error))
    }

    /// Creates an object, or replaces the version that it was made from. Never overwrites a newer version.
    async fn put<K: CaObject>(&self, object: K) -> Result<K, CaReconcileError> {
        let api = Api::namespaced(self.context.client.clone(), &self.context.namespace);
        let name = object.name_any();
        let written = match object.resource_version() {
            None => self.requests.write(api.create(&post_parameters(), &object)).await,
            Some(_) => self.requests.write(api.replace(&name, &post_parameters(), &object)).await,
        };
        written.map_err(|error| CaReconcileError::Request(name, error))
    }
}

/// A Secret or a ConfigMap.
trait CaObject:
    Clone + Debug + DeserializeOwned + Resource<DynamicType = (), Scope = NamespaceResourceScope> + Serialize
{
}
impl CaObject for Secret {}
impl CaObject for ConfigMap {}

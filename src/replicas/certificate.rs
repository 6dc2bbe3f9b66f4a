//! The certificate with which replicas prove to each other that they belong to the same operator.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use futures::StreamExt as _;
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::{
    Api,
    api::{ObjectMeta, PostParams},
};
use opamp_operator_api::{FIELD_MANAGER, ObjectKey};
use opamp_server::{CertificateFault, ClientCertificates, ListenerTls, ServerCertificate, TlsError};
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::time::timeout;

use crate::kubernetes::{Kept, RequestError, WatchClient};

/// The Secret in the operator's namespace. The first replica creates it.
const SECRET_NAME: &str = "opamp-replicas";
/// No custom resource may refer to a Secret with a type of the operator.
const SECRET_TYPE: &str = "opamp.dev/replica-certificate";
const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";

/// Delay after a failed attempt to create the Secret.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The certificate of all replicas. Clones share it. Every handshake fails until it is loaded.
#[derive(Clone, Debug, Default)]
pub struct ReplicaCertificate(pub(super) Arc<ServerCertificate>);

impl ReplicaCertificate {
    /// Returns the TLS settings of a listener that accepts only replicas.
    pub fn listener(&self) -> Result<ListenerTls, TlsError> {
        ListenerTls::new(Arc::clone(&self.0), Some(Arc::new(self.clone())))
    }

    /// Follows the Secret forever, and creates it whenever it is missing. So deleting it replaces the key.
    pub async fn run(self, watches: WatchClient, namespace: String) {
        let secrets: Api<Secret> = Api::namespaced(watches.client().clone(), &namespace);
        let key = ObjectKey::new(&namespace, SECRET_NAME);
        let mut states = watches.watch_object::<Secret>(&key, Kept::Summary);
        let mut is_missing = false;
        loop {
            match timeout(RETRY_DELAY, states.next()).await {
                Ok(None) => return,
                Ok(Some(None)) => is_missing = true,
                Ok(Some(Some(secret))) => {
                    is_missing = false;
                    if let Err(error) = self.load(&secret) {
                        tracing::error!(secret = %key, %error, "replicas cannot authenticate each other; delete the Secret");
                    }
                }
                Err(_) => {}
            }
            if is_missing && let Err(error) = create(&secrets).await {
                tracing::warn!(secret = %key, %error, "cannot create the certificate of the replicas; retrying");
            }
        }
    }

    fn load(&self, secret: &Secret) -> anyhow::Result<()> {
        // With another type, a fleet could refer to the key.
        anyhow::ensure!(secret.type_.as_deref() == Some(SECRET_TYPE), "its type is not {SECRET_TYPE}");
        let value = |key| secret.data.as_ref().and_then(|data| data.get(key)).map_or(&[][..], |value| &value.0);
        Ok(self.0.replace(value(CERTIFICATE), value(KEY), None, opamp_server::now().wall)?)
    }

    /// Returns a new certificate that no other operator has.
    #[cfg(test)]
    pub(crate) fn generate() -> Self {
        let certificate = Self::default();
        certificate.load(&new_secret().unwrap()).unwrap();
        certificate
    }

    #[cfg(test)]
    pub(crate) fn certified_key(&self) -> Arc<rustls::sign::CertifiedKey> {
        self.0.certified_key().unwrap()
    }
}

impl ClientCertificates for ReplicaCertificate {
    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: SocketAddr,
        _: UnixTime,
    ) -> Result<(), CertificateFault> {
        if self.0.is_current(end_entity) { Ok(()) } else { Err(CertificateFault::Denied) }
    }

    fn is_required(&self) -> bool {
        true
    }
}

async fn create(secrets: &Api<Secret>) -> anyhow::Result<()> {
    let parameters = PostParams { field_manager: Some(FIELD_MANAGER.into()), ..PostParams::default() };
    match timeout(RETRY_DELAY, secrets.create(&parameters, &new_secret()?)).await?.map_err(RequestError::from) {
        Ok(_) | Err(RequestError::AlreadyExists) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The certificate does not expire: replicas compare it, and check no chain.
fn new_secret() -> Result<Secret, rcgen::Error> {
    let issued = rcgen::generate_simple_self_signed(["replica.opamp.dev".to_owned()])?;
    let values = [(CERTIFICATE, issued.cert.pem()), (KEY, issued.signing_key.serialize_pem())];
    let data = values.map(|(key, pem)| (key.to_owned(), ByteString(pem.into_bytes())));
    Ok(Secret {
        metadata: ObjectMeta { name: Some(SECRET_NAME.into()), ..ObjectMeta::default() },
        type_: Some(SECRET_TYPE.into()),
        data: Some(BTreeMap::from(data)),
        ..Secret::default()
    })
}

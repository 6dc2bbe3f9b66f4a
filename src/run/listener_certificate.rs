//! Loads the listener's certificate from its Secret, and reloads it when the Secret changes.

use std::sync::Arc;

use futures::StreamExt as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use opamp_operator_api::ObjectKey;
use opamp_server::{ListenerMetrics, ServerCertificate};

use crate::kubernetes::{Kept, WatchClient};

const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";
/// The CA of the certificate. cert-manager and the operator write this key, but `kubectl create secret tls` does not.
const AUTHORITY: &str = "ca.crt";

/// The listener's certificate and the Secret that contains it.
pub struct ListenerCertificate {
    secret: ObjectKey,
    server_certificate: Arc<ServerCertificate>,
    metrics: ListenerMetrics,
    /// The `resourceVersion` that was processed last. A new list may contain the same Secret again.
    version: Option<String>,
}

impl ListenerCertificate {
    /// Creates a watcher that loads the certificate in this Secret into `server_certificate`.
    pub fn new(secret: ObjectKey, server_certificate: Arc<ServerCertificate>, metrics: ListenerMetrics) -> Self {
        Self { secret, server_certificate, metrics, version: None }
    }

    /// Watches the Secret forever. Reads no other Secret.
    pub async fn run(mut self, watches: WatchClient) {
        let mut states = watches.watch_object(&self.secret, Kept::Summary);
        while let Some(secret) = states.next().await {
            self.update(secret, opamp_server::now().wall);
        }
    }

    fn update(&mut self, secret: Option<Secret>, now: Timestamp) {
        match secret {
            Some(secret) => self.load(&secret, now),
            None if self.server_certificate.not_after().is_some() => tracing::warn!(
                secret = %self.secret,
                "the Secret with the listener's certificate was deleted; using the loaded certificate until this replica stops"
            ),
            None => tracing::warn!(
                secret = %self.secret,
                "the Secret with the listener's certificate does not exist, so no agents are served yet. With --tls-secret, create this Secret with the type kubernetes.io/tls. Otherwise the leader creates it within seconds"
            ),
        }
    }

    fn load(&mut self, secret: &Secret, now: Timestamp) {
        let version = secret.resource_version();
        if self.version == version {
            return;
        }
        self.version = version;
        let value = |key: &str| {
            let found = secret.data.as_ref().and_then(|data| data.get(key));
            found.map(|value| value.0.as_slice()).unwrap_or_default()
        };
        let authorities = String::from_utf8(value(AUTHORITY).to_vec()).ok().filter(|pem| !pem.is_empty());
        match self.server_certificate.replace(value(CERTIFICATE), value(KEY), authorities, now) {
            Ok(()) => {
                let not_after = self.server_certificate.not_after().unwrap_or(now);
                self.metrics.server_certificate_not_after.set(not_after.as_second());
                tracing::info!(secret = %self.secret, %not_after, "loaded the listener's certificate");
            }
            Err(error) => {
                self.metrics.server_certificate_failures.inc();
                tracing::error!(
                    secret = %self.secret,
                    %error,
                    "the listener's certificate is not usable; keeping the previous one. Put a matching pair of {CERTIFICATE} and {KEY} into the Secret, or delete the Secret if it is created automatically"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    fn pair(until: i32) -> [String; 2] {
        let key = KeyPair::generate().unwrap();
        let mut parameters = CertificateParams::new(["opamp.example.com".to_owned()]).unwrap();
        parameters.not_after = date_time_ymd(until, 1, 1);
        [parameters.self_signed(&key).unwrap().pem(), key.serialize_pem()]
    }

    fn secret(version: &str, data: &[(&str, &str)]) -> Secret {
        let data = data.iter().map(|(key, text)| ((*key).into(), ByteString((*text).into()))).collect();
        let mut secret = Secret { data: Some(data), ..Secret::default() };
        secret.metadata.resource_version = Some(version.into());
        secret
    }

    fn now() -> Timestamp {
        "2026-11-30T00:00:00Z".parse().unwrap()
    }

    #[test]
    fn invalid_tls_secret_keeps_the_previous_certificate_and_is_counted() {
        let [[certificate, key], [other, other_key]] = [pair(2040), pair(2041)];
        let mut listener =
            ListenerCertificate::new(ObjectKey::new("opamp-system", "tls"), Arc::default(), ListenerMetrics::default());
        let good = secret("1", &[(CERTIFICATE, &certificate), (KEY, &key)]);
        listener.update(Some(good), now());
        let until = listener.server_certificate.not_after();
        assert_eq!(until, Some("2040-01-01T00:00:00Z".parse().unwrap()));
        let bad = [
            ("no key", secret("2", &[(CERTIFICATE, &other)])),
            ("no certificate", secret("3", &[(KEY, &other_key)])),
            ("another's key", secret("4", &[(CERTIFICATE, &other), (KEY, &key)])),
            ("nothing in it", secret("5", &[])),
        ];
        for (index, (case, secret)) in (1..).zip(bad) {
            listener.update(Some(secret.clone()), now());
            listener.update(Some(secret), now());
            assert_eq!(listener.server_certificate.not_after(), until, "{case}");
            assert_eq!(listener.metrics.server_certificate_failures.get(), index, "{case}: reported once");
        }
        listener.update(None, now());
        assert_eq!(listener.server_certificate.not_after(), until, "it is used until the replica stops");
        listener.update(Some(secret("6", &[(CERTIFICATE, &other), (KEY, &other_key)])), now());
        assert_eq!(listener.server_certificate.not_after(), Some("2041-01-01T00:00:00Z".parse().unwrap()));
        let seconds: Timestamp = "2041-01-01T00:00:00Z".parse().unwrap();
        assert_eq!(listener.metrics.server_certificate_not_after.get(), seconds.as_second());
    }
}

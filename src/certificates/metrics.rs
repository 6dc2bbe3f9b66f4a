//! Metrics of certificates.

use prometheus_client::{
    encoding::{EncodeLabelSet, EncodeLabelValue},
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::certificate_secret::Signer;

/// Metrics of the certificate controllers, which run in the leader.
#[derive(Clone, Debug, Default)]
pub struct CertificateMetrics {
    issued: Family<IssuedLabels, Counter>,
    /// The number of requests without an answer.
    pub pending: Gauge,
    /// When the CA expires.
    pub ca_not_after: Gauge,
    /// The number of entries in the revocation list.
    pub revoked: Gauge,
}

#[derive(Clone, Debug, EncodeLabelSet, Eq, Hash, PartialEq)]
struct IssuedLabels {
    issuer: &'static str,
    outcome: IssueOutcome,
}

/// The result of an attempt to issue a certificate to an agent.
#[derive(Clone, Copy, Debug, EncodeLabelValue, Eq, Hash, PartialEq)]
pub(crate) enum IssueOutcome {
    /// The certificate was written.
    Issued,
    /// The request was refused.
    Refused,
    /// The certificate could not be signed or written. The controller tries again.
    Failed,
}

impl CertificateMetrics {
    /// Registers the metrics.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "certificates",
            "Attempts to issue agent certificates, by issuer and outcome",
            metrics.issued.clone(),
        );
        registry.register(
            "certificate_requests_pending",
            "Certificate requests that wait for an answer or an approval; leader only",
            metrics.pending.clone(),
        );
        registry.register(
            "ca_not_after_timestamp_seconds",
            "Expiry time of the CA certificate in seconds since 1970; leader only",
            metrics.ca_not_after.clone(),
        );
        registry.register(
            "revoked_certificates",
            "Entries in the revocation list; leader only",
            metrics.revoked.clone(),
        );
        metrics
    }

    pub(crate) fn record_issuance(&self, signer: Signer, outcome: IssueOutcome) {
        self.issued.get_or_create(&IssuedLabels { issuer: signer.label(), outcome }).inc();
    }
}

//! CAs for tests, and the certificates that they issue.

use std::{collections::BTreeSet, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use opamp::InstanceUid;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};
use rustls_pki_types::CertificateDer;
use time::OffsetDateTime;

use super::UID;
use crate::certificates::{
    ca::CertificateAuthority,
    config_maps::{PublishedRevocations, TrustedAuthorities},
    key::PrivateKey,
    revocation_list::{HolderId, Revocation, Revocations},
    x509::CertificateFields,
};

/// A CA.
pub(super) struct Ca {
    pub(super) certificate: CertificateDer<'static>,
    pub(super) pem: String,
    issuer: Issuer<'static, KeyPair>,
    key: String,
}

/// Returns the date this many seconds from now.
pub(super) fn date(seconds: i64) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(Timestamp::now().as_second() + seconds).unwrap()
}

impl Ca {
    pub(super) fn new(name: &str) -> Self {
        Self::signed(name, None)
    }

    /// Creates an intermediate CA below this one.
    pub(super) fn below(&self, name: &str) -> Self {
        Self::signed(name, Some(&self.issuer))
    }

    fn signed(name: &str, by: Option<&Issuer<'static, KeyPair>>) -> Self {
        let key = KeyPair::generate().unwrap();
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = match by {
            Some(issuer) => parameters.signed_by(&key, issuer).unwrap(),
            None => parameters.self_signed(&key).unwrap(),
        };
        let (pem, pkcs8) = (certificate.pem(), key.serialize_pem());
        let issuer = Issuer::new(parameters, key);
        Self { certificate: certificate.der().clone(), pem, issuer, key: pkcs8 }
    }

    /// Issues a client certificate with these changes.
    pub(super) fn client(&self, change: impl FnOnce(&mut CertificateParams)) -> CertificateDer<'static> {
        let mut parameters = CertificateParams::default();
        (parameters.not_before, parameters.not_after) = (date(-60), date(3_600));
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        change(&mut parameters);
        parameters.signed_by(&KeyPair::generate().unwrap(), &self.issuer).unwrap().der().clone()
    }

    /// Issues the certificate of the agent [`UID`] in the cluster `c`, with these changes.
    pub(super) fn agent(&self, change: impl FnOnce(&mut CertificateParams)) -> CertificateDer<'static> {
        self.client(|parameters| {
            parameters.subject_alt_names = vec![uri(&format!("opamp://c/telemetry/edge/{UID}"))];
            change(parameters);
        })
    }

    /// Returns what the leader publishes if this is the operator's CA.
    pub(super) fn published(&self) -> ConfigMap {
        let issuers = BTreeSet::from([CertificateFields::read(&self.certificate).unwrap().key]);
        let bundle = vec![self.certificate.clone()];
        TrustedAuthorities { cluster: "c".into(), bundle, issuers }.to_config_map("opamp-system")
    }

    /// Returns what the leader publishes after it has revoked this certificate.
    pub(super) fn revoking(&self, certificate: &CertificateDer<'_>) -> ConfigMap {
        let now = Timestamp::now();
        let key = CertificateFields::read(&self.certificate).unwrap().key;
        let authority =
            CertificateAuthority::load(self.pem.as_bytes(), &PrivateKey::from_pem(self.key.clone())).unwrap();
        let mut revocations = Revocations::default();
        let holder = HolderId::of("telemetry", &InstanceUid::generate());
        let (issuer, serial) = (key, CertificateFields::read(certificate).unwrap().serial);
        revocations.revoke(Revocation { issuer, serial, holder, at: now, not_after: now + Duration::from_secs(3_600) });
        let list = revocations.sign(&authority, &[], 1, now).unwrap();
        PublishedRevocations { number: 1, signed_at: now, signed_by: key, revocations, list }
            .to_config_map("opamp-system")
    }
}

pub(super) fn uri(text: &str) -> SanType {
    SanType::URI(text.to_owned().try_into().unwrap())
}

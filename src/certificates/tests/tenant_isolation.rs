//! Tests that Secrets in one namespace cannot influence the agents of another.

use std::collections::BTreeSet;

use k8s_openapi::{ByteString, api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::Time};
use kube::{ResourceExt as _, runtime::watcher::Event};
use opamp_operator_api::FLEET_LABEL;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose};
use rustls_pki_types::CertificateDer;

use super::{
    at, authority,
    certificate_secret::{holder, patched, request},
};
use crate::{
    certificates::{
        ca::CertificateAuthority,
        certificate_cache::CertificateCache,
        certificate_secret::{AgentCertificate, CertificateSecretError, Signer},
        client_verifier::ClientCertificateError,
        config_maps::TrustedAuthorities,
        csr::CertificateRequest,
        pem::write_certificates,
        trust_store::TrustSnapshot,
        x509::to_offset_date_time,
    },
    kubernetes::Scope,
};

/// Returns a certificate without a name that an external issuer has signed for this request.
fn signed(request: &CertificateRequest, by: &CertificateAuthority, until: i64) -> CertificateDer<'static> {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    (parameters.not_before, parameters.not_after) =
        (to_offset_date_time(at(0)).unwrap(), to_offset_date_time(at(until)).unwrap());
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    parameters.signed_by(&request.key().key, by.issuer()).unwrap().der().clone()
}

/// Returns the Secret of agent 1 with this certificate.
fn stored(request: &CertificateRequest, certificate: &CertificateDer<'static>) -> Secret {
    let mut secret = holder(1).request_secret(request);
    let pem = write_certificates(std::slice::from_ref(certificate)).into_bytes();
    secret.data.as_mut().unwrap().insert("tls.crt".into(), ByteString(pem));
    secret.annotations_mut().insert("opamp.dev/issuer".into(), "CertManager".into());
    secret.metadata.resource_version = Some("1".into());
    secret.metadata.creation_timestamp = Some(Time(at(0)));
    secret
}

/// Returns a copy of the Secret that a user has created later in another namespace.
fn copied(secret: &Secret) -> Secret {
    let mut copy = secret.clone();
    copy.metadata.namespace = Some("bank".into());
    copy.metadata.creation_timestamp = Some(Time(at(1)));
    copy.labels_mut().insert(FLEET_LABEL.into(), "branch".into());
    copy
}

fn no_trust() -> TrustSnapshot {
    TrustSnapshot::default()
}

#[test]
fn copied_secret_neither_changes_the_identity_nor_extends_access() {
    let (issuer, request) = (authority(), request(1));
    let certificate = signed(&request, &issuer, 600);
    let own = stored(&request, &certificate);
    let copy = copied(&own);
    for (case, first, second) in [("the copy comes later", &own, &copy), ("the copy is seen first", &copy, &own)] {
        let certificates = CertificateCache::new(&Scope::All);
        let identify = || certificates.identify(&no_trust(), &certificate, at(10));
        certificates.apply_event(&None, Event::Apply(first.clone()));
        certificates.apply_event(&None, Event::Apply(second.clone()));
        let found = identify().unwrap();
        assert_eq!(found.identity.to_string(), format!("certificate:telemetry/edge/{}", super::uid(1)), "{case}");
        assert!(
            certificates.is_still_valid(&no_trust(), &found.identity, found.issuer, found.serial.as_bytes()),
            "{case}"
        );
        certificates.apply_event(&None, Event::Delete(copy.clone()));
        assert_eq!(identify().unwrap().identity, found.identity, "{case}: the copy has gone");
        certificates.apply_event(&None, Event::Apply(copy.clone()));
        certificates.apply_event(&None, Event::Delete(own.clone()));
        assert!(
            !certificates.is_still_valid(&no_trust(), &found.identity, found.issuer, found.serial.as_bytes()),
            "{case}: it ends with its own Secret"
        );
    }
}

#[test]
fn certificate_for_the_same_key_in_another_namespace_does_not_supersede() {
    let (own, foreign, request) = (authority(), authority(), request(1));
    let issued = own.issue_agent(&super::name(1), request.key(), std::time::Duration::from_secs(600), at(0)).unwrap();
    let certificate = crate::certificates::pem::read_certificates(issued.chain.as_bytes()).unwrap().remove(0);
    let bundle = vec![own.certificate().clone()];
    let published = TrustedAuthorities { cluster: "c".into(), bundle, issuers: BTreeSet::from([own.fields().key]) };
    let trust = no_trust().with_config_map(&published.to_config_map("opamp-system")).unwrap();
    let longer = stored(&request, &signed(&request, &foreign, 6_000));
    for (case, secret, expected) in [
        ("of another namespace", copied(&longer), None),
        ("of the same namespace", longer, Some(ClientCertificateError::Superseded)),
    ] {
        let certificates = CertificateCache::new(&Scope::All);
        certificates.apply_event(&None, Event::Apply(secret));
        assert_eq!(certificates.identify(&trust, &certificate, at(10)).err(), expected, "{case}");
    }
}

#[test]
fn external_certificate_needs_a_csr_that_its_key_has_signed() {
    let victim = request(1);
    let mut secret = stored(&victim, &signed(&victim, &authority(), 600));
    for csr in [&b"anything"[..], request(1).pem()] {
        secret.data.as_mut().unwrap().insert("csr".into(), ByteString(csr.into()));
        assert_eq!(AgentCertificate::read(&secret), Err(CertificateSecretError::Request));
    }
}

#[test]
fn external_certificate_stays_valid_after_the_operator_renews_it() {
    let request = request(1);
    let certificate = signed(&request, &authority(), 600);
    let secret = stored(&request, &certificate);
    let renewed = authority().issue_agent(&super::name(1), request.key(), std::time::Duration::from_secs(600), at(5));
    let patch = AgentCertificate::read(&secret).unwrap().issue_patch(&renewed.unwrap(), Signer::Operator);
    let certificates = CertificateCache::new(&Scope::All);
    certificates.apply_event(&None, Event::Apply(patched(&secret, &patch)));
    let found = certificates.identify(&no_trust(), &certificate, at(10)).unwrap();
    assert!(certificates.is_still_valid(&no_trust(), &found.identity, found.issuer, found.serial.as_bytes()));
}

//! Tests that a replaced certificate is valid until the agent uses its successor, and no longer (CON-10).

use std::{collections::BTreeSet, time::Duration};

use k8s_openapi::{api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::Time};
use kube::{ResourceExt as _, runtime::watcher::Event};
use rcgen::{CertificateParams, KeyPair};
use rustls_pki_types::CertificateDer;

use super::{at, authority, certificate_secret::holder, name};
use crate::{
    certificates::{
        ca::{CertificateAuthority, Issued},
        certificate_cache::CertificateCache,
        client_verifier::ClientCertificateError,
        config_maps::TrustedAuthorities,
        key::{PrivateKey, PublicKey},
        pem::read_certificates,
        serial::Serial,
        trust_store::{TrustSnapshot, TrustStore},
        x509::to_offset_date_time,
    },
    kubernetes::Scope,
};

/// Returns a certificate of agent 1 that is valid from `from` for `lifetime` seconds, and its Secret.
fn issued(authority: &CertificateAuthority, from: i64, lifetime: u64) -> (CertificateDer<'static>, Secret) {
    let (key, pair) = PrivateKey::generate().unwrap();
    let public = PublicKey::of(&pair).unwrap();
    let issued = authority.issue_agent(&name(1), &public, Duration::from_secs(lifetime), at(from)).unwrap();
    let certificate = read_certificates(issued.chain.as_bytes()).unwrap().remove(0);
    let mut secret = holder(1).issued_secret(&key, &public.id(), &issued);
    secret.metadata.uid = Some(format!("uid-{from}"));
    secret.metadata.resource_version = Some("1".into());
    (certificate, secret)
}

fn trusting(authority: &CertificateAuthority) -> std::sync::Arc<TrustSnapshot> {
    let trust = TrustStore::new();
    let issuers = BTreeSet::from([authority.fields().key]);
    let bundle = vec![authority.certificate().clone()];
    trust.apply(&TrustedAuthorities { cluster: "c".into(), bundle, issuers }.to_config_map("opamp-system"));
    trust.snapshot()
}

/// Returns a copy of the Secret that was created later in another namespace.
fn elsewhere(secret: &Secret) -> Secret {
    let mut copy = secret.clone();
    copy.metadata.namespace = Some("bank".into());
    copy.metadata.creation_timestamp = Some(Time(at(1)));
    copy
}

#[test]
fn secret_in_another_namespace_does_not_supersede_a_certificate() {
    let (authority, pair) = (authority(), KeyPair::generate().unwrap());
    let ((own, _), trust) = (issued(&authority, 0, 600), trusting(&authority));
    let mut longest = CertificateParams::default();
    longest.distinguished_name = rcgen::DistinguishedName::new();
    (longest.not_before, longest.not_after) = (rcgen::date_time_ymd(2098, 1, 1), rcgen::date_time_ymd(2099, 1, 1));
    let chain = longest.self_signed(&pair).unwrap().pem();
    let key = PrivateKey::from_pem(pair.serialize_pem());
    let granted = Issued { ca: chain.clone(), chain, serial: Serial::random(), not_after: at(600) };
    let secret = holder(1).issued_secret(&key, &key.id().unwrap(), &granted);
    let certificates = CertificateCache::new(&Scope::All);
    certificates.apply_event(&None, Event::Apply(elsewhere(&secret)));
    assert!(certificates.identify(&trust, &own, at(0)).is_ok());
    certificates.apply_event(&None, Event::Apply(secret));
    assert_eq!(
        certificates.identify(&trust, &own, at(0)),
        Err(ClientCertificateError::Superseded),
        "a Secret in the same namespace supersedes it"
    );
}

#[test]
fn copied_external_certificate_keeps_the_identity_of_the_original_secret() {
    let (others, pair, trust) = (authority(), KeyPair::generate().unwrap(), trusting(&authority()));
    let mut nameless = CertificateParams::default();
    nameless.distinguished_name = rcgen::DistinguishedName::new();
    (nameless.not_before, nameless.not_after) =
        (to_offset_date_time(at(0)).unwrap(), to_offset_date_time(at(600)).unwrap());
    let chain = nameless.signed_by(&pair, others.issuer()).unwrap().pem();
    let certificate = read_certificates(chain.as_bytes()).unwrap().remove(0);
    let key = PrivateKey::from_pem(pair.serialize_pem());
    let granted = Issued { chain, ca: others.chain(), serial: Serial::random(), not_after: at(600) };
    let mut own = holder(1).issued_secret(&key, &key.id().unwrap(), &granted);
    own.annotations_mut().insert("opamp.dev/issuer".into(), "CertManager".into());
    own.metadata.creation_timestamp = Some(Time(at(0)));
    let copy = elsewhere(&own);
    for secrets in [[&own, &copy], [&copy, &own]] {
        let certificates = CertificateCache::new(&Scope::All);
        secrets.into_iter().for_each(|secret| certificates.apply_event(&None, Event::Apply(secret.clone())));
        let identify = || certificates.identify(&trust, &certificate, at(0)).map(|found| found.identity);
        assert_eq!(identify(), Ok(name(1).identity()));
        let found = certificates.identify(&trust, &certificate, at(0)).unwrap();
        certificates.apply_event(&None, Event::Delete(copy.clone()));
        assert_eq!(identify(), Ok(name(1).identity()), "its Secret is still there");
        certificates.apply_event(&None, Event::Apply(copy.clone()));
        certificates.apply_event(&None, Event::Delete(own.clone()));
        assert!(
            !certificates.is_still_valid(&trust, &found.identity, found.issuer, found.serial.as_bytes()),
            "the session ends with the original Secret"
        );
    }
}

#[test]
fn certificate_is_valid_until_its_successor_is_used() {
    let authority = authority();
    let trust = trusting(&authority);
    let ((previous, previous_secret), (later, later_secret)) =
        (issued(&authority, 0, 600), issued(&authority, 300, 600));
    let certificates = CertificateCache::new(&Scope::All);
    let identify = |certificate| {
        let found = certificates.identify(&trust, certificate, at(310));
        found.map(|found| found.identity.issued_to())
    };
    let expected = Ok(Some(super::uid(1)));
    certificates.apply_event(&None, Event::Init);
    certificates.apply_event(&None, Event::InitApply(previous_secret.clone()));
    certificates.apply_event(&None, Event::InitDone);
    assert_eq!(identify(&previous), expected, "the only one");
    assert_eq!(identify(&later), expected, "not in the cache yet");
    certificates.apply_event(&None, Event::Apply(later_secret.clone()));
    assert_eq!((identify(&previous), identify(&later)), (expected, expected), "neither is used yet");
    certificates.apply_event(&None, Event::Delete(previous_secret));
    assert_eq!(identify(&previous), Err(ClientCertificateError::Superseded), "the later one was used");
    assert_eq!(identify(&later), expected);
    certificates.apply_event(&None, Event::Delete(later_secret));
    assert_eq!(identify(&previous), expected, "no Secret exists, as after a restore");
    let (shorter, shorter_secret) = issued(&authority, 300, 60);
    certificates.apply_event(&None, Event::Apply(shorter_secret));
    assert_eq!(identify(&previous), Err(ClientCertificateError::Superseded), "its successor ends before it");
    assert_eq!(identify(&shorter), expected);
}

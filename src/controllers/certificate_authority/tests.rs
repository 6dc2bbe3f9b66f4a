//! Tests the CA's Secret over its lifetime: created, replaced, broken and repaired.

use k8s_openapi::{
    ByteString,
    api::core::v1::{ConfigMap, Secret},
};
use kube::ResourceExt as _;
use opamp::InstanceUid;
use x509_parser::pem::Pem;

use super::plan::{CaState, CaStateError, ROTATE_ANNOTATION, plan_revocation_list};
use crate::certificates::{
    ca::AuthorityError,
    config_maps::{CLUSTER_ANNOTATION, ISSUERS_ANNOTATION, TrustedAuthorities},
    key::KeyId,
    revocation_list::{HolderId, Revocation},
    serial::Serial,
    tests::{at, intermediate},
    x509::CertificateFields,
};

/// The stored objects of the CA.
#[derive(Clone, Default)]
struct Stored {
    secret: Option<Secret>,
    config_map: Option<ConfigMap>,
}

impl Stored {
    fn look(&self, seconds: i64) -> Result<CaState, CaStateError> {
        CaState::plan(self.secret.as_ref(), self.published().as_ref(), None, at(seconds))
    }

    fn published(&self) -> Option<TrustedAuthorities> {
        self.config_map.as_ref().map(|config_map| TrustedAuthorities::read(config_map).unwrap())
    }

    /// Writes the Secret, then the ConfigMap.
    fn settle(&mut self, seconds: i64) -> CaState {
        let state = self.look(seconds).unwrap();
        if let Some(secret) = &state.secret_to_write {
            self.secret = Some(secret.clone());
        }
        self.config_map = Some(state.trusted.to_config_map("opamp-system"));
        state
    }

    fn value(&mut self, key: &str) -> &mut Vec<u8> {
        let data = self.secret.as_mut().unwrap().data.as_mut().unwrap();
        &mut data.entry(key.into()).or_insert_with(|| ByteString(Vec::new())).0
    }

    fn annotate(&mut self, name: &str, value: &str) {
        self.secret.as_mut().unwrap().annotations_mut().insert(name.into(), value.into());
    }
}

fn active(state: &CaState) -> KeyId {
    state.authority.fields().key
}

/// Returns the keys of all CAs that can issue agent certificates.
fn believed(state: &CaState) -> Vec<KeyId> {
    let keys = state.trusted.bundle.iter().map(|ca| CertificateFields::read(ca).unwrap().key);
    keys.filter(|key| state.trusted.issuers.contains(key)).collect()
}

#[test]
fn ca_is_created_only_once() {
    let mut stored = Stored::default();
    let first = stored.settle(0);
    let secret = stored.secret.clone().unwrap();
    assert_eq!(secret.type_.as_deref(), Some("kubernetes.io/tls"));
    assert_eq!(first.trusted.cluster.len(), 10, "ten hexadecimal digits");
    assert_eq!(secret.annotations()[CLUSTER_ANNOTATION], first.trusted.cluster);
    let second = stored.look(1).unwrap();
    assert_eq!((active(&second), second.secret_to_write.is_none()), (active(&first), true));
    assert_eq!(second.trusted, first.trusted);
}

#[test]
fn next_leader_reuses_the_ca_after_an_interrupted_creation() {
    let mut stored = Stored::default();
    stored.secret = stored.look(0).unwrap().secret_to_write;
    let first = stored.look(0).unwrap();
    assert_eq!(first.secret_to_write, None);
    let second = stored.settle(1);
    assert_eq!((active(&second), believed(&second)), (active(&first), vec![active(&first)]));
}

#[test]
fn invalid_ca_secret_is_never_replaced() {
    let mut good = Stored::default();
    good.settle(0);
    let broken = |change: &dyn Fn(&mut Stored)| {
        let mut stored = good.clone();
        change(&mut stored);
        stored.look(1).map(|_| ())
    };
    let unusable = |error| Err(CaStateError::Unusable(error));
    let garbage = || b"-----BEGIN CERTIFICATE-----\ncanary".to_vec();
    for (case, found, expected) in [
        ("key emptied", broken(&|it| it.value("tls.key").clear()), unusable(AuthorityError::Key)),
        ("key garbage", broken(&|it| *it.value("tls.key") = b"canary".to_vec()), unusable(AuthorityError::Key)),
        ("key not text", broken(&|it| *it.value("tls.key") = vec![0xff]), unusable(AuthorityError::Key)),
        (
            "certificate garbage",
            broken(&|it| *it.value("tls.crt") = garbage()),
            unusable(AuthorityError::Certificate(crate::certificates::pem::PemError::Malformed)),
        ),
        (
            "bundle garbage",
            broken(&|it| *it.value("ca.crt") = garbage()),
            Err(CaStateError::Bundle(crate::certificates::pem::PemError::Malformed)),
        ),
        ("no such cluster", broken(&|it| it.annotate(CLUSTER_ANNOTATION, "a/b")), Err(CaStateError::ClusterName)),
    ] {
        assert_eq!(found, expected, "{case}");
        let error = found.unwrap_err();
        assert!(error.to_string().contains("Secret opamp-ca"), "{case}: {error}");
        assert!(!format!("{error} {error:?}").contains("canary"), "{case}");
    }
}

#[test]
fn ca_rotation_creates_a_new_ca_and_keeps_the_previous_one_trusted() {
    type Way = fn(&mut Stored);
    let empty: Way = |stored| stored.value("tls.crt").clear();
    let annotate: Way = |stored| stored.annotate(ROTATE_ANNOTATION, "2026-11-29");
    let delete: Way = |stored| stored.secret = None;
    for (case, way) in [("tls.crt emptied", empty), ("annotation", annotate), ("Secret deleted", delete)] {
        let mut stored = Stored::default();
        let first = stored.settle(0);
        way(&mut stored);
        let second = stored.settle(1);
        assert_ne!(active(&second), active(&first), "{case}");
        assert_eq!(believed(&second), [active(&second), active(&first)], "{case}");
        assert_eq!(second.trusted.cluster, first.trusted.cluster, "{case}");
        let third = stored.settle(2);
        assert_eq!((active(&third), third.secret_to_write), (active(&second), None), "{case}: once");
        assert_eq!(second.previous_authority.is_some(), case == "annotation");
    }
}

#[test]
fn each_new_rotate_annotation_value_creates_one_ca() {
    let mut stored = Stored::default();
    let mut seen = vec![active(&stored.settle(0))];
    for request in ["one", "two", "two", "three"] {
        stored.annotate(ROTATE_ANNOTATION, request);
        seen.push(active(&stored.settle(1)));
    }
    assert_eq!(seen[2], seen[3]);
    seen.dedup();
    assert_eq!(seen.len(), 4);
}

#[test]
fn ca_removed_from_the_bundle_is_no_longer_trusted() {
    let mut stored = Stored::default();
    let first = stored.settle(0);
    stored.annotate(ROTATE_ANNOTATION, "1");
    let second = stored.settle(1);
    *stored.value("ca.crt") = second.authority.chain().into_bytes();
    let third = stored.settle(2);
    assert_eq!(believed(&third), [active(&second)]);
    assert!(!stored.secret.as_ref().unwrap().annotations()[ISSUERS_ANNOTATION].contains(&active(&first).to_string()));
    assert_eq!(stored.look(3).unwrap().secret_to_write, None, "it does not come back");
}

#[test]
fn emptied_ca_bundle_is_restored() {
    let mut stored = Stored::default();
    let first = stored.settle(0);
    stored.annotate(ROTATE_ANNOTATION, "1");
    let second = stored.settle(1);
    stored.value("ca.crt").clear();
    let third = stored.settle(2);
    assert_eq!(believed(&third), [active(&second), active(&first)]);
    assert!(third.secret_to_write.is_some());
}

#[test]
fn expired_previous_ca_is_removed_from_the_bundle() {
    let mut stored = Stored::default();
    let first = stored.settle(0);
    stored.annotate(ROTATE_ANNOTATION, "1");
    stored.settle(100_000_000);
    let end = first.authority.fields().not_after.as_second() - at(0).as_second();
    assert_eq!(believed(&stored.look(end - 1).unwrap()).len(), 2);
    assert_eq!(believed(&stored.look(end).unwrap()).len(), 1);
}

#[test]
fn user_provided_intermediate_ca_becomes_active_but_its_root_does_not_issue() {
    let mut stored = Stored::default();
    let first = stored.settle(0);
    let (authority, root) = intermediate(at(0));
    let key = authority.issuer().key().serialize_pem();
    *stored.value("tls.crt") = authority.chain().into_bytes();
    *stored.value("tls.key") = key.into_bytes();
    // `kubectl create secret tls` creates the Secret like this.
    stored.secret.as_mut().unwrap().metadata.annotations = None;
    stored.secret.as_mut().unwrap().data.as_mut().unwrap().remove("ca.crt");
    let second = stored.settle(1);
    assert_eq!(active(&second), authority.fields().key);
    assert_eq!(believed(&second), [active(&second), active(&first)]);
    assert!(second.trusted.bundle.contains(&root), "agents recognise the server by it");
    assert_eq!(second.trusted.cluster, first.trusted.cluster);
    let before = stored.secret.clone();
    assert_eq!((stored.settle(2).secret_to_write, &stored.secret), (None, &before));
}

#[test]
fn new_ca_is_created_without_trusting_the_old_one_if_no_objects_remain() {
    let mut stored = Stored::default();
    let first = stored.settle(0);
    stored = Stored::default();
    let second = stored.settle(1);
    assert_eq!(believed(&second), [active(&second)]);
    assert_ne!(active(&second), active(&first));
}

#[test]
fn cluster_name_flag_overrides_the_stored_cluster_name() {
    let mut stored = Stored::default();
    stored.settle(0);
    let (secret, published) = (stored.secret.as_ref(), stored.published());
    let named = CaState::plan(secret, published.as_ref(), Some("prod-eu"), at(1)).unwrap();
    assert_eq!(named.trusted.cluster, "prod-eu");
    assert_eq!(named.secret_to_write.unwrap().annotations()[CLUSTER_ANNOTATION], "prod-eu");
}

#[test]
fn ca_rotation_fails_when_the_bundle_is_full_at_scale() {
    let mut stored = Stored::default();
    stored.settle(0);
    for number in 1..64 {
        stored.annotate(ROTATE_ANNOTATION, &format!("{number}"));
        stored.settle(number);
    }
    let before = active(&stored.look(64).unwrap());
    stored.annotate(ROTATE_ANNOTATION, "one rotation too many");
    assert_eq!(stored.look(65).map(|_| ()), Err(CaStateError::BundleFull));
    stored.annotate(ROTATE_ANNOTATION, "63");
    assert_eq!(active(&stored.look(66).unwrap()), before, "the annotation was removed");
}

#[test]
fn previous_ca_signs_its_own_revocation_list_while_it_is_trusted() {
    let mut stored = Stored::default();
    let first = stored.settle(0);
    stored.annotate(ROTATE_ANNOTATION, "1");
    stored.settle(1);
    let second = stored.settle(2);
    let (serial, holder) = (Serial::random(), HolderId::of("shop", &InstanceUid::generate()));
    let entry = Revocation { issuer: active(&first), serial: serial.clone(), holder, at: at(2), not_after: at(99) };
    let published = plan_revocation_list(None, |_| vec![entry], &second.authority, &second.retired, at(2)).unwrap();
    let lists: Vec<_> = Pem::iter_from_buffer(published.list.as_bytes()).map(Result::unwrap).collect();
    assert_eq!(lists.len(), 2);
    let (_, list) = x509_parser::parse_x509_crl(&lists[1].contents).unwrap();
    let (_, issuer) = x509_parser::parse_x509_certificate(first.authority.certificate()).unwrap();
    assert_eq!(list.issuer(), issuer.subject());
    let revoked: Vec<_> =
        list.iter_revoked_certificates().map(x509_parser::prelude::RevokedCertificate::raw_serial).collect();
    assert_eq!(revoked, [serial.as_bytes()]);

    *stored.value("ca.crt") = second.authority.chain().into_bytes();
    assert!(stored.settle(3).retired.is_empty());
    let keys: Vec<_> = stored.secret.unwrap().data.unwrap().into_keys().collect();
    assert_eq!(keys, ["ca.crt", "tls.crt", "tls.key"], "the key of the previous CA is gone");
}

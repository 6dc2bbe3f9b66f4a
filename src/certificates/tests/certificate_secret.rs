//! Tests the Secret of a certificate: written, parsed, patched, and changed by other users.

use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::ResourceExt as _;
use opamp_operator_api::FLEET_LABEL;
use rcgen::{CertificateParams, KeyPair};
use serde_json::Value;

use super::{at, authority, name, uid};
use crate::certificates::{
    ca::{CertificateAuthority, Issued},
    certificate_secret::{
        AGENT_LABEL, AgentCertificate, CertificateHolder, CertificateSecretError, KeyOrigin, REFUSED_ANNOTATION,
        SERIAL_ANNOTATION, Signer,
    },
    csr::CertificateRequest,
    key::{KeyId, PrivateKey, PublicKey},
};

pub(crate) fn holder(number: u8) -> CertificateHolder {
    CertificateHolder { agent: uid(number), namespace: "telemetry".into(), fleet: "edge".into() }
}

pub(crate) fn request(number: u8) -> CertificateRequest {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    let pem = parameters.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
    CertificateRequest::check(pem.as_bytes(), uid(number), |_| false).unwrap()
}

fn issue(authority: &CertificateAuthority, key: &PublicKey, seconds: i64) -> Issued {
    authority.issue_agent(&name(1), key, std::time::Duration::from_secs(600), at(seconds)).unwrap()
}

/// Returns the Secret of agent 1 with a key that the operator generated.
fn with_operator_key() -> Secret {
    let (key, pair) = PrivateKey::generate().unwrap();
    let public = PublicKey::of(&pair).unwrap();
    holder(1).issued_secret(&key, &public.id(), &issue(&authority(), &public, 0))
}

/// Applies a merge patch like the API server.
pub(crate) fn merge(into: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else {
        *into = patch.clone();
        return;
    };
    if !into.is_object() {
        *into = serde_json::json!({});
    }
    for (field, value) in fields {
        if value.is_null() {
            into.as_object_mut().unwrap().remove(field);
        } else {
            merge(&mut into[field], value);
        }
    }
}

pub(crate) fn patched(secret: &Secret, patch: &Value) -> Secret {
    let mut object = serde_json::to_value(secret).unwrap();
    merge(&mut object, patch);
    serde_json::from_value(object).unwrap()
}

#[test]
fn new_request_secret_is_pending_and_contains_only_the_csr() {
    let request = request(1);
    let secret = holder(1).request_secret(&request);
    let read = AgentCertificate::read(&secret).unwrap();
    assert_eq!(secret.name_any(), format!("opamp-cert-{}-{}", uid(1), request.key().id().short()));
    assert!(read.needs_answer() && read.issued.is_none() && read.private_key.is_none());
    assert_eq!((read.origin, read.request.as_deref()), (KeyOrigin::Agent, Some(request.pem())));
    assert_eq!(secret.data.unwrap().len(), 1, "the request and nothing else");
}

#[test]
fn issued_certificate_is_added_to_the_request_secret() {
    let (authority, request) = (authority(), request(1));
    let secret = holder(1).request_secret(&request);
    let issued = issue(&authority, request.key(), 0);
    let answered = patched(&secret, &AgentCertificate::read(&secret).unwrap().issue_patch(&issued, Signer::Operator));
    let read = AgentCertificate::read(&answered).unwrap();
    let granted = read.issued.clone().unwrap();
    assert!(!read.needs_answer());
    assert_eq!(read.request, None, "not needed any more");
    assert_eq!((&*granted.chain, &*granted.ca), (issued.chain.as_str(), issued.ca.as_str()));
    assert_eq!((&granted.certificate.serial, granted.certificate.issuer), (&issued.serial, authority.fields().key));
    assert_eq!(answered.annotations()[SERIAL_ANNOTATION], issued.serial.to_string());
    assert!(!answered.data.unwrap().contains_key("tls.key"));
}

#[test]
fn renewal_with_the_same_key_keeps_the_previous_certificate_until_removed() {
    let (authority, request) = (authority(), request(1));
    let mut secret = holder(1).request_secret(&request);
    let read = |secret: &Secret| AgentCertificate::read(secret).unwrap();
    let first = issue(&authority, request.key(), 0);
    secret = patched(&secret, &read(&secret).issue_patch(&first, Signer::Operator));
    secret = patched(&secret, &read(&secret).renewal_patch("edge", request.pem()));
    assert!(read(&secret).needs_answer());
    assert!(read(&secret).request.is_some());
    let second = issue(&authority, request.key(), 300);
    secret = patched(&secret, &read(&secret).issue_patch(&second, Signer::Operator));
    assert!(!read(&secret).needs_answer());
    let serials: Vec<_> = read(&secret).certificates().map(|held| held.serial.clone()).collect();
    assert_eq!(serials, [second.serial.clone(), first.serial]);
    assert!(read(&secret).certificates().all(|held| held.issuer == authority.fields().key));
    secret = patched(&secret, &read(&secret).remove_previous_patch());
    let serials: Vec<_> = read(&secret).certificates().map(|held| held.serial.clone()).collect();
    assert_eq!(serials, [second.serial]);
}

#[test]
fn refusal_remains_until_the_agent_requests_again() {
    let secret = holder(1).request_secret(&request(1));
    let refused =
        patched(&secret, &AgentCertificate::read(&secret).unwrap().refusal_patch("the agent is denied", at(5)));
    let read = AgentCertificate::read(&refused).unwrap();
    assert!(!read.needs_answer());
    let refusal = read.refusal.clone().unwrap();
    assert_eq!((refusal.reason.as_str(), refusal.refused_at), ("the agent is denied", at(5)));
    let again = patched(&refused, &read.renewal_patch("other", b"corrected"));
    let read = AgentCertificate::read(&again).unwrap();
    assert!(read.needs_answer() && !again.annotations().contains_key(REFUSED_ANNOTATION));
    assert_eq!((&*read.fleet, read.request.as_deref()), ("other", Some(&b"corrected"[..])));
}

#[test]
fn certificate_debug_output_hides_the_operator_generated_key() {
    let secret = with_operator_key();
    let read = AgentCertificate::read(&secret).unwrap();
    assert_eq!((read.origin, read.needs_answer()), (KeyOrigin::Operator, false));
    let key = read.private_key.as_ref().unwrap();
    assert!(read.matches_key(&key.id().unwrap()));
    let middle = key.expose().lines().nth(1).unwrap();
    assert!(!format!("{read:?}").contains(middle));
}

#[test]
fn rejects_certificate_secrets_with_invalid_type_or_labels() {
    let good = with_operator_key();
    let change = |change: &dyn Fn(&mut Secret)| {
        let mut secret = good.clone();
        change(&mut secret);
        secret
    };
    for (case, secret, expected) in [
        ("another type", change(&|secret| secret.type_ = Some("Opaque".into())), CertificateSecretError::Type),
        ("no agent", change(&|secret| secret.metadata.labels = None), CertificateSecretError::Label(AGENT_LABEL)),
        (
            "no UUID",
            change(&|secret| drop(secret.labels_mut().insert(AGENT_LABEL.into(), "x".into()))),
            CertificateSecretError::Label(AGENT_LABEL),
        ),
        (
            "no fleet",
            change(&|secret| drop(secret.labels_mut().remove(FLEET_LABEL))),
            CertificateSecretError::Label(FLEET_LABEL),
        ),
        (
            "another agent's",
            change(&|secret| drop(secret.labels_mut().insert(AGENT_LABEL.into(), uid(2).to_string()))),
            CertificateSecretError::Name,
        ),
    ] {
        assert_eq!(AgentCertificate::read(&secret), Err(expected), "{case}");
    }
}

#[test]
fn rejects_invalid_certificate_secrets() {
    use CertificateSecretError::{Certificate, Empty, Key, TooLarge};
    let good = with_operator_key();
    let change = |change: &dyn Fn(&mut Secret)| {
        let mut secret = good.clone();
        change(&mut secret);
        secret
    };
    let value = |key: &'static str, value: Vec<u8>| {
        change(&|secret| {
            secret.data.as_mut().unwrap().insert(key.into(), ByteString(value.clone()));
        })
    };
    let foreign = with_operator_key();
    let of_foreign = |key: &str| foreign.data.as_ref().unwrap()[key].0.clone();
    let authority = authority().chain().into_bytes();
    for (case, secret, expected) in [
        ("no data", change(&|secret| secret.data = None), Empty),
        ("another key", value("tls.key", of_foreign("tls.key")), Key),
        ("no key", value("tls.key", b"canary".to_vec()), Key),
        ("no text", value("tls.key", vec![0xff; 9]), Key),
        ("a huge key", value("tls.key", vec![b'a'; 20_000]), TooLarge("tls.key")),
        ("a huge request", value("csr", vec![b'a'; 20_000]), TooLarge("csr")),
        ("a huge chain", value("tls.crt", vec![b'a'; 40_000]), TooLarge("tls.crt")),
        ("foreign certificate", value("tls.crt", of_foreign("tls.crt")), Certificate("tls.crt")),
        ("a CA's certificate", value("tls.crt", authority.clone()), Certificate("tls.crt")),
        ("no certificate", value("tls.crt", b"canary".to_vec()), Certificate("tls.crt")),
        ("no CA", value("ca.crt", b"canary".to_vec()), Certificate("ca.crt")),
        (
            "a copy in another namespace",
            change(&|secret| secret.metadata.namespace = Some("bank".into())),
            Certificate("tls.crt"),
        ),
        ("foreign previous", value("previous.crt", of_foreign("tls.crt")), Certificate("previous.crt")),
    ] {
        let error = AgentCertificate::read(&secret).unwrap_err();
        assert_eq!(error, expected, "{case}");
        assert!(!format!("{error} {error:?}").contains("canary"), "{case}");
    }
}

#[test]
fn long_refusal_is_shortened_and_invalid_renewal_serial_is_ignored() {
    let mut secret = with_operator_key();
    secret.annotations_mut().insert(REFUSED_ANNOTATION.into(), "x".repeat(5_000));
    secret.annotations_mut().insert("opamp.dev/renew".into(), "not hexadecimal".into());
    let read = AgentCertificate::read(&secret).unwrap();
    assert_eq!(read.refusal.as_ref().map(|refused| refused.reason.len()), Some(1_024));
    assert_eq!(read.renew_serial, None);
    assert!(!read.matches_key(&KeyId::from_spki(b"another")));
}

#[test]
fn forged_certificate_with_a_copied_serial_has_another_issuer_key() {
    // A tenant who knows the serial number of another tenant's certificate stores a forged one with this number, and
    // revokes the agent.
    let (authority, pair) = (authority(), KeyPair::generate().unwrap());
    let victim = issue(&authority, &PublicKey::of(&pair).unwrap(), 0);
    let mut forged = CertificateParams::default();
    forged.distinguished_name = rcgen::DistinguishedName::new();
    forged.serial_number = Some(victim.serial.as_bytes().to_vec().into());
    (forged.not_before, forged.not_after) = (time::OffsetDateTime::UNIX_EPOCH, time::OffsetDateTime::now_utc());
    let chain = forged.self_signed(&pair).unwrap().pem();
    let key = PrivateKey::from_pem(pair.serialize_pem());
    let issued = Issued { chain, ..victim.clone() };
    let secret = holder(1).issued_secret(&key, &key.id().unwrap(), &issued);
    let read = AgentCertificate::read(&secret).unwrap();
    let held: Vec<_> = read.certificates().collect();
    assert_eq!((held.len(), &held[0].serial), (1, &victim.serial));
    assert_ne!(held[0].issuer, authority.fields().key, "the serial number belongs to another issuer");
    let genuine = holder(1).issued_secret(&key, &key.id().unwrap(), &victim);
    let genuine = AgentCertificate::read(&genuine).unwrap();
    assert!(genuine.certificates().all(|held| held.issuer == authority.fields().key));
}

#[test]
fn rejects_secret_with_a_copied_certificate_of_a_client_ca() {
    let (key, mut parameters) = (rcgen::KeyPair::generate().unwrap(), rcgen::CertificateParams::default());
    let csr = CertificateRequest::make(&super::name(1), &key).unwrap();
    for (subject, expected) in [
        (uid(1).to_string(), None),
        ("teller.bank.example".into(), Some(CertificateSecretError::Certificate("tls.crt"))),
    ] {
        parameters.distinguished_name = crate::certificates::ca::common_name(&subject);
        let certificate = parameters.signed_by(&key, authority().issuer()).unwrap().pem();
        let mut secret = holder(1).request_secret(&csr);
        secret.annotations_mut().insert("opamp.dev/issuer".into(), "CertManager".into());
        secret.data.as_mut().unwrap().insert("tls.crt".into(), ByteString(certificate.into()));
        assert_eq!(AgentCertificate::read(&secret).err(), expected, "{subject}");
    }
}

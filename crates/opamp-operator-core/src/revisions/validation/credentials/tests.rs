use rcgen::{BasicConstraints, CertificateParams, CertifiedKey, IsCa, Issuer, KeyPair, generate_simple_self_signed};
use serde_json::json;

use super::*;
use crate::revisions::connection_settings::to_revision_settings;

/// A certificate and its private key in PEM.
struct Pair {
    certificate: String,
    key: String,
}

fn self_signed() -> Pair {
    let CertifiedKey { cert, signing_key } = generate_simple_self_signed(vec!["agent".into()]).expect("a certificate");
    Pair { certificate: cert.pem(), key: signing_key.serialize_pem() }
}

/// Returns a certificate signed by a CA, and the certificate of that CA.
fn signed() -> (Pair, String) {
    let mut authority = CertificateParams::new(Vec::new()).expect("parameters");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(rcgen::DnType::CommonName, "corp");
    let authority_key = KeyPair::generate().expect("a key");
    let authority_pem = authority.self_signed(&authority_key).expect("a certificate").pem();
    let issuer = Issuer::new(authority, authority_key);
    let key = KeyPair::generate().expect("a key");
    let leaf = CertificateParams::new(vec!["agent".into()]).expect("parameters");
    let certificate = leaf.signed_by(&key, &issuer).expect("a certificate").pem();
    (Pair { certificate, key: key.serialize_pem() }, authority_pem)
}

fn settings() -> RevisionConnectionSettings {
    let reference = |name: &str, key: &str| json!({"secretKeyRef": {"name": name, "key": key}});
    let spec = json!({
        "endpoint": "wss://a",
        "headers": [{"name": "Authorization", "valueFrom": reference("edge-token", "header")}],
        "certificate": {"source": "Secret", "secretRef": {"name": "client"}},
        "tls": {"caFrom": reference("corp-ca", "ca.crt")},
    });
    to_revision_settings("edge", &serde_json::from_value(json!({"opamp": spec})).expect("a spec")).expect("settings")
}

fn reference(name: &str, key: &str) -> SourceReference {
    SourceReference::secret(name, key)
}

fn value(value: impl Into<Bytes>) -> Credential {
    Credential { kind: CredentialKind::Value, value: value.into() }
}

fn good() -> ResolvedReferences {
    let (pair, authority) = signed();
    ResolvedReferences::from([
        (reference("edge-token", "header"), Ok(value("Bearer canary-0123456789"))),
        (reference("client", "tls.crt"), Ok(value(pair.certificate))),
        (reference("client", "tls.key"), Ok(value(pair.key))),
        (reference("client", "ca.crt"), Ok(value(authority.clone()))),
        (reference("corp-ca", "ca.crt"), Ok(value(authority))),
    ])
}

/// Returns valid values with one of them replaced.
fn with(name: &str, key: &str, found: Result<Credential, UnresolvedReference>) -> ResolvedReferences {
    let mut all = good();
    all.insert(reference(name, key), found);
    all
}

fn faults(found: &ResolvedReferences) -> Vec<(ConnectionSettingsReason, String)> {
    validate(&settings(), found)
}

#[test]
fn accepts_valid_credentials() {
    assert_eq!(faults(&good()), []);
    assert_eq!(credentials_to_store(settings().credential_uses(), &good(), None).len(), 5);
}

#[test]
fn missing_credential_is_reported_as_reference_not_found() {
    for (case, found, expected) in [
        (
            "no Secret",
            with("edge-token", "header", Err(UnresolvedReference::Object)),
            "header Authorization: Secret edge-token does not exist",
        ),
        (
            "no key",
            with("edge-token", "header", Err(UnresolvedReference::Key)),
            "header Authorization: Secret edge-token has no key header",
        ),
        ("no CA", with("corp-ca", "ca.crt", Err(UnresolvedReference::Object)), "caFrom: Secret corp-ca does not exist"),
        (
            "no certificate",
            with("client", "tls.crt", Err(UnresolvedReference::Key)),
            "certificate: Secret client has no key tls.crt",
        ),
        (
            "no CA of a signed certificate",
            with("client", "ca.crt", Err(UnresolvedReference::Key)),
            "certificate: Secret client has no key ca.crt",
        ),
    ] {
        assert_eq!(faults(&found), [(ConnectionSettingsReason::ReferenceNotFound, expected.into())], "{case}");
    }
}

#[test]
fn unreadable_credential_is_not_reported_as_missing() {
    let found = with("edge-token", "header", Err(UnresolvedReference::Unreadable("403 Forbidden".into())));
    let expected = "header Authorization: Secret edge-token could not be read: 403 Forbidden";
    assert_eq!(faults(&found), [(ConnectionSettingsReason::ReferenceNotReadable, expected.into())]);
}

#[test]
fn invalid_credential_reports_the_cause_but_not_the_value() {
    let other = self_signed();
    let (pair, _) = signed();
    let both = format!("{}{}", pair.certificate, pair.key);
    let key_as_certificate = with("client", "tls.crt", Ok(value(pair.key.clone())));
    for (case, found, expected) in [
        ("a line break", with("edge-token", "header", Ok(value("canary\n"))), "control characters"),
        ("empty", with("edge-token", "header", Ok(value(""))), "is empty"),
        ("not text", with("edge-token", "header", Ok(value(&b"canary\xff"[..]))), "is not UTF-8"),
        ("too long", with("edge-token", "header", Ok(value("c".repeat(8_193)))), "more than 8192 bytes"),
        ("no PEM", with("corp-ca", "ca.crt", Ok(value("canary"))), "is not a valid PEM certificate"),
        ("a CA's key", with("corp-ca", "ca.crt", Ok(value(both))), "contains a private key"),
        ("a key for a certificate", key_as_certificate, "contains a private key"),
        ("no certificate", with("client", "tls.crt", Ok(value(CANARY_BLOCK))), "is not a valid PEM certificate"),
        ("no key", with("client", "tls.key", Ok(value("canary"))), "is not a supported PEM private key"),
        ("another's key", with("client", "tls.key", Ok(value(other.key.clone()))), "does not match the certificate"),
        ("no CA", with("client", "ca.crt", Ok(value("canary"))), "is not a valid PEM certificate"),
    ] {
        let [(reason, message)] = &faults(&found)[..] else { panic!("{case}: {:?}", faults(&found)) };
        assert_eq!(*reason, ConnectionSettingsReason::InvalidReference, "{case}");
        assert!(message.contains(expected) && !message.contains("canary"), "{case}: {message}");
        let previous = good();
        let stored = kept(&found, &previous);
        assert_eq!(stored.len(), 5, "{case}");
        assert!(stored.iter().any(|(reference, value)| found[reference].as_ref() != Ok(value)), "{case}");
    }
}

/// A PEM block that does not contain a certificate.
const CANARY_BLOCK: &str = "-----BEGIN CERTIFICATE-----\nY2FuYXJ5\n-----END CERTIFICATE-----\n";

#[test]
fn a_self_signed_certificate_needs_no_ca() {
    let pair = self_signed();
    let mut found = with("client", "tls.crt", Ok(value(pair.certificate)));
    found.insert(reference("client", "tls.key"), Ok(value(pair.key)));
    found.insert(reference("client", "ca.crt"), Err(UnresolvedReference::Key));
    assert_eq!(faults(&found), []);
    let kept = credentials_to_store(settings().credential_uses(), &found, None);
    assert!(!kept.contains_key(&reference("client", "ca.crt")) && kept.contains_key(&reference("client", "tls.key")));
}

fn kept(found: &ResolvedReferences, previous: &ResolvedReferences) -> BTreeMap<SourceReference, Credential> {
    let values = previous.iter().filter_map(|(reference, found)| Some((reference.clone(), found.clone().ok()?)));
    credentials_to_store(settings().credential_uses(), found, Some(&Credentials::new("uid", &values.collect())))
}

#[test]
fn keeps_the_last_valid_credential_until_it_is_deleted() {
    let (good, header) = (good(), reference("edge-token", "header"));
    let replaced = |found| {
        let mut all = good.clone();
        all.insert(header.clone(), found);
        kept(&all, &good).get(&header).map(|credential| credential.value.clone())
    };
    for (case, found, expected) in [
        ("rotated", Ok(value("Bearer other")), Some("Bearer other")),
        ("invalid", Ok(value("Bearer\n")), Some("Bearer canary-0123456789")),
        ("not readable", Err(UnresolvedReference::Unreadable("500".into())), Some("Bearer canary-0123456789")),
        ("without the key", Err(UnresolvedReference::Key), None),
        ("deleted", Err(UnresolvedReference::Object), None),
    ] {
        assert_eq!(replaced(found).as_deref(), expected.map(str::as_bytes), "{case}");
    }
}

#[test]
fn client_certificate_key_and_ca_change_together() {
    let good = good();
    let (next, _) = signed();
    let mut half = good.clone();
    half.insert(reference("client", "tls.crt"), Ok(value(next.certificate)));
    let of_client = |all: BTreeMap<SourceReference, Credential>| {
        all.into_iter().filter(|(reference, _)| reference.name == "client").collect::<Vec<_>>()
    };
    let before = of_client(kept(&good, &good));
    assert_eq!((of_client(kept(&half, &good)), before.len()), (before, 3), "its key is not there yet");
    half.insert(reference("client", "tls.key"), Err(UnresolvedReference::Key));
    assert_eq!(of_client(kept(&half, &good)), [], "a certificate without its key is of no use");
}

#[test]
fn deleted_enrollment_token_is_kept_as_an_empty_token() {
    let token = |value: &'static str| Credential { kind: CredentialKind::EnrollmentToken, value: value.into() };
    let header = reference("edge-token", "header");
    let previous = with("edge-token", "header", Ok(token("Bearer token")));
    let gone = with("edge-token", "header", Err(UnresolvedReference::Object));
    assert_eq!(kept(&gone, &previous).get(&header), Some(&token("")));
    let still_gone = with("edge-token", "header", Ok(token("")));
    assert_eq!(kept(&gone, &still_gone).get(&header), Some(&token("")));
    let plain = with("edge-token", "header", Ok(value("Bearer other")));
    assert_eq!(kept(&plain, &still_gone).get(&header), Some(&value("Bearer other")), "created again with another type");
}

#[test]
fn header_of_own_telemetry_must_not_break_the_yaml_of_a_supervisor() {
    for (value, is_valid) in
        [("Bearer a$b'c{d}", true), (r#"Token token="a""#, false), (r"a\x", false), ("a${b}", false)]
    {
        assert_eq!(check_own_header(value.as_bytes()).is_ok(), is_valid, "{value}");
    }
}

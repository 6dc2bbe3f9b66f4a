use std::collections::BTreeMap;

use super::*;
use crate::revisions::{
    connection_settings::RevisionConnection,
    credentials::{Credential, CredentialKind},
};

fn secret(name: &str, key: &str) -> SourceReference {
    SourceReference::secret(name, key)
}

fn referring(name: &str, reference: SourceReference) -> RevisionHeader {
    RevisionHeader { name: name.into(), value: HeaderValue::Reference(reference), copy: None }
}

fn literal(name: &str, value: &str) -> RevisionHeader {
    RevisionHeader { name: name.into(), value: HeaderValue::Literal(value.into()), copy: None }
}

/// Returns settings that use every field and refer to a token, a client certificate, a CA and a proxy password.
fn settings(certificate: RevisionCertificate) -> RevisionConnectionSettings {
    RevisionConnectionSettings {
        name: "edge".into(),
        opamp: Some(RevisionConnection {
            endpoint: "wss://opamp.example.com/v1/opamp".into(),
            headers: vec![
                literal("X-Site", "one"),
                referring("Authorization", secret("edge-token", "header")),
                literal("X-Site", "two"),
            ],
            certificate,
            tls: Some(RevisionTls {
                authorities: Some(SourceReference {
                    kind: SourceKind::ConfigMap,
                    name: "corp-ca".into(),
                    key: "ca.crt".into(),
                }),
                system_authorities: SystemCas::Trusted,
                min_version: Some("1.3".into()),
                max_version: None,
                cipher_suites: vec!["TLS_AES_128_GCM_SHA256".into()],
                verification: RevisionVerification::Required,
            }),
            proxy: Some(RevisionProxy {
                url: "https://proxy.example.com:8443".into(),
                connect_headers: vec![referring("Proxy-Authorization", secret("proxy", "header"))],
            }),
        }),
        heartbeat_seconds: 45,
        ..RevisionConnectionSettings::default()
    }
}

fn values() -> BTreeMap<SourceReference, Credential> {
    let value = |value: &'static str| Credential { kind: CredentialKind::Value, value: value.into() };
    let token = Credential { kind: CredentialKind::EnrollmentToken, value: "Bearer token-canary".into() };
    let authorities = SourceReference { kind: SourceKind::ConfigMap, name: "corp-ca".into(), key: "ca.crt".into() };
    BTreeMap::from([
        (secret("edge-token", "header"), token),
        (secret("proxy", "header"), value("Basic proxy-canary")),
        (authorities, value("ca-of-the-server")),
        (secret("client", "tls.crt"), value("certificate")),
        (secret("client", "tls.key"), value("key-canary")),
    ])
}

fn connection(
    settings: RevisionConnectionSettings,
    values: &BTreeMap<SourceReference, Credential>,
) -> MemberConnectionSettings {
    let credentials = Some(Arc::new(Credentials::new("uid", values)));
    MemberConnectionSettings { settings: Arc::new(settings), credentials, secrets: SecretContent::Offered }
}

fn resolved(connection: &MemberConnectionSettings) -> OpampSettings {
    connection.opamp(None).expect("complete").expect("settings")
}

fn headers(settings: &OpampSettings) -> Vec<(&str, &str)> {
    settings.headers.iter().map(|header| (header.name.as_str(), header.value.expose())).collect()
}

#[test]
fn resolves_references_and_keeps_all_connection_settings() {
    let settings = resolved(&connection(settings(RevisionCertificate::None), &values()));
    assert_eq!(settings.endpoint, "wss://opamp.example.com/v1/opamp");
    // CON-18: headers keep their order, including duplicates.
    let expected = [("X-Site", "one"), ("Authorization", "Bearer token-canary"), ("X-Site", "two")];
    assert_eq!(headers(&settings), expected);
    assert_eq!((settings.certificate, settings.heartbeat_seconds), (None, 45));
    let tls = settings.tls.expect("TLS settings");
    assert_eq!(tls.authorities, "ca-of-the-server");
    assert_eq!((tls.system_authorities, tls.verification), (SystemAuthorities::Trusted, Verification::Required));
    assert_eq!((tls.min_version.as_str(), tls.max_version.as_str()), ("1.3", ""));
    assert_eq!(tls.cipher_suites, ["TLS_AES_128_GCM_SHA256"]);
    let proxy = settings.proxy.expect("a proxy");
    assert_eq!(proxy.url.expose(), "https://proxy.example.com:8443");
    assert_eq!(proxy.connect_headers[0].value.expose(), "Basic proxy-canary");
}

#[test]
fn shared_certificate_includes_its_key_and_optional_ca() {
    let certificate =
        |values: &BTreeMap<_, _>| resolved(&connection(settings(RevisionCertificate::Secret("client".into())), values));
    let mut values = values();
    let found = certificate(&values).certificate.expect("a certificate");
    assert_eq!((found.certificate.as_str(), found.authority), ("certificate", None));
    assert_eq!(found.private_key, Some(Confidential::new("key-canary")));
    values.insert(secret("client", "ca.crt"), Credential { kind: CredentialKind::Value, value: "ca".into() });
    assert_eq!(certificate(&values).certificate.and_then(|found| found.authority).as_deref(), Some("ca"));
}

#[test]
fn agent_with_issued_certificate_is_not_offered_the_enrollment_token() {
    let mut values = values();
    let own = Certificate { certificate: "own".into(), private_key: None, authority: None };
    let issued = |values: &BTreeMap<_, _>| {
        connection(settings(RevisionCertificate::Issued), values)
            .opamp(Some(&own))
            .expect("complete")
            .expect("settings")
    };
    let offered = issued(&values);
    assert_eq!(headers(&offered), [("X-Site", "one"), ("X-Site", "two")]);
    assert_eq!(offered.certificate.as_ref().map(|it| it.certificate.as_str()), Some("own"));
    // The token's Secret was deleted.
    values.get_mut(&secret("edge-token", "header")).expect("the token").value = "".into();
    assert_eq!(issued(&values), offered);
    assert!(connection(settings(RevisionCertificate::None), &values).opamp(None).is_err(), "others need it");
}

#[test]
fn connection_settings_are_unavailable_if_a_credential_is_missing() {
    let certificate = || settings(RevisionCertificate::Secret("client".into()));
    for missing in values().into_keys() {
        let mut values = values();
        values.remove(&missing);
        let withheld = SettingsUnavailable::Value {
            settings: "edge".into(),
            reference: missing.clone(),
            problem: "is missing or invalid",
        };
        assert_eq!(connection(certificate(), &values).opamp(None), Err(withheld), "{missing}");
    }
    let unknown = MemberConnectionSettings { credentials: None, ..connection(certificate(), &values()) };
    let withheld = unknown.opamp(None).expect_err("nothing is known").to_string();
    assert_eq!(withheld, "ConnectionSettings edge: key header of Secret edge-token is missing or invalid");
    let mut plain = settings(RevisionCertificate::None);
    let opamp = plain.opamp.as_mut().expect("settings");
    (opamp.headers, opamp.tls, opamp.proxy) = (vec![literal("a", "b")], None, None);
    assert!(
        MemberConnectionSettings { settings: Arc::new(plain), ..unknown }.opamp(None).is_ok(),
        "it refers to nothing"
    );
}

#[test]
fn withholds_connection_settings_with_secrets_without_tls() {
    let plain =
        |settings| MemberConnectionSettings { secrets: SecretContent::Withheld, ..connection(settings, &values()) };
    let withheld = plain(settings(RevisionCertificate::None)).opamp(None).expect_err("it would be readable on the way");
    assert!(withheld.to_string().contains("without TLS"), "{withheld}");
    let mut public = settings(RevisionCertificate::None);
    let opamp = public.opamp.as_mut().expect("settings");
    (opamp.headers, opamp.proxy) = (vec![literal("a", "b")], None);
    assert!(plain(public).opamp(None).is_ok(), "a CA in a ConfigMap is no secret");
}

#[test]
fn no_value_is_ever_shown() {
    let connection = connection(settings(RevisionCertificate::Secret("client".into())), &values());
    let mut literal_token = settings(RevisionCertificate::None);
    literal_token.opamp.as_mut().expect("settings").headers = vec![literal("Authorization", "Bearer literal-canary")];
    let shown = format!("{connection:?} {:?} {literal_token:?} {:?}", connection.opamp(None), values());
    assert!(!shown.contains("canary"), "{shown}");
}

#[test]
fn values_of_more_than_4_mebibytes_in_total_are_not_copied() {
    let large = Credential { kind: CredentialKind::Value, value: "a".repeat(1 << 20).into() };
    let values = BTreeMap::from([(secret("large", "header"), large)]);
    for (repetitions, is_offered) in [(4, true), (5, false)] {
        let headers = vec![referring("A", secret("large", "header")); repetitions];
        let certificate = RevisionCertificate::None;
        let it = RevisionConnection { endpoint: "https://a".into(), headers, certificate, tls: None, proxy: None };
        let opamp = RevisionConnectionSettings { opamp: Some(it.clone()), ..RevisionConnectionSettings::default() };
        assert_eq!(connection(opamp, &values).opamp(None).is_ok(), is_offered, "{repetitions}");
        let logs = RevisionConnectionSettings { own_logs: Some(it), ..RevisionConnectionSettings::default() };
        let destinations = connection(logs, &values).destinations(CapabilitySet::default(), None);
        assert_eq!(destinations.is_ok(), is_offered, "{repetitions}");
    }
}

//! Tests which clients are admitted and which are refused.

use opamp_operator_api::FLEET_LABEL;
use opamp_server::{ClientCertificates as _, ConnectionRefusal};
use rustls_pki_types::UnixTime;
use serde_json::json;

use super::{
    CapturedLog, TOKEN, TestAuthenticator, TestClient, UID, account_token, basic, bearer,
    certificates::{Ca, date, uri},
    client, fleet, jwt, secret, token_secret,
};

const USER: &str = "system:serviceaccount:telemetry:collector";

/// Two tenants: `telemetry` with the fleets `edge` and `core`, `bank` with the fleet `branch`.
async fn two_tenants() -> (TestAuthenticator, Ca, Ca) {
    let (own, corporate) = (Ca::new("opamp"), Ca::new("corporate"));
    let edge = json!({
        "methods": ["ClientCertificate", "EnrollmentToken", "ServiceAccount", "Basic"],
        "serviceAccounts": [{"namespace": "shop", "name": "collector"}],
        "clientCAs": [{"secretRef": {"name": "corporate"}}, {"secretRef": {"name": "ours"}}],
    });
    let bank_users = secret(
        "bank",
        "user",
        "kubernetes.io/basic-auth",
        &json!({FLEET_LABEL: "branch"}),
        &json!({"username": "teller", "password": "letter-of-the-bank"}),
    );
    let others = vec![
        secret(
            "telemetry",
            "gate",
            "kubernetes.io/basic-auth",
            &json!({FLEET_LABEL: "edge"}),
            &json!({"username": "gate", "password": "open sesame"}),
        ),
        secret(
            "telemetry",
            "registry",
            "kubernetes.io/basic-auth",
            &json!({}),
            &json!({"username": "puller", "password": "of-a-registry"}),
        ),
        bank_users,
        secret("telemetry", "corporate", "Opaque", &json!({}), &json!({"ca.crt": corporate.pem})),
        secret("telemetry", "ours", "Opaque", &json!({}), &json!({"ca.crt": own.pem})),
    ];
    let bank = json!({"methods": ["ClientCertificate", "EnrollmentToken"]});
    let fleets =
        vec![fleet("telemetry", "edge", &edge), fleet("telemetry", "core", &json!({})), fleet("bank", "branch", &bank)];
    let bench = TestAuthenticator::new(fleets, [token_secrets(), others].concat()).await;
    bench.trust.apply(&own.published());
    (bench, own, corporate)
}

fn token_secrets() -> Vec<serde_json::Value> {
    vec![
        token_secret("telemetry", "edge", Some("edge"), &json!({"token": format!("{TOKEN}\n")})),
        token_secret("telemetry", "next", Some("edge"), &json!({"token": "next-token-of-edge"})),
        token_secret("telemetry", "all", None, &json!({"token": "token-of-telemetry"})),
        token_secret(
            "telemetry",
            "old",
            None,
            &json!({"token": "token-that-expired", "expiresAt": "2020-01-01T00:00:00Z"}),
        ),
        token_secret("telemetry", "odd", None, &json!({"token": "token-that-is-odd!", "expiresAt": "soon"})),
        token_secret("telemetry", "short", None, &json!({"token": "short"})),
        token_secret("telemetry", "lost", Some("gone"), &json!({"token": "token-of-no-fleet"})),
        token_secret("telemetry", "both", None, &json!({"token": "token-of-two-tenants"})),
        token_secret("bank", "both", None, &json!({"token": "token-of-two-tenants"})),
        token_secret("bank", "branch", None, &json!({"token": "token-of-the-bank"})),
        secret("telemetry", "opaque", "Opaque", &json!({}), &json!({"token": "token-of-another-type"})),
    ]
}

/// Checks the answer to each client. Each has its own address.
async fn answers(bench: &TestAuthenticator, cases: Vec<(&str, TestClient, &str)>) {
    for (number, (case, mut client, expected)) in (0_u8..).zip(cases) {
        client.peer.address = ([198, 51, 100, number], 4711).into();
        assert_eq!(bench.authenticate(&client).await, expected, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn authenticates_only_valid_enrollment_tokens_and_passwords() {
    let (bench, ..) = two_tenants().await;
    let basic_header = |text: &str| client().with_authorization(&format!("Basic {text}"));
    let cases = vec![
        ("its token", bearer(TOKEN), "token:telemetry/edge"),
        ("the next one", bearer("next-token-of-edge"), "token:telemetry/edge"),
        ("of the namespace", bearer("token-of-telemetry"), "token:telemetry/*"),
        ("of another tenant", bearer("token-of-the-bank"), "token:bank/*"),
        ("nothing", client(), "401"),
        ("no token", bearer(""), "401"),
        ("wrong", bearer("token-of-the-edge-fleeT"), "401"),
        ("the beginning of one", bearer("token-of-the-edge-flee"), "401"),
        ("more than one", bearer("token-of-the-edge-fleet1"), "401"),
        ("expired", bearer("token-that-expired"), "401"),
        ("invalid expiry", bearer("token-that-is-odd!"), "401"),
        ("too short", bearer("short"), "401"),
        ("of a fleet that is not there", bearer("token-of-no-fleet"), "401"),
        ("of two tenants", bearer("token-of-two-tenants"), "401"),
        ("of a Secret of another type", bearer("token-of-another-type"), "401"),
        ("its digest", bearer("9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"), "401"),
        ("twice", bearer(TOKEN).with_authorization(&format!("Bearer {TOKEN}")), "401"),
        ("a good one behind a bad one", bearer("wrong").with_authorization(&format!("Bearer {TOKEN}")), "401"),
        ("joined", bearer(&format!("{TOKEN}, Bearer {TOKEN}")), "401"),
        ("another scheme", client().with_authorization(&format!("Token {TOKEN}")), "401"),
        ("no scheme", client().with_authorization(TOKEN), "401"),
        ("not ASCII", bearer("token-of-the-édge-fleet"), "401"),
        ("too long", bearer(&"a".repeat(9_000)), "401"),
        ("a password", basic("gate:open sesame"), "basic:telemetry/edge/gate"),
        ("a wrong password", basic("gate:open Sesame"), "401"),
        ("foreign password", basic("gate:letter-of-the-bank"), "401"),
        ("of a fleet that takes none", basic("teller:letter-of-the-bank"), "401"),
        ("of a Secret without fleet", basic("puller:of-a-registry"), "401"),
        ("a password as a token", bearer("gate:open"), "401"),
        ("a token as a password", basic(&format!(":{TOKEN}")), "401"),
        ("a token as a user", basic(&format!("{TOKEN}:")), "401"),
        ("padding", basic_header("Z2F0ZTpvcGVuIHNlc2FtZQ="), "401"),
        ("no padding at all", basic_header("Z2F0ZTpvcGVuIHNlc2FtZQ"), "401"),
        ("trailing bits", basic_header("Z2F0ZTpvcGVuIHNlc2FtZR=="), "401"),
        ("a line break in it", basic("gate:open sesame\n"), "401"),
    ];
    answers(&bench, cases).await;
}

#[tokio::test(start_paused = true)]
async fn authenticates_only_client_certificates_of_trusted_cas() {
    let (bench, own, _) = two_tenants().await;
    let revoked = own.agent(|_| {});
    bench.trust.apply(&own.revoking(&revoked));
    let name = |uri_text: &str| own.agent(|it| it.subject_alt_names = vec![uri(uri_text)]);
    let certificate = format!("certificate:telemetry/edge/{UID}");
    let expired = own.agent(|it| it.not_after = date(-1));
    let unstored = own.below("department");
    let cases = vec![
        ("issued", client().with(&[own.agent(|_| {})]), certificate.as_str()),
        ("beside its old token", bearer("token-that-is-gone").with(&[own.agent(|_| {})]), &certificate),
        ("beside two", bearer("x").with_authorization("Bearer y").with(&[own.agent(|_| {})]), &certificate),
        ("revoked", client().with(std::slice::from_ref(&revoked)), "401"),
        ("revoked, and a token", bearer(TOKEN).with(&[revoked]), "token:telemetry/edge"),
        ("expired", client().with(std::slice::from_ref(&expired)), "401"),
        ("expired, and a token", bearer(TOKEN).with(&[expired]), "token:telemetry/edge"),
        ("not yet valid", client().with(&[own.agent(|it| it.not_before = date(60))]), "401"),
        ("of another cluster", client().with(&[name(&format!("opamp://d/telemetry/edge/{UID}"))]), "401"),
        ("of no agent", client().with(&[own.client(|_| {})]), "401"),
        (
            "of a fleet that is gone, and a token",
            bearer(TOKEN).with(&[name(&format!("opamp://c/telemetry/gone/{UID}"))]),
            "token:telemetry/edge",
        ),
        ("of a fleet that is gone", client().with(&[name(&format!("opamp://c/telemetry/gone/{UID}"))]), "401"),
        (
            "below the operator's CA, which a fleet names",
            client().with(&[unstored.agent(|_| {}), unstored.certificate.clone()]),
            "401",
        ),
        (
            "CA:TRUE",
            client().with(&[own.agent(|it| it.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained))]),
            "401",
        ),
        ("the CA itself", client().with(std::slice::from_ref(&own.certificate)), "401"),
        ("of the same name", client().with(&[Ca::new("opamp").agent(|_| {})]), "401"),
        ("no certificate", client().with(&[vec![0x30, 0].into()]), "401"),
        ("none", client().with(&[]), "401"),
    ];
    answers(&bench, cases).await;
}

#[tokio::test(start_paused = true)]
async fn authenticates_only_valid_certificates_of_client_cas() {
    let (bench, _, corporate) = two_tenants().await;
    let (foreign, below) = (Ca::new("corporate"), corporate.below("department"));
    let member = corporate.client(|_| {});
    let of_tenant = |certificate: &rustls_pki_types::CertificateDer<'static>| {
        let key = crate::certificates::x509::CertificateFields::read(certificate).unwrap().key;
        format!("ca:telemetry/edge/{key}")
    };
    let pretends = corporate.client(|it| it.subject_alt_names = vec![uri(&format!("opamp://c/telemetry/edge/{UID}"))]);
    let (of_department, of_member, of_pretender) = (below.client(|_| {}), of_tenant(&member), of_tenant(&pretends));
    let of_below = of_tenant(&of_department);
    let server = corporate.client(|it| it.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth]);
    let cases = vec![
        ("of the fleet's CA", client().with(std::slice::from_ref(&member)), of_member.as_str()),
        ("names are ignored", client().with(&[pretends]), of_pretender.as_str()),
        ("below the fleet's CA", client().with(&[of_department.clone(), below.certificate.clone()]), of_below.as_str()),
        ("without the intermediate", client().with(&[of_department]), "401"),
        ("of a CA of the same name", client().with(&[foreign.client(|_| {})]), "401"),
        ("expired, of the fleet's CA", client().with(&[corporate.client(|it| it.not_after = date(-1))]), "401"),
        ("of a server", client().with(&[server]), "401"),
        ("beside a bad token", bearer("wrong-token-of-a-client").with(&[member]), "401"),
    ];
    answers(&bench, cases).await;
}

#[tokio::test(start_paused = true)]
async fn authenticates_only_service_account_tokens_that_a_fleet_accepts() {
    let (bench, ..) = two_tenants().await;
    let (in_an_hour, past) = (opamp_server::now().wall.as_second() + 3_600, 1_600_000_000);
    let forged =
        |header, sub: &str, aud: &str, exp: i64| bearer(&jwt(&header, &json!({"sub": sub, "aud": [aud], "exp": exp})));
    let rs256 = json!({"alg": "RS256"});
    let known = |namespace: &str, audience: &str| {
        let token = account_token(namespace, "collector", audience);
        bench.reviews.know(&token, &format!("system:serviceaccount:{namespace}:collector"), &[audience]);
        bearer(&token)
    };
    let lied = account_token("telemetry", "liar", "opamp.dev");
    bench.reviews.know(&lied, "system:serviceaccount:telemetry:other", &["vault"]);
    let user = account_token("telemetry", "user", "opamp.dev");
    bench.reviews.know(&user, "kubernetes-admin", &["opamp.dev"]);
    let unsigned = account_token("telemetry", "collector", "opamp.dev").rsplit_once('.').unwrap().0.to_owned() + ".";
    let cases = vec![
        ("of the namespace", known("telemetry", "opamp.dev"), "serviceaccount:telemetry/collector"),
        ("for the namespace alone", known("telemetry", "opamp.dev/telemetry"), "401"),
        ("named by the fleet", known("shop", "opamp.dev/telemetry"), "serviceaccount:shop/collector"),
        ("named, for its own namespace", known("shop", "opamp.dev"), "401"),
        ("not named", known("attic", "opamp.dev/telemetry"), "401"),
        ("of a fleet that takes none", known("bank", "opamp.dev"), "401"),
        ("for a namespace without fleets", known("shop", "opamp.dev/attic"), "401"),
        ("for another audience", known("telemetry", "vault"), "401"),
        ("for the API server", known("telemetry", "https://kubernetes.default.svc"), "401"),
        ("unknown token", forged(rs256.clone(), USER, "opamp.dev", in_an_hour), "401"),
        ("expired", forged(rs256.clone(), USER, "opamp.dev", past), "401"),
        ("alg none", forged(json!({"alg": "none"}), USER, "opamp.dev", in_an_hour), "401"),
        ("alg HS256", forged(json!({"alg": "HS256"}), USER, "opamp.dev", in_an_hour), "401"),
        ("without signature", bearer(&unsigned), "401"),
        ("a user says so", forged(rs256, "kubernetes-admin", "opamp.dev", in_an_hour), "401"),
        ("the API server says another audience", bearer(&lied), "401"),
        ("the API server says a user", bearer(&user), "401"),
    ];
    answers(&bench, cases).await;
    let asked: Vec<_> = bench.reviews.take_audiences();
    assert_eq!(asked.len(), 8, "two that are good, four with a wrong signature, two that lie: {asked:?}");
}

#[tokio::test(start_paused = true)]
async fn unauthorized_response_is_the_same_for_all_invalid_credentials() {
    let (bench, own, _) = two_tenants().await;
    let of_another_cluster =
        own.agent(|it| it.subject_alt_names = vec![uri(&format!("opamp://d/telemetry/edge/{UID}"))]);
    let mut answers = Vec::new();
    for (number, mut client) in (0_u8..).zip([
        client(),
        bearer("wrong-token-of-a-client"),
        bearer("token-that-expired"),
        bearer("token-of-no-fleet"),
        basic("gate:wrong"),
        basic("no_agents:wrong"),
        client().with_authorization("Bearer"),
        bearer(&account_token("telemetry", "collector", "vault")),
        bearer(&account_token("telemetry", "collector", "opamp.dev")),
        client().with(&[of_another_cluster]),
    ]) {
        client.peer.address = ([198, 51, 100, number], 4711).into();
        answers.push(bench.principal(&client).await.unwrap_err());
    }
    answers.dedup();
    let challenge = "Bearer realm=\"opamp\", Basic realm=\"opamp\", charset=\"UTF-8\"";
    assert_eq!(answers, [ConnectionRefusal::Unauthorized { challenge, message: "a valid credential is required" }]);
}

#[tokio::test(start_paused = true)]
async fn log_contains_no_credentials() {
    let (lines, listening) = CapturedLog::capture();
    let (bench, ..) = two_tenants().await;
    let account = account_token("telemetry", "collector", "opamp.dev");
    for client in [
        bearer(TOKEN),
        bearer("token-that-expired"),
        bearer("token-of-two-tenants"),
        bearer("canary-of-a-guesser"),
        bearer(&account),
        basic("gate:open sesame"),
        basic("gate:canary-password"),
        client().with_authorization("Bearer canary \"quoted\""),
    ] {
        bench.authenticate(&client).await;
    }
    bench
        .server
        .put("secrets", token_secret("telemetry", "edge", None, &json!({"token": "canary with a space in it"})));
    bench.reviews.set(super::token_reviews::Reviewing::Failing(500));
    bench.authenticate(&bearer(&account_token("telemetry", "other", "opamp.dev"))).await;
    tokio::time::sleep(std::time::Duration::from_secs(30)).await;
    drop(listening);
    let text = lines.text();
    assert!(text.contains("opamp_operator::audit") && text.contains("UnknownToken"), "{text}");
    for warning in ["the Secret contains no valid credential", "cannot review tokens of ServiceAccounts"] {
        assert!(text.contains(warning), "{text}");
    }
    let signature = account.rsplit('.').next().unwrap();
    let payload = account.split('.').nth(1).unwrap();
    for canary in ["token-", "canary", "sesame", "letter-of", "of-a-registry", "next-token", signature, payload] {
        let shown: Vec<_> = text.lines().filter(|line| line.contains(canary)).collect();
        assert!(shown.is_empty(), "{canary}: {shown:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn failure_limit_applies_per_address_and_exempts_valid_credentials() {
    let (bench, own, _) = two_tenants().await;
    let guesses = async |number: u32| bench.authenticate(&bearer(&format!("guess-number-{number:08}"))).await;
    for number in 0..10 {
        assert_eq!(guesses(number).await, "401", "guess {number}");
    }
    for number in 10..100 {
        assert_eq!(guesses(number).await, "429", "guess {number}");
    }
    assert_eq!(bench.authenticate(&bearer(TOKEN)).await, "token:telemetry/edge");
    assert_eq!(bench.authenticate(&basic("gate:open sesame")).await, "basic:telemetry/edge/gate");
    assert_eq!(
        bench.authenticate(&client().with(&[own.agent(|_| {})])).await,
        format!("certificate:telemetry/edge/{UID}")
    );
    assert_eq!(bench.authenticate(&client()).await, "401", "a missing credential is not a guess");
    let neighbour = TestClient::from([192, 0, 2, 2]).with_authorization(&format!("Bearer {TOKEN}"));
    assert_eq!(bench.authenticate(&neighbour).await, "token:telemetry/edge");
    tokio::time::advance(std::time::Duration::from_secs(1)).await;
    for _ in 0..100 {
        assert_eq!(bench.authenticate(&bearer(TOKEN)).await, "token:telemetry/edge", "success costs nothing");
    }
    assert_eq!(guesses(100).await, "401");
    assert_eq!(guesses(101).await, "429");
}

#[tokio::test(start_paused = true)]
async fn expired_certificates_do_not_count_as_authentication_failures() {
    let (bench, own, _) = two_tenants().await;
    let ended = own.agent(|parameters| parameters.not_after = date(-1));
    for number in 0..20 {
        assert_eq!(bench.authenticate(&client().with(std::slice::from_ref(&ended))).await, "401", "attempt {number}");
    }
    assert_eq!(bench.authenticate(&bearer(TOKEN)).await, "token:telemetry/edge");
}

#[tokio::test(start_paused = true)]
async fn rejects_certificates_of_a_ca_that_two_namespaces_name_at_once() {
    let corporate = Ca::new("corporate");
    let names = json!({"clientCAs": [{"secretRef": {"name": "ca"}}]});
    let ca = |namespace: &str| secret(namespace, "ca", "Opaque", &json!({}), &json!({"ca.crt": corporate.pem}));
    let member = client().with(&[corporate.client(|_| {})]);
    for (case, fleets, expected) in [
        ("one fleet", vec![("telemetry", "edge")], "ca:telemetry/edge/"),
        ("two of a namespace", vec![("telemetry", "edge"), ("telemetry", "core")], "ca:telemetry/core/"),
        ("two tenants", vec![("telemetry", "edge"), ("bank", "branch")], "401"),
    ] {
        let fleets = fleets.into_iter().map(|(namespace, name)| fleet(namespace, name, &names)).collect();
        let bench = TestAuthenticator::new(fleets, vec![ca("telemetry"), ca("bank")]).await;
        let found = bench.authenticate(&member).await;
        assert!(found.starts_with(expected), "{case}: {found}");
    }
}

#[tokio::test(start_paused = true)]
async fn clients_with_invalid_credentials_are_not_anonymous() {
    let bench =
        TestAuthenticator::new(vec![fleet("open", "all", &json!({"methods": ["Anonymous"]}))], Vec::new()).await;
    let foreign = Ca::new("mesh").client(|_| {});
    let cases = vec![
        ("nothing", client(), "anonymous"),
        ("a wrong token", bearer("wrong-token-of-a-client"), "401"),
        ("an empty header", client().with_authorization(""), "anonymous"),
        ("an empty token", bearer(""), "anonymous"),
        ("an empty header beside a foreign certificate", bearer("").with(std::slice::from_ref(&foreign)), "401"),
        ("a foreign certificate", client().with(&[foreign]), "401"),
    ];
    answers(&bench, cases).await;
    let closed =
        TestAuthenticator::new(vec![fleet("shop", "all", &json!({"methods": ["Anonymous"]}))], Vec::new()).await;
    assert_eq!(closed.authenticate(&client()).await, "401");
}

#[tokio::test(start_paused = true)]
async fn audit_log_distinguishes_empty_and_missing_credentials() {
    let (lines, _listening) = CapturedLog::capture();
    let closed = TestAuthenticator::new(vec![fleet("telemetry", "edge", &json!({}))], Vec::new()).await;
    lines.take_audit_fields(&[]);
    for (client, reason) in [(client(), "NoCredential"), (bearer(""), "EmptyCredential")] {
        assert_eq!(closed.authenticate(&client).await, "401");
        assert_eq!(lines.take_audit_fields(&["method", "reason"]), [format!("Anonymous {reason}")]);
    }
}

#[tokio::test(start_paused = true)]
async fn audit_log_distinguishes_disallowed_method_and_wrong_audience() {
    let (lines, _listening) = CapturedLog::capture();
    let only_tokens = fleet("telemetry", "edge", &json!({"methods": ["EnrollmentToken"]}));
    let bench = TestAuthenticator::new(vec![only_tokens], Vec::new()).await;
    lines.take_audit_fields(&[]);
    for (number, (audience, reason)) in (1_u8..).zip([
        ("opamp.dev", "NotAdmitted"),
        ("opamp.dev/telemetry", "NotAdmitted"),
        ("vault", "WrongAudience"),
        ("opamp.development", "WrongAudience"),
    ]) {
        let token = account_token("telemetry", "collector", audience);
        let client = TestClient::from([198, 51, 100, number]).with_authorization(&format!("Bearer {token}"));
        assert_eq!(bench.authenticate(&client).await, "401", "{audience}");
        assert_eq!(lines.take_audit_fields(&["reason"]), [reason], "{audience}");
    }
}

#[tokio::test(start_paused = true)]
async fn audit_log_contains_certificates_rejected_during_tls_handshake() {
    let (bench, own, corporate) = two_tenants().await;
    let revoked = own.agent(|_| {});
    bench.trust.apply(&own.revoking(&revoked));
    let (lines, _listening) = CapturedLog::capture();
    for (number, (case, certificate, expected)) in (1_u8..).zip([
        ("revoked", revoked, Some("RevokedCertificate")),
        ("without an agent name", Ca::new("foreign").agent(|_| {}), Some("UntrustedCertificate")),
        (
            "of another cluster",
            own.agent(|it| it.subject_alt_names = vec![uri("opamp://d/a/b/c")]),
            Some("UntrustedCertificate"),
        ),
        ("expired, which may come with a token", own.agent(|it| it.not_after = date(-1)), None),
        ("good", own.agent(|_| {}), None),
        ("of the fleet's CA", corporate.client(|_| {}), None),
    ]) {
        let remote = ([198, 51, 100, number], 4711).into();
        let passes = bench.authenticator.verify(&certificate, &[], remote, UnixTime::now()).is_ok();
        assert_eq!(passes, expected.is_none(), "{case}");
        let line = expected.map(|reason| format!("refused ClientCertificate  {remote} {reason}"));
        let fields = ["outcome", "method", "identity", "remote", "reason"];
        assert_eq!(lines.take_audit_fields(&fields), Vec::from_iter(line), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_certificates_of_client_cas_may_omit_the_extended_key_usage() {
    let (bench, own, corporate) = two_tenants().await;
    let without_usage = |ca: &Ca| client().with(&[ca.agent(|it| it.extended_key_usages.clear())]);
    assert!(bench.authenticate(&without_usage(&corporate)).await.starts_with("ca:telemetry/edge/"));
    assert_eq!(bench.authenticate(&without_usage(&own)).await, "401");
}

#[tokio::test(start_paused = true)]
async fn short_password_cannot_be_guessed_faster_than_once_per_second() {
    let (bench, _, _) = two_tenants().await;
    for number in 0..10 {
        assert_eq!(bench.authenticate(&basic(&format!("gate:guess {number}"))).await, "401");
    }
    assert_eq!(bench.authenticate(&basic("gate:another guess")).await, "429");
    assert_eq!(bench.authenticate(&basic("gate:open sesame")).await, "429", "the answer does not confirm a guess");
    tokio::time::advance(std::time::Duration::from_secs(1)).await;
    assert_eq!(bench.authenticate(&basic("gate:open sesame")).await, "basic:telemetry/edge/gate");
}

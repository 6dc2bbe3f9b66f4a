//! Tests when an admitted client loses its access.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use opamp::InstanceUid;
use opamp_operator_api::FLEET_LABEL;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{TOKEN, TestAuthenticator, account_token, bearer, certificates::Ca, client, fleet, secret, token_secret};
use crate::authentication::principal::Principal;

fn edge(client_cas: &Value) -> Value {
    json!({"methods": ["ClientCertificate", "EnrollmentToken", "Basic", "ServiceAccount"], "clientCAs": client_cas})
}

fn edge_token(data: &Value) -> Value {
    token_secret("telemetry", "edge", Some("edge"), data)
}

async fn bench() -> TestAuthenticator {
    let fleets = vec![fleet("telemetry", "edge", &edge(&json!([]))), fleet("telemetry", "core", &json!({}))];
    TestAuthenticator::new(fleets, vec![edge_token(&json!({"token": TOKEN}))]).await
}

fn is_valid(bench: &TestAuthenticator, principal: &Arc<Principal>) -> bool {
    bench.authenticator.is_valid(principal, Timestamp::now())
}

/// Runs `remove_access`, which ends the access of a client, and checks that sessions are notified within a second.
async fn ends(case: &str, bench: &TestAuthenticator, principal: &Arc<Principal>, remove_access: impl FnOnce()) {
    assert!(is_valid(bench, principal), "{case}");
    let mut changed = bench.authenticator.changed();
    changed.mark_unchanged();
    remove_access();
    let reported = async {
        changed.changed().await.unwrap();
        while is_valid(bench, principal) {
            changed.changed().await.unwrap();
        }
    };
    assert!(timeout(Duration::from_secs(1), reported).await.is_ok(), "{case}");
}

#[tokio::test(start_paused = true)]
async fn session_ends_when_its_enrollment_token_changes_or_is_deleted() {
    for (case, after) in [
        ("another text", edge_token(&json!({"token": "another-token-of-edge"}))),
        ("bound to another fleet", token_secret("telemetry", "edge", Some("core"), &json!({"token": TOKEN}))),
        ("bound to none", token_secret("telemetry", "edge", None, &json!({"token": TOKEN}))),
        ("expired", edge_token(&json!({"token": TOKEN, "expiresAt": "2020-01-01T00:00:00Z"}))),
        ("invalid expiry", edge_token(&json!({"token": TOKEN, "expiresAt": "soon"}))),
    ] {
        let bench = bench().await;
        let principal = bench.principal(&bearer(TOKEN)).await.unwrap();
        ends(case, &bench, &principal, || bench.server.put("secrets", after)).await;
    }
    let bench = bench().await;
    let principal = bench.principal(&bearer(TOKEN)).await.unwrap();
    ends("deleted", &bench, &principal, || bench.server.delete("secrets", "telemetry", "edge")).await;
    assert_eq!(bench.authenticate(&bearer(TOKEN)).await, "401");
}

#[tokio::test(start_paused = true)]
async fn session_continues_while_one_secret_contains_its_token() {
    let bench = bench().await;
    let principal = bench.principal(&bearer(TOKEN)).await.unwrap();
    let twin = token_secret("telemetry", "twin", Some("edge"), &json!({"token": TOKEN}));
    let thief = token_secret("bank", "thief", None, &json!({"token": TOKEN}));
    bench.server.put("secrets", twin);
    bench.server.put("secrets", thief);
    bench.until(&bearer(TOKEN), "401").await;
    assert!(is_valid(&bench, &principal), "a copy of the token does not end the session");
    bench.server.delete("secrets", "bank", "thief");
    bench.until(&bearer(TOKEN), "token:telemetry/edge").await;
    let changed = bench.authenticator.changed();
    bench.server.delete("secrets", "telemetry", "edge");
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!changed.has_changed().unwrap());
    ends("the last one", &bench, &principal, || bench.server.delete("secrets", "telemetry", "twin")).await;
}

#[tokio::test(start_paused = true)]
async fn session_ends_at_the_current_expiry_of_its_enrollment_token() {
    let bench = bench().await;
    let put = async |expires: Timestamp| {
        bench.server.put("secrets", edge_token(&json!({"token": TOKEN, "expiresAt": expires.to_string()})));
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    let expires = Timestamp::now() + Duration::from_secs(60);
    put(expires).await;
    let principal = bench.principal(&bearer(TOKEN)).await.unwrap();
    let is_valid = |now| bench.authenticator.is_valid(&principal, now);
    assert!(is_valid(expires - Duration::from_secs(1)) && !is_valid(expires));
    put(expires + Duration::from_secs(60)).await;
    assert!(is_valid(expires), "the Secret defines the expiry");
}

#[tokio::test(start_paused = true)]
async fn session_ends_when_its_password_changes() {
    let bench = bench().await;
    let user = |password: &str| {
        let labels = json!({FLEET_LABEL: "edge"});
        secret(
            "telemetry",
            "gate",
            "kubernetes.io/basic-auth",
            &labels,
            &json!({"username": "gate", "password": password}),
        )
    };
    bench.server.put("secrets", user("open sesame"));
    bench.until(&super::basic("gate:open sesame"), "basic:telemetry/edge/gate").await;
    let principal = bench.principal(&super::basic("gate:open sesame")).await.unwrap();
    ends("another password", &bench, &principal, || bench.server.put("secrets", user("close sesame"))).await;
    assert_eq!(bench.authenticate(&super::basic("gate:open sesame")).await, "401");
}

#[tokio::test(start_paused = true)]
async fn session_ends_when_its_certificate_is_revoked_or_the_ca_is_replaced() {
    let (previous, next) = (Ca::new("opamp"), Ca::new("opamp 2"));
    for replaced in [false, true] {
        let bench = bench().await;
        bench.trust.apply(&previous.published());
        let certificate = previous.agent(|_| {});
        let principal = bench.principal(&client().with(std::slice::from_ref(&certificate))).await.unwrap();
        let after = if replaced { next.published() } else { previous.revoking(&certificate) };
        ends(if replaced { "replaced" } else { "revoked" }, &bench, &principal, || bench.trust.apply(&after)).await;
        assert_eq!(bench.authenticate(&client().with(&[certificate])).await, "401");
    }
}

#[tokio::test(start_paused = true)]
async fn session_ends_when_the_fleet_or_the_secret_removes_the_client_ca() {
    let corporate = Ca::new("corporate");
    let names = edge(&json!([{"secretRef": {"name": "corporate"}}]));
    let ca = |pem: &str| secret("telemetry", "corporate", "Opaque", &json!({}), &json!({"ca.crt": pem}));
    let member = client().with(&[corporate.client(|_| {})]);
    for case in ["not named", "deleted", "replaced", "no CA any more"] {
        let bench = TestAuthenticator::new(vec![fleet("telemetry", "edge", &names)], vec![ca(&corporate.pem)]).await;
        let principal = bench.principal(&member).await.unwrap();
        let remove_access = || match case {
            "not named" => bench.fleet_cache.publish(vec![fleet("telemetry", "edge", &edge(&json!([])))]),
            "deleted" => bench.server.delete("secrets", "telemetry", "corporate"),
            "replaced" => bench.server.put("secrets", ca(&Ca::new("corporate").pem)),
            _ => bench.server.put("secrets", ca("canary")),
        };
        ends(case, &bench, &principal, remove_access).await;
        assert_eq!(bench.authenticate(&member).await, "401", "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn client_ca_secret_can_be_created_after_the_fleet() {
    let corporate = Ca::new("corporate");
    let bench = bench().await;
    bench.fleet_cache.publish(vec![fleet("telemetry", "edge", &edge(&json!([{"secretRef": {"name": "corporate"}}])))]);
    let member = client().with(&[corporate.client(|_| {})]);
    assert_eq!(bench.authenticate(&member).await, "401");
    bench
        .server
        .put("secrets", secret("telemetry", "corporate", "Opaque", &json!({}), &json!({"ca.crt": corporate.pem})));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(bench.authenticate(&member).await.starts_with("ca:telemetry/edge/"));
}

#[tokio::test(start_paused = true)]
async fn session_ends_when_its_service_account_token_or_certificate_expires() {
    let (own, corporate) = (Ca::new("opamp"), Ca::new("corporate"));
    let names = edge(&json!([{"secretRef": {"name": "corporate"}}]));
    let ca = secret("telemetry", "corporate", "Opaque", &json!({}), &json!({"ca.crt": corporate.pem}));
    let bench = TestAuthenticator::new(vec![fleet("telemetry", "edge", &names)], vec![ca]).await;
    bench.trust.apply(&own.published());
    let token = account_token("telemetry", "collector", "opamp.dev");
    bench.reviews.know(&token, "system:serviceaccount:telemetry:collector", &["opamp.dev"]);
    let issued = client().with(&[own.agent(|_| {})]);
    let member = client().with(&[corporate.client(|_| {})]);
    for (case, client) in [("account", bearer(&token)), ("certificate", issued), ("client CA", member)] {
        let principal = bench.principal(&client).await.unwrap();
        let expires = principal.expires.unwrap();
        for (moment, expected) in [(Timestamp::now(), true), (expires - Duration::from_secs(1), true), (expires, false)]
        {
            assert_eq!(bench.authenticator.is_valid(&principal, moment), expected, "{case}, {moment}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_refusals_for_a_fleet_publish_one_event() {
    let bench = bench().await;
    let old = json!({"token": "token-that-expired", "expiresAt": "2020-01-01T00:00:00Z"});
    bench.server.put("secrets", token_secret("telemetry", "old", Some("edge"), &old));
    tokio::time::sleep(Duration::from_secs(1)).await;
    for _ in 0..5 {
        assert_eq!(bench.authenticate(&bearer("token-that-expired")).await, "401");
        assert_eq!(bench.authenticate(&bearer("token-of-no_agents-here")).await, "401");
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let events = bench.events();
    assert_eq!(events.len(), 1);
    assert_eq!(events[0]["reason"], "CredentialRefused");
    assert_eq!(events[0]["regarding"]["name"], "edge");
    assert_eq!(events[0]["note"], "An agent was refused (EnrollmentToken): the credential has expired.");
}

#[tokio::test(start_paused = true)]
async fn reenrollment_event_contains_the_authentication_method() {
    let bench = bench().await;
    let principal = bench.principal(&bearer(TOKEN)).await.unwrap();
    let uid = InstanceUid::from_wire(&[7; 16]).unwrap();
    bench.authenticator.report_reenrollment(("telemetry", "edge"), uid, &principal.identity);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let note = "Agent 07070707-0707-0707-0707-070707070707 enrolled again (EnrollmentToken) because its certificate \
        had expired.";
    assert_eq!(bench.events()[0]["note"], note);
}

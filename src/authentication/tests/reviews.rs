//! Tests what the operator asks the API server, how often, and what happens while the API server is unavailable.

use std::time::Duration;

use serde_json::json;
use tokio::time::{advance, timeout};

use super::{TestAuthenticator, TestClient, account_token, bearer, fleet, jwt, token_reviews::Reviewing};

const ACCOUNT: &str = "serviceaccount:telemetry/collector";
const USER: &str = "system:serviceaccount:telemetry:collector";

async fn bench() -> TestAuthenticator {
    TestAuthenticator::new(vec![fleet("telemetry", "edge", &json!({})), fleet("shop", "till", &json!({}))], Vec::new())
        .await
}

/// Returns a different token for each number.
fn numbered(number: usize) -> String {
    let expires = opamp_server::now().wall.as_second() + 3_600;
    let claims = json!({"sub": USER, "aud": ["opamp.dev", "vault", "opamp.dev/shop", "opamp.dev/attic"],
        "exp": expires, "jti": number});
    jwt(&json!({"alg": "ES256"}), &claims)
}

#[tokio::test(start_paused = true)]
async fn token_review_checks_accepted_audiences_and_is_cached_for_10_seconds() {
    let bench = bench().await;
    let token = numbered(1);
    bench.reviews.know(&token, USER, &["opamp.dev", "vault"]);
    for second in 0..21 {
        assert_eq!(bench.authenticate(&bearer(&token)).await, ACCOUNT, "second {second}");
        advance(Duration::from_secs(1)).await;
    }
    let audiences = json!(["opamp.dev", "opamp.dev/shop", "opamp.dev/attic"]);
    assert_eq!(bench.reviews.take_audiences(), vec![audiences; 3]);
    bench.reviews.forget(&token);
    bench.until(&bearer(&token), "401").await;
    bench.reviews.know(&token, USER, &["opamp.dev"]);
    assert_eq!(bench.authenticate(&bearer(&token)).await, "401", "that is remembered too");
    advance(Duration::from_secs(10)).await;
    assert_eq!(bench.authenticate(&bearer(&token)).await, ACCOUNT);
}

#[tokio::test(start_paused = true)]
async fn concurrent_requests_with_the_same_token_share_one_token_review() {
    let bench = bench().await;
    let token = numbered(1);
    bench.reviews.know(&token, USER, &["opamp.dev"]);
    let client = bearer(&token);
    let answers = futures::future::join_all((0..200).map(|_| bench.authenticate(&client))).await;
    assert!(answers.iter().all(|answer| answer == ACCOUNT), "{answers:?}");
    assert_eq!(bench.reviews.take_audiences().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn failure_limit_bounds_token_reviews_per_address() {
    let bench = bench().await;
    let clients: Vec<_> = (0..300).map(|number| bearer(&numbered(number))).collect();
    let mut answers = futures::future::join_all(clients.iter().map(|client| bench.authenticate(client))).await;
    answers.sort();
    let asked = bench.reviews.take_audiences().len();
    assert!(asked <= 10 + 16, "ten failures and the concurrent reviews: {asked}");
    answers.dedup();
    assert_eq!(answers, ["401", "429"]);
}

#[tokio::test(start_paused = true)]
async fn disconnect_during_token_review_counts_as_authentication_failure() {
    let bench = bench().await;
    for number in 0..10 {
        let client = bearer(&numbered(number));
        assert!(timeout(Duration::from_millis(1), bench.authenticate(&client)).await.is_err(), "attempt {number}");
    }
    assert_eq!(bench.authenticate(&bearer(&numbered(10))).await, "429");
    assert_eq!(bench.reviews.take_audiences().len(), 10);
}

#[tokio::test(start_paused = true)]
async fn token_reviews_have_a_total_rate_limit() {
    let bench = bench().await;
    let mut codes = std::collections::BTreeMap::new();
    for number in 0..1_000_u32 {
        let [_, _, high, low] = number.to_be_bytes();
        let client = TestClient::from([10, 0, high, low])
            .with_authorization(&format!("Bearer {}", numbered(number.try_into().unwrap())));
        *codes.entry(bench.authenticate(&client).await).or_insert(0) += 1;
    }
    let asked = bench.reviews.take_audiences().len();
    // Each review advances the clock of the runtime by 2 ms.
    assert!((500..650).contains(&asked), "{asked}");
    assert_eq!((codes["401"], codes["503"]), (asked, 1_000 - asked));
}

#[tokio::test(start_paused = true)]
async fn cached_token_reviews_stay_valid_while_the_api_server_is_unavailable() {
    for (case, reviewing) in [
        ("it fails", Reviewing::Failing(500)),
        ("it is overloaded", Reviewing::Failing(429)),
        ("it forbids", Reviewing::Failing(403)),
        ("it is silent", Reviewing::Silent),
    ] {
        let bench = bench().await;
        let (known, new) = (numbered(1), numbered(2));
        bench.reviews.know(&known, USER, &["opamp.dev"]);
        bench.reviews.know(&new, USER, &["opamp.dev"]);
        assert_eq!(bench.authenticate(&bearer(&known)).await, ACCOUNT, "{case}");
        bench.reviews.set(reviewing);
        advance(Duration::from_secs(60)).await;
        assert_eq!(bench.authenticate(&bearer(&new)).await, "503", "{case}");
        bench.reviews.take_audiences();
        for _ in 0..20 {
            assert_eq!(bench.authenticate(&bearer(&known)).await, ACCOUNT, "{case}");
            assert_eq!(bench.authenticate(&bearer(&new)).await, "503", "{case}");
        }
        assert_eq!(bench.reviews.take_audiences().len(), 0, "{case}: no review for a second");
        bench.reviews.set(Reviewing::Well);
        bench.until(&bearer(&new), ACCOUNT).await;
    }
}

#[tokio::test(start_paused = true)]
async fn token_review_queue_timeout_does_not_count_as_api_server_outage() {
    let bench = bench().await;
    bench.reviews.set(Reviewing::Slow);
    let tokens: Vec<_> = (0..400).map(numbered).collect();
    tokens.iter().for_each(|token| bench.reviews.know(token, USER, &["opamp.dev"]));
    let clients: Vec<_> = tokens.iter().map(|token| bearer(token)).collect();
    let answers = futures::future::join_all(clients.iter().map(|client| bench.authenticate(client))).await;
    let accepted = answers.iter().filter(|answer| *answer == ACCOUNT).count();
    assert!((100..200).contains(&accepted), "16 at a time for two seconds: {accepted}");
    assert_eq!(bench.authenticate(&clients[399]).await, ACCOUNT, "the API server is asked again at once");
}

#[tokio::test(start_paused = true)]
async fn token_review_client_error_rejects_only_that_token() {
    let bench = bench().await;
    bench.reviews.set(Reviewing::Failing(413));
    assert_eq!(bench.authenticate(&bearer(&numbered(1))).await, "401");
    bench.reviews.set(Reviewing::Well);
    bench.reviews.know(&numbered(2), USER, &["opamp.dev"]);
    assert_eq!(bench.authenticate(&bearer(&numbered(2))).await, ACCOUNT);
}

#[tokio::test(start_paused = true)]
async fn token_review_covers_audiences_of_future_fleets() {
    let bench = TestAuthenticator::new(vec![fleet("telemetry", "edge", &json!({}))], Vec::new()).await;
    let token = numbered(1);
    bench.reviews.know(&token, USER, &["opamp.dev", "opamp.dev/shop"]);
    assert_eq!(bench.principal(&bearer(&token)).await.unwrap().audiences.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn token_review_contains_at_most_32_audiences() {
    let fleets: Vec<_> = (0..100).map(|number| fleet(&format!("n{number}"), "edge", &json!({}))).collect();
    let bench = TestAuthenticator::new(fleets, Vec::new()).await;
    let audiences: Vec<_> =
        std::iter::once("opamp.dev".into()).chain((0..100).map(|number| format!("opamp.dev/n{number}"))).collect();
    let expires = opamp_server::now().wall.as_second() + 3_600;
    let claims = json!({"sub": "system:serviceaccount:n7:collector", "aud": audiences, "exp": expires});
    assert_eq!(bench.authenticate(&bearer(&jwt(&json!({"alg": "RS256"}), &claims))).await, "401");
    assert_eq!(bench.reviews.take_audiences()[0].as_array().unwrap().len(), 32);
    assert_eq!(bench.authenticate(&bearer(&account_token("n7", "collector", "opamp.dev"))).await, "401", "unknown");
}

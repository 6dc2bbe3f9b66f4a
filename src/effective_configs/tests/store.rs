//! Tests the store against an in-memory API server.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use fake_api_server::{ApiServer, Reaction, Request, Verb};
use opamp::InstanceUid;
use opamp_operator_api::{ObjectKey, agent::NotStored};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    super::{EffectiveConfigStorageResult, Store, StoreObserver, SubmitResult},
    PREFIX, agent, draft, fleet, text,
};
use crate::kubernetes::{ApiRequests, RateLimits, Scope};

/// Records the notifications from the store.
#[derive(Default)]
struct Notifications {
    results: Mutex<Vec<EffectiveConfigStorageResult>>,
}

impl StoreObserver for Notifications {
    fn storage_finished(&self, result: EffectiveConfigStorageResult) {
        self.results.lock().push(result);
    }

    fn secrets_deleted(&self, _: &BTreeSet<ObjectKey>) {}

    fn space_available(&self, _: InstanceUid) {}
}

struct Bench {
    server: ApiServer,
    store: Store,
    notifications: Arc<Notifications>,
}

impl Bench {
    fn start(server: ApiServer, limits: RateLimits) -> Self {
        // The watch never delivers an event, so the store knows only the list and its own writes.
        server.whenever(|request| request.verb == Verb::Watch, Reaction::LoseRequest);
        let store = Store::new(Scope::All, ApiRequests::new(limits));
        let notifications = Arc::new(Notifications::default());
        let observer = Arc::clone(&notifications) as Arc<dyn StoreObserver>;
        tokio::spawn(store.clone().run(server.client(), server.client().into(), observer));
        Self { server, store, notifications }
    }

    fn with(server: ApiServer) -> Self {
        Self::start(server, RateLimits::default())
    }

    fn put(&self, number: usize, by: usize) -> SubmitResult {
        let text = text(&[("", &format!("number: {number}\n"))]);
        self.store.put(agent(by), &text, &fleet(), &[])
    }

    /// Waits until the store has sent this number of notifications, and returns them.
    async fn notifications(&self, agents: usize) -> Vec<EffectiveConfigStorageResult> {
        while self.notifications.results.lock().len() < agents {
            pass().await;
        }
        std::mem::take(&mut self.notifications.results.lock())
    }

    /// Waits until the store has listed all Secrets.
    async fn listed(&self) {
        while self.store.stored().is_none() {
            pass().await;
        }
    }

    /// Returns the requests since the last call, except lists and watches.
    fn writes(&self) -> Vec<String> {
        let mut requests = self.server.take_requests();
        requests.retain(|request| !matches!(request.verb, Verb::List | Verb::Watch));
        requests.iter().map(|request| format!("{} {}", request.method, request.path)).collect()
    }
}

/// Advances the paused clock of the runtime. This takes no real time.
async fn pass() {
    sleep(Duration::from_millis(10)).await;
}

fn name(number: usize) -> Arc<str> {
    draft(number).key.name.as_str().into()
}

fn result(by: usize, number: usize, not_stored: Option<NotStored>) -> EffectiveConfigStorageResult {
    EffectiveConfigStorageResult { agent: agent(by), secret: name(number), not_stored }
}

fn path(number: usize) -> String {
    format!("/api/v1/namespaces/telemetry/secrets/{}", name(number))
}

const CREATE: &str = "POST /api/v1/namespaces/telemetry/secrets";

#[tokio::test(start_paused = true)]
async fn agents_with_the_same_effective_config_share_one_secret() {
    let bench = Bench::with(ApiServer::default());
    for by in 0..500 {
        assert_eq!(bench.put(1, by), SubmitResult::Queued(name(1)));
    }
    let notifications = bench.notifications(500).await;
    assert!(notifications.iter().all(|result| *result.secret == *name(1) && result.not_stored.is_none()));
    assert_eq!(bench.writes(), [CREATE]);
    assert_eq!(bench.put(1, 501), SubmitResult::AlreadyStored(name(1)));
    let secrets = bench.server.list("secrets");
    assert_eq!(secrets.len(), 1);
    assert!(secrets[0]["metadata"]["name"].as_str().is_some_and(|name| name.starts_with(PREFIX)));
}

#[tokio::test(start_paused = true)]
async fn secret_written_by_another_replica_is_reused() {
    let server = ApiServer::default();
    server.put("secrets", draft(1).secret);
    let bench = Bench::with(server);
    bench.put(1, 1);
    assert_eq!(bench.notifications(1).await, [result(1, 1, None)]);
    assert_eq!(bench.writes(), [""; 0], "the list has shown it");
    // Another replica creates this Secret after the list, and the watch has not delivered it yet.
    bench.server.put("secrets", draft(2).secret);
    bench.put(2, 2);
    assert_eq!(bench.notifications(1).await, [result(2, 2, None)]);
    assert_eq!(bench.writes(), [CREATE.to_owned(), format!("GET {}", path(2))]);
}

#[tokio::test(start_paused = true)]
async fn secret_with_different_content_is_not_referenced() {
    let bench = Bench::with(ApiServer::default());
    bench.listed().await;
    let mut other = serde_json::to_value(draft(1).secret).expect("JSON");
    other["data"] = serde_json::json!({"config": "b3RoZXI="});
    bench.server.put("secrets", other);
    bench.put(1, 1);
    assert_eq!(bench.notifications(1).await, [result(1, 1, Some(NotStored::Refused))]);
}

#[tokio::test(start_paused = true)]
async fn secret_write_is_retried_while_the_api_server_is_overloaded() {
    let bench = Bench::with(ApiServer::default());
    for code in [429, 503, 504] {
        bench.server.once(Request::is_write, Reaction::fail(code));
    }
    bench.put(1, 1);
    assert_eq!(bench.notifications(1).await, [result(1, 1, None)]);
    assert_eq!(bench.writes(), [CREATE; 4]);
}

#[tokio::test(start_paused = true)]
async fn forbidden_secret_write_is_reported_and_retried() {
    let bench = Bench::with(ApiServer::default());
    bench.server.once(Request::is_write, Reaction::fail(403));
    bench.put(1, 1);
    let notifications = bench.notifications(2).await;
    assert_eq!(notifications, [result(1, 1, Some(NotStored::Refused)), result(1, 1, None)]);
}

#[tokio::test(start_paused = true)]
async fn effective_config_writes_respect_the_rate_limit() {
    let bench = Bench::start(ApiServer::default(), RateLimits { per_second: 10, burst: 20 });
    let start = Instant::now();
    for number in 0..60 {
        bench.put(number, number);
    }
    bench.notifications(60).await;
    let took = start.elapsed().as_secs_f64();
    assert!((4.0..6.0).contains(&took), "20 at once and 10 a second: {took}");
}

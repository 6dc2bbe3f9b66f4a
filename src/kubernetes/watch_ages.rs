//! Tracks how long ago the API server last opened each watch. This is the age of the replica's data.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use http::Request;
use kube::{Client, client::Body};
use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, gauge::ConstGauge},
};
use tokio::time::Instant;

/// A watch that is older has failed.
const HEALTHY_AGE: Duration = Duration::from_secs(40);

/// The ages of all open watches. Clones share them.
///
/// A healthy watch is opened again every half minute, so its age stays below that.
#[derive(Clone, Debug, Default)]
pub struct WatchAges {
    watches: Arc<Mutex<Vec<Weak<WatchAge>>>>,
}

#[derive(Debug)]
struct WatchAge {
    resource: String,
    opened_at: Mutex<Instant>,
}

impl WatchAges {
    /// Returns a client for one watch of `resource`, such as `secrets`. The client records when the server opens the
    /// watch, which kube's watcher does not report. The watch has an age until the client is dropped.
    pub(super) fn track(&self, resource: &str, client: Client) -> Client {
        let age = Arc::new(WatchAge { resource: resource.into(), opened_at: Mutex::new(Instant::now()) });
        self.watches.lock().retain(|watch| watch.strong_count() > 0);
        self.watches.lock().push(Arc::downgrade(&age));
        let send = move |request: Request<Body>| {
            let client = client.clone();
            let age = Arc::clone(&age);
            async move {
                let is_watch = request.uri().query().unwrap_or_default().split('&').any(|pair| pair == "watch=true");
                let response = client.send(request).await?;
                if is_watch && response.status().is_success() {
                    *age.opened_at.lock() = Instant::now();
                }
                Ok::<_, kube::Error>(response)
            }
        };
        Client::new(tower::service_fn(send), "")
    }

    /// Returns the age of the watches of these resources, if one of them has failed.
    #[must_use]
    pub fn outage(&self, resources: &[&str]) -> Option<Duration> {
        let ages = self.max_ages();
        resources.iter().filter_map(|resource| ages.get(*resource).copied()).max().filter(|age| *age > HEALTHY_AGE)
    }

    /// Returns the maximum age for each resource, over all namespaces and selectors.
    fn max_ages(&self) -> BTreeMap<String, Duration> {
        let mut max_ages = BTreeMap::new();
        for watch in self.watches.lock().iter().filter_map(Weak::upgrade) {
            let max_age: &mut Duration = max_ages.entry(watch.resource.clone()).or_default();
            *max_age = watch.opened_at.lock().elapsed().max(*max_age);
        }
        max_ages
    }
}

impl Collector for WatchAges {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let help = "Time since the API server last opened the watch of a resource; healthy below 35 s";
        let mut family = encoder.encode_descriptor("watch_age_seconds", help, None, MetricType::Gauge)?;
        for (resource, age) in self.max_ages() {
            ConstGauge::new(age.as_secs_f64()).encode(family.encode_family(&[("resource", resource)])?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use fake_api_server::{ApiServer, Reaction};
    use prometheus_client::{encoding::text::encode, registry::Registry};
    use tokio::time::advance;

    use super::*;

    fn server(status: u16) -> Client {
        let server = ApiServer::default();
        server.whenever(move |_| status != 200, Reaction::fail(status));
        server.client()
    }

    async fn request(client: &Client, query: &str) {
        client.send(Request::get(format!("/api/v1/secrets?{query}")).body(Body::empty()).unwrap()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_successfully_opened_watch_resets_its_age() {
        for (query, status, age) in
            [("limit=500", 200, 9), ("watch=true", 503, 9), ("unwatch=true", 200, 9), ("a=7&watch=true", 200, 0)]
        {
            let ages = WatchAges::default();
            let client = ages.track("secrets", server(status));
            advance(Duration::from_secs(9)).await;
            request(&client, query).await;
            assert_eq!(ages.max_ages()["secrets"].as_secs(), age, "{query}, {status}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn watch_age_is_that_of_the_oldest_active_watch() {
        let ages = WatchAges::default();
        let (shop, bank) = (ages.track("secrets", server(200)), ages.track("secrets", server(200)));
        advance(Duration::from_secs(20)).await;
        request(&shop, "watch=true").await;
        assert_eq!(ages.max_ages()["secrets"].as_secs(), 20);
        for (ended, expected) in [(bank, Some(3)), (shop, None)] {
            drop(ended);
            advance(Duration::from_secs(3)).await;
            assert_eq!(ages.max_ages().get("secrets").map(Duration::as_secs), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn watch_that_is_not_opened_again_means_an_outage() {
        let ages = WatchAges::default();
        let _open = ages.track("agents", server(503));
        for expected in [None, Some(Duration::from_secs(70))] {
            advance(Duration::from_secs(35)).await;
            assert_eq!((ages.outage(&["agents"]), ages.outage(&["secrets"])), (expected, None));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn exports_watch_age_in_seconds() {
        let ages = WatchAges::default();
        let _open = ages.track("agents", server(200));
        advance(Duration::from_millis(2_500)).await;
        let mut registry = Registry::default();
        registry.sub_registry_with_prefix("opamp_operator").register_collector(Box::new(ages));
        let mut text = String::new();
        encode(&mut text, &registry).expect("text");
        assert!(text.contains("opamp_operator_watch_age_seconds{resource=\"agents\"} 2.5"), "{text}");
    }
}

//! Opens watches. Logs when a watch breaks and when it works again, and tracks the age of each watch.

use std::{
    fmt::Debug,
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use futures::{
    Stream, StreamExt as _,
    stream::{BoxStream, repeat_with, select_all},
};
use k8s_openapi::NamespaceResourceScope;
use kube::{
    Api, Client, Config, Resource,
    core::DeserializeGuard,
    runtime::{
        WatchStreamExt as _,
        watcher::{self, Event, watcher},
    },
};
use opamp::memory::MemoryBudget;
use opamp_operator_api::ObjectKey;
use opamp_operator_core::events::{Severity, Transition};
use parking_lot::Mutex;
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::{
    Scope, WatchAges, WatchBackoff, WatchNamespace,
    client::{configure_for_watches, following_its_clock},
    error::describe_watch,
    events::Publisher,
    responses::pruning,
    unreadable::{Kept, ObjectDecoder, RawObject, Unreadable},
    watch_config,
};

/// A broken watch fails again within this time. After a longer time without errors, it has recovered, even if it has
/// delivered no event.
const RECOVERED_AFTER: Duration = Duration::from_secs(60);

/// How often a watch checks whether an object that exceeded the memory budget fits. It then lists all objects again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);

/// A namespaced kind that the operator can watch.
pub trait Watchable:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned + Send + Sync + 'static
{
}

impl<K> Watchable for K where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + Sync
        + 'static
{
}

/// A client for watches, which notices if the server stops responding. Clones share their connections and ages.
#[derive(Clone)]
pub struct WatchClient {
    /// Each watch prunes the responses itself, because it remembers the size of its pages.
    unpruned: Client,
    client: Client,
    ages: WatchAges,
    budget: MemoryBudget,
    /// Reports unreadable objects to their authors.
    publisher: Option<Publisher>,
    unreadable: Gauge,
}

impl From<Client> for WatchClient {
    fn from(client: Client) -> Self {
        // A replica accepts agents after its first lists. Its clock must be right by then.
        let client = following_its_clock(client);
        Self {
            client: pruning(client.clone()),
            unpruned: client,
            ages: WatchAges::default(),
            budget: MemoryBudget::unlimited(),
            publisher: None,
            unreadable: Gauge::default(),
        }
    }
}

impl WatchClient {
    /// Creates a client with suitable timeouts for watches. `replica` is the source of its events.
    pub fn new(config: &Config, budget: MemoryBudget, replica: &str) -> Result<Self, kube::Error> {
        let watches = Self::from(Client::try_from(configure_for_watches(config))?);
        Ok(Self { budget, publisher: Some(Publisher::new(watches.client.clone(), replica)), ..watches })
    }

    /// Returns the budget that pays for watched objects, and for what their readers make of them.
    #[must_use]
    pub fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Registers the metrics of all watches.
    pub fn register_metrics(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(self.ages.clone()));
        let help = "Objects that this replica cannot decode, or that exceed the memory share of their namespace";
        registry.register("unreadable_objects", help, self.unreadable.clone());
    }

    /// Returns the client. Use it for reads that belong to a watch.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the ages of the watches.
    #[must_use]
    pub fn ages(&self) -> &WatchAges {
        &self.ages
    }

    /// Watches one namespace, or all, until the stream is dropped. `None` reports an error, after which the watch is
    /// retried. An unreadable object is reported in the log and in an event, and arrives with only its identity.
    #[must_use]
    pub fn watch<K: Watchable>(
        &self,
        part: Option<&str>,
        config: watcher::Config,
        kept: Kept,
    ) -> BoxStream<'static, Option<Event<DeserializeGuard<K>>>> {
        let client = self.ages.track(&K::plural(&()), pruning(self.unpruned.clone()));
        let api: Api<RawObject<K>> = api_for(client, part);
        let decoder = Arc::new(Mutex::new(ObjectDecoder::new(kept, self.budget.clone())));
        let checked = Arc::clone(&decoder);
        let gauge = Arc::new(GaugeShare::new(&self.unreadable));
        let from_new_list = move || {
            let list_again = wait_for_room(Arc::clone(&checked), Arc::clone(&gauge));
            log_outages(api.clone(), config.clone()).take_until(list_again)
        };
        let publisher = self.publisher.clone();
        let decode =
            move |event| decoder.lock().decode(event, |object, fault| report(object, fault, publisher.clone()));
        repeat_with(from_new_list).flatten().map(move |event| event.map(&decode)).boxed()
    }

    /// Watches one object by name, so that no other object is read. Yields the object after each list and each change,
    /// or `None` if it does not exist. An unreadable object is empty. The operator's own objects use [`Kept::Summary`],
    /// so that no tenant can displace them.
    #[must_use]
    pub fn watch_object<K: Watchable + Default>(&self, key: &ObjectKey, kept: Kept) -> BoxStream<'static, Option<K>> {
        let config = watch_config().fields(&format!("metadata.name={}", key.name));
        let mut listed = None;
        let state = move |event: Option<_>| {
            match or_empty(event?) {
                Event::Init => listed = None,
                Event::InitApply(object) => listed = Some(object),
                Event::InitDone => return Some(listed.take()),
                Event::Apply(object) => return Some(Some(object)),
                Event::Delete(_) => return Some(None),
            }
            None
        };
        self.watch(Some(&key.namespace), config, kept).map(state).filter_map(ready).boxed()
    }

    /// Watches all objects of a kind in scope, like [`Self::watch`]. Each event comes with its part of the scope, for
    /// [`super::ObjectCache::apply`].
    #[must_use]
    pub fn watch_guarded<K: Watchable>(
        &self,
        scope: &Scope,
        config: &watcher::Config,
        kept: Kept,
    ) -> BoxStream<'static, (WatchNamespace, Event<DeserializeGuard<K>>)> {
        let watches = scope.parts().into_iter().map(|part| {
            let events = self.watch(part.as_deref(), config.clone(), kept);
            events.filter_map(move |event| ready(event.map(|event| (part.clone(), event)))).boxed()
        });
        select_all(watches).boxed()
    }

    /// Like [`Self::watch_guarded`], but an unreadable object is empty. Its reader then treats it as invalid.
    #[must_use]
    pub fn watch_scope<K: Watchable + Default>(
        &self,
        scope: &Scope,
        config: &watcher::Config,
        kept: Kept,
    ) -> BoxStream<'static, (WatchNamespace, Event<K>)> {
        self.watch_guarded(scope, config, kept).map(|(part, event)| (part, or_empty(event))).boxed()
    }
}

/// Replaces an unreadable object with one that has nothing but its identity.
pub fn or_empty<K: Resource + Default>(event: Event<DeserializeGuard<K>>) -> Event<K> {
    map_event(event, |object| {
        object.0.unwrap_or_else(|unreadable| {
            let mut empty = K::default();
            *empty.meta_mut() = unreadable.metadata;
            empty
        })
    })
}

/// Converts the object of an event.
pub fn map_event<A, B>(event: Event<A>, convert: impl FnOnce(A) -> B) -> Event<B> {
    match event {
        Event::Init => Event::Init,
        Event::InitApply(object) => Event::InitApply(convert(object)),
        Event::InitDone => Event::InitDone,
        Event::Apply(object) => Event::Apply(convert(object)),
        Event::Delete(object) => Event::Delete(convert(object)),
    }
}

/// Runs kube's watcher. The log has one line when an outage begins and one when it ends, not one for each retry.
fn log_outages<K: Watchable>(api: Api<K>, config: watcher::Config) -> impl Stream<Item = Option<Event<K>>> {
    let path = api.resource_url().to_owned();
    let mut failed_at = None;
    #[expect(clippy::disallowed_methods, reason = "the objects are raw, so none can fail to decode")]
    let events = watcher(api, config).backoff(WatchBackoff);
    events.map(move |event| {
        match &event {
            Err(error) if record_failure(&mut failed_at) => {
                tracing::warn!(path, error = describe_watch(error), "watch failed; retrying");
            }
            Ok(Event::InitApply(_) | Event::InitDone | Event::Apply(_) | Event::Delete(_)) if failed_at.is_some() => {
                tracing::info!(path, "watch works again");
                failed_at = None;
            }
            // `Init` comes before the request to the server, so it does not show that the watch works.
            Ok(_) | Err(_) => {}
        }
        event.ok()
    })
}

/// Keeps the metric up to date. Returns when an object that did not fit into the budget would fit.
async fn wait_for_room(decoder: Arc<Mutex<ObjectDecoder>>, gauge: Arc<GaugeShare>) {
    loop {
        sleep(RECHECK_INTERVAL).await;
        let decoder = decoder.lock();
        gauge.set(decoder.unreadable());
        if decoder.has_room_again() {
            return;
        }
    }
}

/// The part of a gauge that one watch contributes, until it ends.
struct GaugeShare {
    gauge: Gauge,
    share: AtomicI64,
}

impl GaugeShare {
    fn new(gauge: &Gauge) -> Self {
        Self { gauge: gauge.clone(), share: AtomicI64::new(0) }
    }

    fn set(&self, count: usize) {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        self.gauge.inc_by(count - self.share.swap(count, Ordering::Relaxed));
    }
}

impl Drop for GaugeShare {
    fn drop(&mut self) {
        self.set(0);
    }
}

fn report<K: Watchable>(object: &RawObject<K>, fault: &Unreadable, publisher: Option<Publisher>) {
    tracing::warn!(kind = %K::kind(&()), object = %ObjectKey::of(object), error = %fault, "cannot read an object");
    let Some(publisher) = publisher else { return };
    let about = object.object_ref(&());
    let event = Transition { severity: Severity::Warning, reason: "Unreadable", note: fault.to_string() };
    tokio::spawn(async move { publisher.publish(&about, vec![event]).await });
}

/// Records the time of an error. Returns whether it is the first error of an outage.
fn record_failure(failed_at: &mut Option<Instant>) -> bool {
    failed_at.replace(Instant::now()).is_none_or(|previous| previous.elapsed() >= RECOVERED_AFTER)
}

fn api_for<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(
    client: Client,
    part: Option<&str>,
) -> Api<K> {
    match part {
        Some(namespace) => Api::namespaced(client, namespace),
        None => Api::all(client),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn error_after_a_minute_without_errors_begins_a_new_outage() {
        let mut failed_at = None;
        for (pause, is_first) in [(0, true), (1, false), (34, false), (34, false), (60, true)] {
            tokio::time::advance(Duration::from_secs(pause)).await;
            assert_eq!(record_failure(&mut failed_at), is_first, "{pause}");
        }
    }
}

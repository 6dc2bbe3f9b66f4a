//! Opens watches. Logs when a watch breaks and when it works again, and tracks the age of each watch.

use std::{fmt::Debug, future::ready, time::Duration};

use futures::{
    StreamExt as _,
    stream::{BoxStream, select_all},
};
use k8s_openapi::NamespaceResourceScope;
use kube::{
    Api, Client, Config, Resource,
    runtime::{
        WatchStreamExt as _,
        watcher::{self, Event, watcher},
    },
};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::{
    ObjectKey, Scope, WatchAges, WatchBackoff, WatchNamespace, client::configure_for_watches, error::describe_watch,
    watch_config,
};

/// A broken watch fails again within this time. After a longer time without errors, it has recovered, even if it has
/// delivered no event.
const RECOVERED_AFTER: Duration = Duration::from_secs(60);

/// A client for watches, which notices if the server stops responding. Clones share their connections and ages.
#[derive(Clone)]
pub struct WatchClient {
    client: Client,
    ages: WatchAges,
}

impl From<Client> for WatchClient {
    fn from(client: Client) -> Self {
        Self { client, ages: WatchAges::default() }
    }
}

impl WatchClient {
    /// Creates a client with suitable timeouts for watches.
    pub fn new(config: &Config) -> Result<Self, kube::Error> {
        Client::try_from(configure_for_watches(config)).map(Self::from)
    }

    /// Returns the client. Use it for reads that belong to a watch, and to create the `Api` for [`Self::watch`].
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the ages of the watches.
    #[must_use]
    pub fn ages(&self) -> &WatchAges {
        &self.ages
    }

    /// Watches until the stream is dropped. `None` reports an error, after which the watch is retried. The log has one
    /// line when an outage begins and one when it ends, not one for each retry. `api` must use [`Self::client`].
    #[must_use]
    pub fn watch<K>(&self, api: Api<K>, config: watcher::Config) -> BoxStream<'static, Option<Event<K>>>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
        K: Clone + Debug + DeserializeOwned + Send + 'static,
    {
        let (path, namespace) = (api.resource_url().to_owned(), api.namespace().map(str::to_owned));
        let api = api_for(self.ages.track(&K::plural(&()), api.into_client()), namespace.as_deref());
        let mut failed_at = None;
        watcher(api, config)
            .backoff(WatchBackoff)
            .map(move |event| {
                match &event {
                    Err(error) if record_failure(&mut failed_at) => {
                        tracing::warn!(path, error = describe_watch(error), "watch failed; retrying");
                    }
                    Ok(Event::InitApply(_) | Event::InitDone | Event::Apply(_) | Event::Delete(_))
                        if failed_at.is_some() =>
                    {
                        tracing::info!(path, "watch works again");
                        failed_at = None;
                    }
                    // `Init` comes before the request to the server, so it does not show that the watch works.
                    Ok(_) | Err(_) => {}
                }
                event.ok()
            })
            .boxed()
    }

    /// Watches one object by name, so that no other object is read. Yields the object after each list and each change,
    /// or `None` if it does not exist.
    #[must_use]
    pub fn watch_object<K>(&self, key: &ObjectKey) -> BoxStream<'static, Option<K>>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
        K: Clone + Debug + DeserializeOwned + Send + 'static,
    {
        let config = watch_config().fields(&format!("metadata.name={}", key.name));
        let mut listed = None;
        let state = move |event: Option<_>| {
            match event? {
                Event::Init => listed = None,
                Event::InitApply(object) => listed = Some(object),
                Event::InitDone => return Some(listed.take()),
                Event::Apply(object) => return Some(Some(object)),
                Event::Delete(_) => return Some(None),
            }
            None
        };
        self.watch(Api::namespaced(self.client.clone(), &key.namespace), config).map(state).filter_map(ready).boxed()
    }

    /// Watches all objects of a kind in scope, like [`Self::watch`]. Each event comes with its part of the scope, for
    /// [`super::ObjectCache::apply`].
    #[must_use]
    pub fn watch_scope<K>(
        &self,
        scope: &Scope,
        config: &watcher::Config,
    ) -> BoxStream<'static, (WatchNamespace, Event<K>)>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
        K: Clone + Debug + DeserializeOwned + Send + 'static,
    {
        let watches = scope.parts().into_iter().map(|part| {
            let events = self.watch(api_for(self.client.clone(), part.as_deref()), config.clone());
            events.filter_map(move |event| ready(event.map(|event| (part.clone(), event)))).boxed()
        });
        select_all(watches).boxed()
    }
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

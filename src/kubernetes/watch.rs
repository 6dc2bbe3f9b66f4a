//! Opens watches. Logs when a watch breaks and when it works again, and tracks the age of each watch.

use std::{fmt::Debug, future::ready};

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

use super::{
    ObjectKey, Scope, WatchAges, WatchBackoff, WatchNamespace, client::configure_for_watches, error::describe_watch,
    watch_config,
};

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
        let mut is_broken = false;
        watcher(api, config)
            .backoff(WatchBackoff)
            .map(move |event| {
                match &event {
                    Err(error) if !is_broken => {
                        tracing::warn!(path, error = describe_watch(error), "watch failed; retrying");
                        is_broken = true;
                    }
                    Ok(Event::InitApply(_) | Event::InitDone | Event::Apply(_) | Event::Delete(_)) if is_broken => {
                        tracing::info!(path, "watch works again");
                        is_broken = false;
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

fn api_for<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(
    client: Client,
    part: Option<&str>,
) -> Api<K> {
    match part {
        Some(namespace) => Api::namespaced(client, namespace),
        None => Api::all(client),
    }
}

//! Opens watches. Logs when a watch breaks and when it works again, and tracks the age of each watch.

use std::{fmt::Debug, future::ready, pin::Pin, task};

use futures::{
    StreamExt as _,
    stream::{BoxStream, select_all},
};
use http::{Request, Response};
use k8s_openapi::NamespaceResourceScope;
use kube::{
    Api, Client, Config, Resource,
    client::{Body, ClientBuilder},
    runtime::{
        WatchStreamExt as _,
        watcher::{self, Event, watcher},
    },
};
use serde::de::DeserializeOwned;
use tower::{Service, layer::layer_fn};

use super::{
    ObjectKey, Scope, WatchAges, WatchBackoff, WatchNamespace, client::configure_for_watches, error::describe_watch,
    watch_ages::WatchTarget, watch_config,
};

/// A client for watches, which notices if the server stops responding. Clones share their connections and ages.
#[derive(Clone)]
pub struct WatchClient {
    client: Client,
    ages: WatchAges,
}

impl From<Client> for WatchClient {
    /// Wraps an existing client. The ages of its watches are not updated.
    fn from(client: Client) -> Self {
        Self { client, ages: WatchAges::default() }
    }
}

impl WatchClient {
    /// Creates a client with suitable timeouts for watches.
    pub fn new(config: &Config) -> Result<Self, kube::Error> {
        let ages = WatchAges::default();
        let builder = ClientBuilder::try_from(configure_for_watches(config))?;
        let client = builder.with_layer(&layer_fn(|inner| WatchAgeService { inner, ages: ages.clone() })).build();
        Ok(Self { client, ages })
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
        K: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
    {
        let open = self.ages.open(WatchTarget::new(api.resource_url(), &config));
        let mut is_broken = false;
        watcher(api, config)
            .backoff(WatchBackoff)
            .map(move |event| {
                match &event {
                    Err(error) if !is_broken => {
                        tracing::warn!(path = open.path(), error = describe_watch(error), "watch failed; retrying");
                        is_broken = true;
                    }
                    Ok(Event::InitApply(_) | Event::InitDone | Event::Apply(_) | Event::Delete(_)) if is_broken => {
                        tracing::info!(path = open.path(), "watch works again");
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
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
            + Clone
            + Debug
            + DeserializeOwned
            + Send
            + 'static,
    {
        let watches = scope.parts().into_iter().zip(scope.apis::<K>(&self.client)).map(|(part, api)| {
            let events = self.watch(api, config.clone());
            events.filter_map(move |event| ready(event.map(|event| (part.clone(), event)))).boxed()
        });
        select_all(watches).boxed()
    }
}

/// Records each watch that the server opens. kube's watcher does not report when it opens a watch again.
struct WatchAgeService<S> {
    inner: S,
    ages: WatchAges,
}

impl<S, B> Service<Request<Body>> for WatchAgeService<S>
where
    S: Service<Request<Body>, Response = Response<B>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut task::Context<'_>) -> task::Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let target = WatchTarget::from_request(request.uri());
        let ages = self.ages.clone();
        let response = self.inner.call(request);
        Box::pin(async move {
            let response = response.await?;
            if let Some(target) = target.filter(|_| response.status().is_success()) {
                ages.record_opened(&target);
            }
            Ok(response)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, time::Duration};

    use http::StatusCode;
    use tokio::time::advance;

    use super::*;

    const SELECTORS: &str =
        "resourceVersion=7&labelSelector=a+in+%28b%2C+c%29&fieldSelector=type%3Dopamp.dev%2Fenrollment-token";

    #[tokio::test(start_paused = true)]
    async fn only_a_successfully_opened_watch_resets_its_age() {
        let ages = WatchAges::default();
        let tokens = watcher::Config::default().fields("type=opamp.dev/enrollment-token").labels("a in (b, c)");
        let _open = ages.open(WatchTarget::new("/api/v1/secrets", &tokens));
        for (query, code, is_heard) in [
            ("limit=500", 200, false),
            (&*format!("{SELECTORS}&watch=true"), 503, false),
            (&*format!("{SELECTORS}&unwatch=true"), 200, false),
            ("resourceVersion=7&watch=true", 200, false),
            ("fieldSelector=type%3Dopamp.dev%2Fother&watch=true", 200, false),
            (&*format!("{SELECTORS}&watch=true"), 200, true),
        ] {
            advance(Duration::from_secs(9)).await;
            let inner = tower::service_fn(|_| async move {
                let mut response = Response::new(());
                *response.status_mut() = StatusCode::from_u16(code).expect("a code");
                Ok::<_, Infallible>(response)
            });
            let mut service = WatchAgeService { inner, ages: ages.clone() };
            let request = Request::get(format!("/api/v1/secrets?{query}")).body(Body::empty()).expect("a request");
            service.call(request).await.expect("a response");
            assert_eq!(ages.max_ages()["secrets"].is_zero(), is_heard, "{query}, {code}");
        }
    }
}

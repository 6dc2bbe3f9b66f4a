//! Finds, watches and changes objects in the cluster.
//!
//! Without `--namespace`, commands that only read search all namespaces. Commands that write use the namespace
//! of the context, so that they cannot change another team's object with the same name.

use std::{env, fmt::Debug, path::PathBuf, sync::Arc};

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, future::ready, stream::BoxStream};
use k8s_openapi::NamespaceResourceScope;
use kube::{
    Api, Client, Config, Resource, ResourceExt as _,
    api::{GetParams, ListParams, ObjectList, Patch, PatchParams, Request},
    config::{KubeConfigOptions, Kubeconfig},
    runtime::{WatchStreamExt as _, reflector, watcher},
};
use opamp::{InstanceUid, reports::Attributes};
use opamp_operator_api::{agent::Agent, agent_fleet::AgentFleet};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use crate::{
    listing::{Item, Listing},
    table::{lacks_objects, members_without_object},
    terminal::note,
};

/// Flux removes the fields of all managers whose names begin with `kubectl`.
const FIELD_MANAGER: &str = "opamp-plugin";
/// The page size of kubectl.
const PAGE_SIZE: u32 = 500;
/// A conflict usually comes from a status update, so the next attempt succeeds.
const PATCH_ATTEMPTS: usize = 10;

#[derive(clap::Args)]
#[command(next_help_heading = "Cluster options")]
pub(crate) struct ClusterArguments {
    /// The namespace. Default: all for commands that only read, otherwise the namespace of the context.
    #[arg(short, long, global = true)]
    pub namespace: Option<String>,
    /// Use all namespaces, and fail if that is not permitted.
    #[arg(short = 'A', long, global = true)]
    all_namespaces: bool,
    /// The namespace of the operator, for the page and for agents without an object.
    #[arg(long, global = true, value_name = "NAMESPACE", default_value = "opamp-system")]
    operator_namespace: String,
    /// The kubeconfig context.
    #[arg(long, global = true)]
    context: Option<String>,
    /// The kubeconfig file.
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

impl ClusterArguments {
    /// Returns whether anything names a cluster. It may still be unreachable.
    pub fn is_configured(&self) -> bool {
        let is_set = |name| env::var_os(name).is_some_and(|value| !value.is_empty());
        self.kubeconfig.is_some()
            || self.context.is_some()
            || ["KUBECONFIG", "KUBERNETES_SERVICE_HOST"].into_iter().any(is_set)
            || env::home_dir().is_some_and(|home| home.join(".kube/config").exists())
    }
}

pub(crate) trait NamespacedKind:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned + Send + Sync + 'static
{
}

impl<K> NamespacedKind for K where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + Sync
        + 'static
{
}

pub(crate) struct Cluster<'a> {
    pub client: Client,
    arguments: &'a ClusterArguments,
}

impl<'a> Cluster<'a> {
    pub async fn connect(arguments: &'a ClusterArguments) -> Result<Self> {
        let options = KubeConfigOptions { context: arguments.context.clone(), ..KubeConfigOptions::default() };
        let config = match (&arguments.kubeconfig, &arguments.context) {
            (Some(file), _) => Config::from_custom_kubeconfig(Kubeconfig::read_from(file)?, &options).await?,
            (None, Some(_)) => Config::from_kubeconfig(&options).await?,
            (None, None) => Config::infer().await?,
        };
        Ok(Self::new(config.try_into()?, arguments))
    }

    pub fn new(client: Client, arguments: &'a ClusterArguments) -> Self {
        Self { client, arguments }
    }

    pub fn namespace(&self) -> &str {
        self.arguments.namespace.as_deref().unwrap_or_else(|| self.client.default_namespace())
    }

    /// Returns the API for a command that writes.
    pub fn writable<K: NamespacedKind>(&self) -> Result<Api<K>> {
        ensure!(!self.arguments.all_namespaces, "this command works in one namespace; use -n instead of -A");
        Ok(Api::namespaced(self.client.clone(), self.namespace()))
    }

    /// Returns the API for a command that writes, and that accepts `--all-namespaces`.
    pub fn requested<K: NamespacedKind>(&self) -> Api<K> {
        self.writable().unwrap_or_else(|_| Api::all(self.client.clone()))
    }

    /// Returns the API for a command that only reads.
    pub async fn readable<K: NamespacedKind>(&self) -> Result<Api<K>> {
        let ClusterArguments { namespace, all_namespaces, .. } = self.arguments;
        if namespace.is_none() || *all_namespaces {
            if let Some(api) = self.everywhere().await? {
                return Ok(api);
            }
            ensure!(!all_namespaces, "you may not list {} in all namespaces; use -n instead of -A", K::plural(&()));
            note(&format!("You may not list {} in all namespaces. Using {}.", K::plural(&()), self.namespace()));
        }
        self.writable()
    }

    /// Returns the API for all namespaces, if the user may list them.
    pub async fn everywhere<K: NamespacedKind>(&self) -> Result<Option<Api<K>>> {
        let api = Api::all(self.client.clone());
        let request = Request::new(api.resource_url()).list_metadata(&ListParams::default().limit(1))?;
        // The first object may be undecodable.
        match self.client.request(request).await {
            Ok(IgnoredAny) => Ok(Some(api)),
            Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
            Err(kube::Error::Api(status)) if status.code == 404 => {
                bail!("the cluster does not know the kind {}; install opamp-operator", K::kind(&()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the API for the namespace of an object.
    pub fn beside<K: NamespacedKind>(&self, object: &impl Resource) -> Api<K> {
        Api::namespaced(self.client.clone(), &object.namespace().unwrap_or_default())
    }

    /// Returns the API for the namespace of the operator. It does not search, because any pod can have its labels.
    pub fn of_operator<K: NamespacedKind>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.arguments.operator_namespace)
    }

    /// Returns the flags that select this cluster, even after the user has switched the context.
    pub fn flags(&self) -> Vec<(&'static str, String)> {
        let file = self.arguments.kubeconfig.as_ref();
        let current = || file.map_or_else(Kubeconfig::read, Kubeconfig::read_from).ok()?.current_context;
        let context = self.arguments.context.clone().or_else(current).map(|name| ("context", name));
        let file = file.and_then(|file| Some(("kubeconfig", file.canonicalize().ok()?.display().to_string())));
        context.into_iter().chain(file).collect()
    }

    pub async fn find_fleet(&self, name: &str) -> Result<AgentFleet> {
        only(name, list(&self.readable().await?, &format!("metadata.name={name}")).await?)
    }

    /// Finds an agent by its instance UID or its `host.name`. Asks the leader if it has no object.
    pub async fn find_agent(&self, name: &str) -> Result<Agent> {
        let api = self.readable().await?;
        let is_uid = InstanceUid::from_name(name).is_some();
        let is_named = |agent: &Agent| {
            if is_uid { agent.name_any() == name } else { attributes(agent).get("host.name") == Some(name) }
        };
        let mut agents = list(&api, &if is_uid { format!("metadata.name={name}") } else { String::new() }).await?;
        agents.retain(is_named);
        if !agents.is_empty() {
            return only(name, agents);
        }

        let client = self.client.clone();
        let fleets = api.namespace().map_or_else(|| Api::all(self.client.clone()), |it| Api::namespaced(client, it));
        let fleets = list(&fleets, "").await?;
        let incomplete: Vec<_> = fleets.iter().filter(|fleet| lacks_objects(fleet)).collect();
        if incomplete.is_empty() {
            return only(name, agents);
        }
        let excerpt = members_without_object(&incomplete, self).await;
        let mut excerpt =
            excerpt.with_context(|| format!("{name} has no Agent object, and only the leader knows the others"))?;
        excerpt.agents.retain(is_named);
        if excerpt.agents.is_empty()
            && let Some(gap) = excerpt.gap()
        {
            bail!("{name} has no Agent object, and {gap}; try again in a minute");
        }
        only(name, excerpt.agents)
    }
}

fn only<K: NamespacedKind>(name: &str, mut found: Vec<K>) -> Result<K> {
    let choices: Vec<_> = found.iter().take(5).map(as_arguments).collect();
    ensure!(found.len() < 2, "{} {} match {name}; choose one: {}", found.len(), K::plural(&()), choices.join(", "));
    found.pop().with_context(|| format!("{} {name} not found; see: kubectl get {} -A", K::kind(&()), K::plural(&())))
}

/// Returns the arguments that name an object in a command.
pub(crate) fn as_arguments(object: &impl Resource) -> String {
    format!("{} -n {}", object.name_any(), object.namespace().unwrap_or_default())
}

pub(crate) fn attributes(agent: &Agent) -> Attributes {
    let reported = agent.status.as_ref().and_then(|status| status.attributes.clone()).unwrap_or_default();
    Attributes {
        identifying: reported.identifying.into_iter().collect(),
        non_identifying: reported.non_identifying.into_iter().collect(),
    }
}

pub(crate) async fn get<K: NamespacedKind>(api: &Api<K>, name: &str) -> Result<K> {
    let namespace = api.namespace().unwrap_or_default();
    get_opt(api, name).await?.with_context(|| format!("{} {name} not found in namespace {namespace}", K::kind(&())))
}

/// Returns `None` if the object does not exist. Fails if it cannot be decoded.
pub(crate) async fn get_opt<K: Clone + DeserializeOwned + Resource>(api: &Api<K>, name: &str) -> Result<Option<K>> {
    let request = Request::new(api.resource_url()).get(name, &GetParams::default())?;
    match api.clone().into_client().request::<Item<K>>(request).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        item => Ok(Some(item?.decoded?)),
    }
}

fn of_items<K: NamespacedKind>(api: &Api<K>) -> Api<Item<K>> {
    let client = api.clone().into_client();
    match api.namespace() {
        Some(namespace) => Api::namespaced(client, namespace),
        None => Api::all(client),
    }
}

/// Lists the objects that match a field selector. Skips those that it cannot decode, and tells the user.
pub(crate) async fn list<K: Clone + DeserializeOwned + Resource>(api: &Api<K>, fields: &str) -> Result<Vec<K>> {
    let Listing { objects, skipped } = list_with_skipped(api, fields).await?;
    skipped.iter().for_each(|object| note(&object.to_string()));
    Ok(objects)
}

/// Like [`list`], but leaves the skipped objects to the caller.
pub(crate) async fn list_with_skipped<K: Clone + DeserializeOwned + Resource>(
    api: &Api<K>,
    fields: &str,
) -> Result<Listing<K>> {
    let client = api.clone().into_client();
    let mut items = Vec::new();
    let mut parameters = ListParams::default().fields(fields).limit(PAGE_SIZE);
    loop {
        let request = Request::new(api.resource_url()).list(&parameters)?;
        let page: ObjectList<Item<K>> = match client.request(request).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {
                bail!("the cluster does not know the kinds of opamp.dev; install opamp-operator")
            }
            page => page?,
        };
        items.extend(page.items);
        parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if parameters.continue_token.is_none() {
            return Ok(items.into_iter().collect());
        }
    }
}

/// Yields all objects that match a field selector, after each change. Continues after errors.
pub(crate) fn watch<K: NamespacedKind>(api: &Api<K>, fields: &str) -> BoxStream<'static, watcher::Result<Listing<K>>> {
    let (store, writer) = reflector::store();
    #[expect(clippy::disallowed_methods, reason = "an `Item` is always decoded")]
    let events = watcher(of_items(api), watcher::Config::default().fields(fields)).default_backoff().reflect(writer);
    let changes =
        events.filter(|event| ready(!matches!(event, Ok(watcher::Event::Init | watcher::Event::InitApply(_)))));
    let sorted = move || {
        let mut items = store.state();
        items.sort_by_cached_key(|item| (item.namespace(), item.name_any()));
        items.into_iter().map(Arc::unwrap_or_clone).collect()
    };
    changes.map(move |event| event.map(|_| sorted())).boxed()
}

/// Applies the merge patch that `decide` returns for an object. Decides again if the object has changed in between.
pub(crate) async fn patch<K: NamespacedKind>(
    api: &Api<K>,
    name: &str,
    decide: impl Fn(&K) -> Result<Value>,
) -> Result<K> {
    let parameters = PatchParams { field_manager: Some(FIELD_MANAGER.into()), ..PatchParams::default() };
    for _ in 0..PATCH_ATTEMPTS {
        let object = get(api, name).await?;
        let mut change = decide(&object)?;
        change["metadata"]["resourceVersion"] = json!(object.resource_version());
        match of_items(api).patch(name, &parameters, &Patch::Merge(change)).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            result => return Ok(result?.decoded?),
        }
    }
    bail!("{} {name} changes too often; try again", K::kind(&()))
}

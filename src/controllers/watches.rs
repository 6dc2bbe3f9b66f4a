//! Combines everything that the leader watches into one stream.

use futures::{
    StreamExt as _,
    stream::{BoxStream, SelectAll, select_all},
};
use k8s_openapi::api::coordination::v1::Lease;
use kube::{Api, core::DeserializeGuard, runtime::watcher::Event};

use crate::{
    api::agent_fleet::AgentFleet,
    controllers::inputs::InputEvent,
    kubernetes::{
        Scope, WatchClient, WatchNamespace,
        leases::heartbeat::{ROLE_LABEL, ROLE_REPLICA},
        watch_config,
    },
};

/// An event from one of the leader's watches.
#[expect(clippy::large_enum_variant, reason = "each value is matched at once and never stored")]
pub enum ControllerEvent {
    /// An event of an object that revisions are made from.
    Input(WatchNamespace, InputEvent),
    /// An event of a fleet.
    Fleet(WatchNamespace, Event<DeserializeGuard<AgentFleet>>),
    /// An event of a replica's Lease.
    Lease(Event<Lease>),
    /// The watch on Leases has failed and is retried. Meanwhile, it is unknown which replicas are alive.
    LeaseWatchFailed,
}

/// Opens all watches. Each of them starts with a list, and the stream never ends. `namespace` is the operator's
/// namespace, which contains the Leases.
pub fn open(client: &WatchClient, scope: &Scope, namespace: &str) -> SelectAll<BoxStream<'static, ControllerEvent>> {
    let config = watch_config();
    let inputs = [
        client.watch_scope(scope, &config).map(|(part, event)| (part, InputEvent::RemoteConfig(event))).boxed(),
        client.watch_scope(scope, &config).map(|(part, event)| (part, InputEvent::ConnectionSettings(event))).boxed(),
        client.watch_scope(scope, &config).map(|(part, event)| (part, InputEvent::ConfigMap(event))).boxed(),
        client.watch_scope(scope, &config).map(|(part, event)| (part, InputEvent::Secret(event))).boxed(),
    ];
    let replicas = watch_config().labels(&format!("{ROLE_LABEL}={ROLE_REPLICA}"));
    let leases = client.watch(Api::<Lease>::namespaced(client.client().clone(), namespace), replicas);
    select_all([
        client.watch_scope(scope, &config).map(|(part, event)| ControllerEvent::Fleet(part, event)).boxed(),
        select_all(inputs).map(|(part, event)| ControllerEvent::Input(part, event)).boxed(),
        leases.map(|event| event.map_or(ControllerEvent::LeaseWatchFailed, ControllerEvent::Lease)).boxed(),
    ])
}

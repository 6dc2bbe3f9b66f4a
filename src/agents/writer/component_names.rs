//! Publishes the names of the components that agents report, for `kubectl opamp plan`.
//!
//! A list has several kilobytes, and thousands of agents have the same one. So one ConfigMap in each namespace contains
//! each list once, and the status of an Agent contains only its key.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client, api::PostParams};
use opamp_operator_api::{FIELD_MANAGER, agent::COMPONENTS_CONFIG_MAP};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::{
    agents::status::view::AgentView,
    kubernetes::{ApiRequests, RequestError},
};

/// Maximum number of lists in a namespace. At 16 KiB each, they fill half of a ConfigMap.
const MAX_LISTS: usize = 32;
/// Minimum time between two writes, because an agent can report another list in each message.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(10);
/// How often a replica restores lists that a user or another replica has removed.
const RESTORE_INTERVAL: Duration = Duration::from_secs(600);

/// Lists of names by their keys.
type NameLists = BTreeMap<String, Arc<str>>;

/// Returns the key of a list. It does not use the reported hash, because an agent can report that of another (AMB-37).
pub fn names_key(names: &str) -> String {
    hex::encode(&Sha256::digest(names)[..12])
}

/// The lists of the agents that this replica has served.
#[derive(Default)]
pub(super) struct ComponentNames {
    namespaces: Mutex<BTreeMap<String, NameLists>>,
    changed: Notify,
}

impl ComponentNames {
    /// Adds the list of an agent, unless it is known.
    pub(super) fn add(&self, view: &AgentView) {
        let Some(components) = &view.record.available_components else { return };
        let Some(names) = &components.names else { return };
        let mut namespaces = self.namespaces.lock();
        let lists = namespaces.entry(view.namespace.clone()).or_default();
        if !lists.values().any(|known| known == names) {
            insert(lists, names);
            self.changed.notify_one();
        }
    }

    /// Writes the ConfigMaps until the future is dropped.
    pub(super) async fn run(&self, client: &Client, requests: &ApiRequests) {
        loop {
            let _ = timeout(RESTORE_INTERVAL, self.changed.notified()).await;
            let namespaces = self.namespaces.lock().clone();
            for (namespace, lists) in namespaces {
                match publish(&lists, Api::namespaced(client.clone(), &namespace), requests).await {
                    Ok(()) => {}
                    // The namespace is gone.
                    Err(RequestError::NotFound) => {
                        self.namespaces.lock().remove(&namespace);
                    }
                    Err(error @ RequestError::Refused(_)) => {
                        tracing::warn!(namespace, %error, "cannot write ConfigMap {COMPONENTS_CONFIG_MAP}");
                    }
                    Err(_) => self.changed.notify_one(),
                }
            }
            sleep(PUBLISH_INTERVAL).await;
        }
    }
}

/// At the limit, replaces the list that the fewest sessions share.
fn insert(lists: &mut NameLists, names: &Arc<str>) {
    if lists.len() >= MAX_LISTS {
        let rarest = lists.iter().min_by_key(|(_, names)| Arc::strong_count(names)).map(|(key, _)| key.clone());
        if let Some(rarest) = rarest {
            lists.remove(&rarest);
        }
    }
    lists.insert(names_key(names), Arc::clone(names));
}

async fn publish(lists: &NameLists, api: Api<ConfigMap>, requests: &ApiRequests) -> Result<(), RequestError> {
    let mut object = requests.send_after_pause(api.get_opt(COMPONENTS_CONFIG_MAP)).await?.unwrap_or_default();
    let Some(data) = merge(lists, &object.data.unwrap_or_default()) else { return Ok(()) };
    object.metadata.name = Some(COMPONENTS_CONFIG_MAP.into());
    object.data = Some(data);
    let parameters = PostParams { field_manager: Some(FIELD_MANAGER.into()), ..PostParams::default() };
    match object.metadata.resource_version {
        Some(_) => requests.write(api.replace(COMPONENTS_CONFIG_MAP, &parameters, &object)).await.map(drop),
        None => requests.write(api.create(&parameters, &object)).await.map(drop),
    }
}

/// Returns the new content, if it changes. Keeps the lists of other replicas and of offline agents while there is room.
fn merge(lists: &NameLists, stored: &BTreeMap<String, String>) -> Option<BTreeMap<String, String>> {
    let own = lists.iter().map(|(key, names)| (key.clone(), names.to_string()));
    let others = stored.clone().into_iter().filter(|(key, _)| !lists.contains_key(key));
    let merged: BTreeMap<String, String> = own.chain(others).take(MAX_LISTS).collect();
    if merged == *stored { None } else { Some(merged) }
}

#[cfg(test)]
mod tests {
    use fake_api_server::{ApiServer, Reaction};

    use super::*;
    use crate::kubernetes::RateLimits;

    #[tokio::test(start_paused = true)]
    async fn forgets_a_deleted_namespace() {
        let server = ApiServer::default();
        server.whenever(|request| request.namespace == "gone", Reaction::fail(404));
        let (names, requests) = (ComponentNames::default(), ApiRequests::new(RateLimits::default()));
        insert(names.namespaces.lock().entry("gone".into()).or_default(), &"a".into());
        timeout(2 * RESTORE_INTERVAL, names.run(&server.client(), &requests)).await.unwrap_err();
        assert!(names.namespaces.lock().is_empty());
    }

    #[test]
    fn agent_with_changing_lists_cannot_displace_a_list_in_use() {
        let (mut lists, used) = (NameLists::new(), Arc::from("exporters/debug\n"));
        insert(&mut lists, &used);
        (0..1_000).for_each(|number| insert(&mut lists, &number.to_string().into()));
        let stored = merge(&lists, &[("old".into(), String::new())].into()).unwrap();
        assert_eq!((lists.len(), stored.len(), &*stored[&names_key(&used)]), (MAX_LISTS, MAX_LISTS, &*used));
    }

    #[test]
    fn replicas_keep_the_lists_of_each_other_and_write_once() {
        let [one, other] = ["a", "b"].map(|names| NameLists::from([(names_key(names), names.into())]));
        let stored = merge(&other, &merge(&one, &BTreeMap::new()).unwrap()).unwrap();
        assert_eq!((stored.len(), merge(&one, &stored), merge(&other, &stored)), (2, None, None));
    }
}

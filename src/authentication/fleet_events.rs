//! Events on fleets about single agents. Their rate is limited, however many agents there are.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::ObjectReference;
use kube::Resource as _;

use super::Authenticator;
use crate::{api::agent_fleet::AgentFleet, kubernetes::events::Transition};

/// Minimum time between two events on a fleet with the same reason. A client that sends an expired token a thousand
/// times causes one event.
pub(super) const EVENT_INTERVAL: Duration = Duration::from_secs(300);

impl Authenticator {
    /// Publishes an event on a fleet, unless there was one with the same reason in the last five minutes.
    pub(super) fn publish_event(&self, namespace: &str, fleet: &str, event: Transition) {
        let Some(fleet) = self.catalog.load().fleet(namespace, fleet).map(Arc::clone) else { return };
        let kind = (fleet.uid.clone(), event.reason);
        if self.event_limiter.record(kind, &(), opamp_server::now().instant).is_none() {
            return;
        }
        let about = ObjectReference {
            api_version: Some(AgentFleet::api_version(&()).into_owned()),
            kind: Some(AgentFleet::kind(&()).into_owned()),
            namespace: Some(fleet.namespace.clone()),
            name: Some(fleet.name.clone()),
            uid: Some(fleet.uid.clone()),
            ..ObjectReference::default()
        };
        let publisher = self.publisher.clone();
        tokio::spawn(async move { publisher.publish(&about, vec![event]).await });
    }
}

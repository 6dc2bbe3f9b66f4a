//! Events on fleets about single agents. Their rate is limited, however many agents there are.

use std::sync::Arc;

use kube::runtime::reflector::ObjectRef;
use opamp::InstanceUid;
use opamp_operator_api::{agent_fleet::AgentFleet, identity::Identity};
use opamp_operator_core::events::{Severity, Transition};

use super::authenticator::Authenticator;

impl Authenticator {
    /// Reports to a fleet that an agent with an expired certificate has enrolled again with this identity.
    pub fn report_reenrollment(&self, (namespace, fleet): (&str, &str), uid: InstanceUid, identity: &Identity) {
        let note = format!("Agent {uid} enrolled again ({}) because its certificate had expired.", identity.method());
        let event = Transition { severity: Severity::Normal, reason: "AgentReenrolled", note };
        self.publish_event(namespace, fleet, event);
    }

    /// Publishes an event on a fleet, unless there was one with the same reason in the last five minutes.
    pub(super) fn publish_event(&self, namespace: &str, fleet: &str, event: Transition) {
        let Some(fleet) = self.fleet_cache.load().fleet(namespace, fleet).map(Arc::clone) else { return };
        let kind = (fleet.uid.clone(), event.reason);
        if self.event_limiter.record(kind, &(), opamp_server::now().instant).is_none() {
            return;
        }
        let mut about = ObjectRef::<AgentFleet>::new(&fleet.name).within(&fleet.namespace);
        about.extra.uid = Some(fleet.uid.clone());
        let publisher = self.publisher.clone();
        tokio::spawn(async move { publisher.publish(&about.into(), vec![event]).await });
    }
}

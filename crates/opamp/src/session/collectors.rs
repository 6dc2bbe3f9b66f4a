//! Prevents an offer from deleting the collectors behind an OpAMP bridge.

use super::{
    Session,
    effects::{Changed, Effects},
};
use crate::{
    messages::{AgentCapabilities as Capability, AgentToServer},
    offers::EncodedOffer,
    reports::collectors::BRIDGE_SERVICE_NAME,
};

impl Session {
    fn is_bridge(&self) -> bool {
        self.record.description.as_ref().and_then(|attributes| attributes.get("service.name"))
            == Some(BRIDGE_SERVICE_NAME)
    }

    pub(super) fn apply_collectors(&mut self, message: &AgentToServer, effects: &mut Effects) {
        if !self.is_bridge() {
            self.record.collectors = None;
            return;
        }
        let collectors = self.record.collectors.get_or_insert_default();
        let previous = collectors.health.clone();
        if collectors.update(message) {
            self.full_state_request.open();
        }
        if collectors.health != previous {
            effects.mark(Changed::Details);
        }
    }

    /// Returns whether this remote configuration may delete a collector. Records the reason, unless the session only
    /// waits for a report.
    pub(super) fn may_delete_collectors(&mut self, offer: &EncodedOffer, effects: &mut Effects) -> bool {
        if !self.is_bridge() {
            return false;
        }
        let collectors = self.record.collectors.get_or_insert_default();
        let reason = match collectors.managed {
            Some(_) => collectors.find_deletion(offer),
            None if self.record.capabilities.has(Capability::ReportsEffectiveConfig) => return true,
            None => {
                Some("not sent, because it may delete collectors; enable ReportsEffectiveConfig in the bridge".into())
            }
        };
        let withheld = reason.map(|reason| (offer.hash, reason));
        if collectors.withheld != withheld {
            collectors.withheld = withheld;
            effects.mark(Changed::Configuration);
        }
        collectors.withheld.is_some()
    }
}

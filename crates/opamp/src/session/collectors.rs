//! Prevents an offer from deleting the collectors behind an OpAMP bridge.

use super::{
    Session,
    effects::{Changed, Effects},
};
use crate::{
    messages::{AgentCapabilities as Capability, AgentToServer},
    offers::{
        EncodedOffer, OfferKind,
        history::{OfferTarget, OfferTrigger},
    },
    reports::collectors::OTEL_BRIDGE_SERVICE_NAME,
    time::Now,
};

impl Session {
    pub(super) fn is_otel_bridge(&self) -> bool {
        self.record.description.as_ref().and_then(|attributes| attributes.get("service.name"))
            == Some(OTEL_BRIDGE_SERVICE_NAME)
    }

    pub(super) fn apply_collectors(&mut self, message: &AgentToServer, now: Now, effects: &mut Effects) {
        if !self.is_otel_bridge() {
            self.record.collectors = None;
            return;
        }
        let collectors = self.record.collectors.get_or_insert_default();
        let previous = collectors.health.clone();
        if collectors.update(message, now.instant) {
            self.full_state_request.open();
        }
        if collectors.health != previous {
            effects.mark(Changed::Details);
        }
    }

    /// Returns whether this remote configuration may delete a collector. Records the reason, unless the session only
    /// waits for a report.
    pub(super) fn may_delete_collectors(
        &mut self,
        offer: &EncodedOffer,
        trigger: OfferTrigger,
        now: Now,
        effects: &mut Effects,
    ) -> bool {
        if !self.is_otel_bridge() {
            return false;
        }
        let is_stale = self.record.collectors.as_ref().is_some_and(|it| it.is_stale_for(offer, now.instant));
        if is_stale && self.would_send(offer, trigger, now) {
            self.full_state_request.open();
            return true;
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

    fn would_send(&self, offer: &EncodedOffer, trigger: OfferTrigger, now: Now) -> bool {
        let (kind, capabilities) = (OfferKind::RemoteConfig, self.record.capabilities);
        let target = OfferTarget {
            rules: kind.rules(),
            hash: offer.hash,
            capabilities,
            status: &self.record.offers[kind],
            is_status_in_doubt: self.may_have_missed_reports(),
        };
        self.offers[kind].clone().unwrap_or_default().take_due(&target, trigger, now) == Ok(true)
    }
}

//! Lets a session take a report although its client has no memory left. The report may be about a failure, and the
//! reply may be a rollback.

use super::{Session, effects::Effects, sequence::SequenceOrder};
use crate::{
    memory::OverBudget,
    messages::AgentToServer,
    offers::OfferStatus,
    reports::{Health, for_each_text},
    text::shorten,
    time::Now,
};

/// Enough to recognise an error, and little beside the fixed size of a session.
const TEXT_LIMIT: usize = 80;

impl Session {
    /// Removes the details of health and errors from a message. Call it after secrets are removed, because nobody can
    /// find a part of one.
    ///
    /// # Errors
    ///
    /// Fails if the rest would still make the record grow, for example by further attributes.
    pub fn fit_report(&self, message: &mut AgentToServer, now: Now) -> Result<(), OverBudget> {
        // The root of a bridge says nothing about its collectors.
        if !self.is_otel_bridge()
            && let Some(health) = &mut message.health
        {
            health.component_health_map.clear();
            health.attributes.clear();
        }
        for_each_text(message, |text| *text = shorten(text, TEXT_LIMIT));

        let mut trial = Self::new(self.uid, None);
        trial.record = self.record.clone();
        trial.apply_report(message.clone(), SequenceOrder::Next, now, &mut Effects::default());
        if trial.unshortened_bytes() <= self.unshortened_bytes() { Ok(()) } else { Err(OverBudget) }
    }

    /// Returns the memory of the parts of the record whose size [`Self::fit_report`] does not limit.
    fn unshortened_bytes(&self) -> usize {
        let record = &self.record;
        let offers: usize = record.offers.0.iter().map(OfferStatus::memory_bytes).sum();
        if self.is_otel_bridge() {
            return record.memory_bytes() - offers;
        }
        record.memory_bytes() - offers - record.health.as_deref().map_or(0, Health::memory_bytes)
    }
}

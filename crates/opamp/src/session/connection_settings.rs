//! Decides whether the next message contains connection settings.
//!
//! An unnecessary offer is expensive, because old clients reconnect after each one. Therefore, unlike a configuration,
//! settings are not offered again when a session begins:
//!
//! * If the agent has reported the hash of its settings, the hash decides.
//! * If the agent can report a hash but has not, the server repeats the offer with growing delays.
//! * If the agent cannot report a hash, an offer is assumed to have arrived when the agent sends another message on the
//!   same channel.

use std::sync::Arc;

use super::sent_offer::{OfferHistory, OfferTrigger};
use crate::{
    messages::AgentCapabilities as Capability,
    offers::{ConnectionSettingsHash, ConnectionSettingsOffer, Offer},
    reports::{AgentRecord, FailedOffer},
    time::Now,
};

/// The state of the connection settings offers. Most agents have none.
#[derive(Clone, Debug, Default)]
pub(super) struct SettingsOfferHistory {
    pub(super) history: OfferHistory,
    /// The settings that have arrived at the agent, as far as the server can tell without a report.
    pub(super) delivered: Option<ConnectionSettingsHash>,
    /// Whether the agent has sent a certificate request. The certificate is part of connection settings, so the agent
    /// accepts one offer, whatever it declares (AMB-32).
    pub(super) has_consent: bool,
}

impl SettingsOfferHistory {
    /// Handles a new message on the channel of this session: the agent has received what the server sent there. A
    /// retransmission would suggest the opposite (RTY-02). Returns whether new settings have arrived.
    pub(super) fn confirm_delivery(&mut self) -> bool {
        let sent = self.history.sent.filter(super::sent_offer::SentOffer::is_of_this_session);
        let arrived = sent.map(|sent| ConnectionSettingsHash::from_digest(sent.hash));
        let is_new = arrived.is_some() && arrived != self.delivered;
        if is_new {
            self.delivered = arrived;
        }
        is_new
    }

    fn are_due(
        &self,
        record: &AgentRecord,
        hash: ConnectionSettingsHash,
        trigger: OfferTrigger,
        now: Now,
    ) -> Result<bool, FailedOffer> {
        let known = self.history.known_hash(record.connection_settings.as_deref()).unwrap_or_default();
        let failed = record.failed_connection_settings.as_ref().map(|failed| failed.hash.as_slice());
        if [Some(known), failed].contains(&Some(hash.as_bytes())) {
            return Ok(false);
        }
        // The agent has not reported its settings and never will.
        let is_silent = known.is_empty() && !record.capabilities.has(Capability::ReportsConnectionSettingsStatus);
        let says_it_lacks_them = matches!(trigger, OfferTrigger::ReplyToStatus | OfferTrigger::ReplyToRequest);
        if is_silent && !says_it_lacks_them && self.delivered == Some(hash) {
            return Ok(false);
        }
        let Some(sent) = self.history.sent else { return Ok(true) };
        sent.check_refusal(trigger, known, now)?;
        Ok(match trigger {
            OfferTrigger::ReplyToStatus | OfferTrigger::ReplyToRequest => sent.may_be_lost() || sent.is_retry_due(now),
            // The agent's report may still be in transit.
            OfferTrigger::Reply if !is_silent => sent.is_retry_due(now),
            OfferTrigger::ReplyToRetransmission => sent.may_be_lost(),
            OfferTrigger::Reply => sent.may_be_lost() && !sent.is_of_this_session(),
            OfferTrigger::Push => false,
        })
    }
}

/// Returns the settings if the next message must contain them, and records them as sent.
///
/// The conditions, in this order: there are settings, the agent accepts settings (CON-02, CON-04), it does not have
/// these (CON-06), it has not reported that these failed (CON-07), and the offer is due. Returns an error if the agent
/// keeps other settings instead.
pub(super) fn decide<'o>(
    offers: &mut Option<Box<SettingsOfferHistory>>,
    record: &AgentRecord,
    offer: &'o Offer,
    trigger: OfferTrigger,
    now: Now,
) -> Result<Option<&'o Arc<ConnectionSettingsOffer>>, FailedOffer> {
    let Some(wanted) = &offer.connection_settings else { return Ok(None) };
    let declares = record.capabilities.has(Capability::AcceptsOpAmpConnectionSettings);
    if !declares && offers.as_ref().is_none_or(|offers| !offers.has_consent) {
        return Ok(None);
    }
    let offers = offers.get_or_insert_default();
    let hash = wanted.hash.as_bytes();
    offers.history.sent = offers.history.sent.filter(|sent| sent.hash == *hash);
    if !offers.history.is_reoffered && !offers.are_due(record, wanted.hash, trigger, now)? {
        return Ok(None);
    }
    // Until the agent sends its next message, it is unknown whether it still has the previous settings.
    offers.delivered = offers.delivered.filter(|delivered| *delivered == wanted.hash);
    offers.history.record_sent(*hash, now.instant);
    offers.has_consent = false;
    Ok(Some(wanted))
}

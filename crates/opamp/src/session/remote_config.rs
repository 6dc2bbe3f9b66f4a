//! Decides whether the next message contains the remote configuration.

use std::sync::Arc;

use super::sent_offer::{OfferHistory, OfferTrigger};
use crate::{
    messages::AgentCapabilities as Capability,
    offers::{ConfigHash, Offer, RemoteConfigOffer},
    reports::{AgentRecord, FailedOffer},
    time::Now,
};

/// Returns the configuration if the next message must contain it, and records it as sent.
///
/// The conditions, in this order: there is a configuration, the agent accepts configurations (CFG-02), it does not have
/// this one (CFG-06), it has not reported that this one failed (AMB-24), and the offer is due. Returns an error if the
/// agent keeps another configuration instead.
pub(super) fn decide<'o>(
    history: &mut OfferHistory,
    record: &AgentRecord,
    offer: &'o Offer,
    trigger: OfferTrigger,
    now: Now,
) -> Result<Option<&'o Arc<RemoteConfigOffer>>, FailedOffer> {
    let Some(wanted) = &offer.remote_config else { return Ok(None) };
    if !record.capabilities.has(Capability::AcceptsRemoteConfig) {
        return Ok(None);
    }
    // An agent without a configuration gets one in each session, because it may not store what it receives.
    let keeps_any = history.known_hash(record.remote_config.as_ref()).is_some_and(|hash| !hash.is_empty());
    let hash = wanted.hash.as_bytes();
    history.sent = history.sent.filter(|sent| sent.hash == *hash && (keeps_any || sent.is_of_this_session()));
    if !history.is_reoffered && !is_due(history, record, wanted.hash, trigger, now)? {
        return Ok(None);
    }
    history.record_sent(*hash, now.instant);
    Ok(Some(wanted))
}

fn is_due(
    history: &OfferHistory,
    record: &AgentRecord,
    hash: ConfigHash,
    trigger: OfferTrigger,
    now: Now,
) -> Result<bool, FailedOffer> {
    let known = history.known_hash(record.remote_config.as_ref());
    let failed = record.failed_config.as_ref().map(|failed| failed.hash.as_slice());
    if [known, failed].contains(&Some(hash.as_bytes())) {
        return Ok(false);
    }
    let Some(sent) = history.sent else { return Ok(true) };
    sent.check_refusal(trigger, known.unwrap_or_default(), now)?;
    let reports = record.capabilities.has(Capability::ReportsRemoteConfig) && known.is_some();
    Ok(match trigger {
        OfferTrigger::Reply if sent.is_of_this_session() => reports && sent.is_retry_due(now),
        OfferTrigger::Push if sent.is_of_this_session() => false,
        OfferTrigger::ReplyToStatus
        | OfferTrigger::ReplyToRetransmission
        | OfferTrigger::ReplyToRequest
        | OfferTrigger::Reply
        | OfferTrigger::Push => sent.may_be_lost() || sent.is_retry_due(now),
    })
}

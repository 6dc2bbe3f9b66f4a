//! Offers that failed at the agent and that the server does not repeat automatically (AMB-24, CON-07). The rules are
//! the same for configurations and connection settings.

use jiff::Timestamp;

use crate::reports::{FailedOffer, OfferReport, OfferState};

/// Returns the failed offer after this report. A failure stays until the agent reports APPLIED for the same hash: a
/// supervisor rolls back by itself and reports the previous hash as applied.
pub(super) fn update(report: &OfferReport, previous: Option<FailedOffer>, now: Timestamp) -> Option<FailedOffer> {
    let is_same = previous.as_ref().is_some_and(|failed| failed.hash == report.hash);
    if report.state == OfferState::Failed && !report.hash.is_empty() {
        let at = previous.filter(|_| is_same).map_or(now, |failed| failed.at);
        return Some(FailedOffer { hash: report.hash.clone(), error: report.error.clone(), at });
    }
    previous.filter(|_| !(is_same && report.state == OfferState::Applied))
}

/// Combines the failure that this session knows with one that an earlier process recorded. `report` is the agent's
/// report to this process, which is newer.
pub(super) fn merge_restored(
    own: Option<FailedOffer>,
    remembered: Option<FailedOffer>,
    report: Option<&OfferReport>,
) -> Option<FailedOffer> {
    let Some(remembered) = remembered else { return own };
    let Some(report) = report else { return Some(remembered) };
    match own {
        // The earlier process knows when the offer failed, and why if the agent has not repeated the error.
        Some(own) if own.hash == remembered.hash => {
            let error = if own.error.is_empty() { remembered.error } else { own.error };
            Some(FailedOffer { error, at: remembered.at, ..own })
        }
        Some(own) => Some(own),
        // The agent reports what it rolled back to. That does not undo the failure.
        None if report.state != OfferState::Applied || report.hash != remembered.hash => Some(remembered),
        None => None,
    }
}

/// Returns whether an offer has failed, according to the agent's last report.
pub(super) fn has_failed(failed: Option<&FailedOffer>, report: Option<&OfferReport>) -> bool {
    failed.is_some() || report.is_some_and(|report| report.state == OfferState::Failed)
}

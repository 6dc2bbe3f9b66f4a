//! Maintains `status.revisions`. The revision of the latest attempt comes first.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use opamp_operator_api::agent_fleet::{AgentFleetSpec, AgentFleetStatus, RevisionOutcome, RevisionRecord};

/// Returns the form of a hash that `currentRevision` and `updateRevision` contain.
#[must_use]
pub fn short(hash: &str) -> &str {
    hash.get(..10).unwrap_or(hash)
}

/// Where a new revision comes from.
#[derive(Clone, Copy, Default)]
pub(super) struct Origin<'a> {
    pub content_hash: Option<&'a str>,
    pub commit: Option<&'a str>,
}

/// Makes the revision with this complete hash the update revision. A revision that returns keeps its first origin.
pub(super) fn set_update(status: &mut AgentFleetStatus, hash: &str, origin: Origin<'_>, now: Timestamp) {
    if outcome(status) == Some(RevisionOutcome::Progressing) {
        set_outcome(status, RevisionOutcome::Superseded);
    }
    let outcome = RevisionOutcome::Progressing;
    let record = match status.revisions.iter().position(|record| record.hash == hash) {
        Some(place) => RevisionRecord { outcome, ..status.revisions.remove(place) },
        None => RevisionRecord {
            hash: hash.into(),
            content_hash: origin.content_hash.map(Into::into),
            created_at: Time(now),
            commit: origin.commit.map(Into::into),
            outcome,
        },
    };
    status.revisions.insert(0, record);
    status.update_revision = Some(short(hash).into());
}

/// Returns the outcome of the update revision.
pub(super) fn outcome(status: &AgentFleetStatus) -> Option<RevisionOutcome> {
    status.revisions.first().map(|record| record.outcome)
}

pub(super) fn set_outcome(status: &mut AgentFleetStatus, outcome: RevisionOutcome) {
    if let Some(record) = status.revisions.first_mut() {
        record.outcome = outcome;
    }
}

pub(super) fn current_outcome(status: &AgentFleetStatus) -> Option<RevisionOutcome> {
    Some(status.revisions.iter().find(|record| is_current(status, record))?.outcome)
}

/// Returns the complete hash of the current revision.
pub(super) fn current_hash(status: &AgentFleetStatus) -> Option<String> {
    Some(status.revisions.iter().find(|record| is_current(status, record))?.hash.clone())
}

/// Completes the record of an update that was created while the fleet was pinned.
pub(super) fn set_content_if_unknown(status: &mut AgentFleetStatus, content_hash: &str) {
    if let Some(record) = status.revisions.first_mut() {
        record.content_hash.get_or_insert_with(|| content_hash.into());
    }
}

pub(super) fn current_content(status: &AgentFleetStatus) -> Option<&str> {
    status.revisions.iter().find(|record| is_current(status, record))?.content_hash.as_deref()
}

/// Returns the content hash of the update revision, unless it only has new values of Secrets.
pub(super) fn edited_content(status: &AgentFleetStatus) -> Option<&str> {
    let content = status.revisions.first()?.content_hash.as_deref()?;
    (current_content(status) != Some(content)).then_some(content)
}

pub(super) fn set_current_outcome(status: &mut AgentFleetStatus, outcome: RevisionOutcome) {
    if let Some(place) = status.revisions.iter().position(|record| is_current(status, record)) {
        status.revisions[place].outcome = outcome;
    }
}

/// Records that a user goes back from the current revision. If it is asked for again, it takes all steps.
pub(super) fn undo_current(status: &mut AgentFleetStatus) {
    if current_outcome(status) == Some(RevisionOutcome::Completed) {
        set_current_outcome(status, RevisionOutcome::Undone);
    }
}

/// Records that the fleet stays with its current revision, although a user has tried to undo it.
pub(super) fn keep_current(status: &mut AgentFleetStatus) {
    if current_outcome(status) == Some(RevisionOutcome::Undone) {
        set_current_outcome(status, RevisionOutcome::Completed);
    }
}

/// Gives up a current revision that a user has promoted, and that no agent has run, for the one before it.
pub(super) fn return_to_last_good(status: &mut AgentFleetStatus) {
    let Some(current) = status.revisions.iter().find(|record| is_current(status, record)) else { return };
    // If the update was the last good revision itself, the one before that is nothing that anybody has asked for.
    let is_update_newer = status.revisions.first().is_some_and(|update| update.created_at > current.created_at);
    if current.outcome == RevisionOutcome::Untried
        && is_update_newer
        && let Some(last_good) = previous(status)
    {
        status.current_revision = Some(short(&last_good.hash).into());
    }
}

fn is_current(status: &AgentFleetStatus, record: &RevisionRecord) -> bool {
    status.current_revision.as_deref() == Some(short(&record.hash))
}

pub(super) fn is_current_untried(status: &AgentFleetStatus) -> bool {
    current_outcome(status) == Some(RevisionOutcome::Untried)
}

/// Returns the short hash of the current revision, if an agent has run it.
#[must_use]
pub fn good_revision(status: &AgentFleetStatus) -> Option<&str> {
    if is_current_untried(status) {
        return None;
    }
    status.current_revision.as_deref()
}

/// Returns the record of the revision that was completed just before the current one.
#[must_use]
pub fn previous(status: &AgentFleetStatus) -> Option<&RevisionRecord> {
    let mut completed = status.revisions.iter().filter(|record| record.outcome == RevisionOutcome::Completed);
    completed.find(|record| !is_current(status, record))
}

pub(super) fn is_previous(status: &AgentFleetStatus, hash: &str) -> bool {
    previous(status).is_some_and(|record| record.hash == hash)
}

/// Returns whether the last rollout of this revision was completed.
pub(super) fn is_completed(status: &AgentFleetStatus, hash: &str) -> bool {
    status.revisions.iter().any(|record| record.hash == hash && record.outcome == RevisionOutcome::Completed)
}

/// Removes revisions beyond the limit: first those that were never completed, then the oldest.
pub(super) fn truncate(status: &mut AgentFleetStatus, spec: &AgentFleetSpec) {
    // A promotion can replace the last good revision with one that has never run.
    let last_good = if is_current_untried(status) { previous(status).map(|record| short(&record.hash)) } else { None };
    let used =
        [status.current_revision.as_deref(), status.update_revision.as_deref(), spec.revision.as_deref(), last_good];
    let mut unused = status.revisions.clone();
    unused.retain(|record| !used.contains(&Some(short(&record.hash))));
    unused.sort_by_key(|record| record.outcome != RevisionOutcome::Completed);
    let surplus = unused.get(usize::try_from(spec.revision_history_limit).unwrap_or_default()..).unwrap_or_default();
    status.revisions.retain(|record| !surplus.contains(record));
}

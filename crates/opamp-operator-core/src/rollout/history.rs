//! Maintains `status.revisions`. The revision of the latest attempt comes first.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use opamp_operator_api::agent_fleet::{AgentFleetSpec, AgentFleetStatus, RevisionOutcome, RevisionRecord};

/// Returns the form of a hash that `currentRevision` and `updateRevision` contain.
#[must_use]
pub fn short(hash: &str) -> &str {
    hash.get(..10).unwrap_or(hash)
}

/// Makes the revision with this complete hash the update revision. A revision that returns keeps its first commit.
pub(super) fn set_update(status: &mut AgentFleetStatus, hash: &str, commit: Option<&str>, now: Timestamp) {
    if outcome(status) == Some(RevisionOutcome::Progressing) {
        set_outcome(status, RevisionOutcome::Superseded);
    }
    let known = status.revisions.iter().position(|record| record.hash == hash);
    let known = known.map(|place| status.revisions.remove(place));
    let (created_at, commit) =
        known.map_or_else(|| (Time(now), commit.map(Into::into)), |it| (it.created_at, it.commit));
    status
        .revisions
        .insert(0, RevisionRecord { hash: hash.into(), created_at, commit, outcome: RevisionOutcome::Progressing });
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

/// Returns whether this revision was completed just before the current one.
pub(super) fn is_previous(status: &AgentFleetStatus, hash: &str) -> bool {
    let mut completed = status.revisions.iter().filter(|record| record.outcome == RevisionOutcome::Completed);
    let previous = completed.find(|record| Some(short(&record.hash)) != status.current_revision.as_deref());
    previous.is_some_and(|record| record.hash == hash)
}

/// Returns whether the last rollout of this revision was completed.
pub(super) fn is_completed(status: &AgentFleetStatus, hash: &str) -> bool {
    status.revisions.iter().any(|record| record.hash == hash && record.outcome == RevisionOutcome::Completed)
}

/// Records that a user has undone the current revision. If it comes back, it must use the steps.
pub(super) fn supersede_current(status: &mut AgentFleetStatus) {
    let current = status.current_revision.as_deref();
    if let Some(record) = status.revisions.iter_mut().find(|record| Some(short(&record.hash)) == current) {
        record.outcome = RevisionOutcome::Superseded;
    }
}

/// Removes revisions beyond the limit: first those that were never completed, then the oldest.
pub(super) fn truncate(status: &mut AgentFleetStatus, spec: &AgentFleetSpec) {
    let used = [&status.current_revision, &status.update_revision, &spec.revision].map(Option::as_deref);
    let mut unused = status.revisions.clone();
    unused.retain(|record| !used.contains(&Some(short(&record.hash))));
    unused.sort_by_key(|record| record.outcome != RevisionOutcome::Completed);
    let surplus = unused.get(usize::try_from(spec.revision_history_limit).unwrap_or_default()..).unwrap_or_default();
    status.revisions.retain(|record| !surplus.contains(record));
}

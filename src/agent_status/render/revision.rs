//! The part of an agent's status that rollouts evaluate. It follows from the previous status, so it needs no memory and
//! survives a move to another replica.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    agent_status::{
        agent_view::{AgentView, ConnectionSettingsView},
        offers::prerequisites,
    },
    api::{
        agent::AgentStatus,
        condition::{ConditionStatus, ConditionType, find},
        rollout::{AssignedRevision, RESTART_WINDOW},
    },
};

/// Returns the revision that the fleet offers. If there is no offer, the status keeps the previous one.
pub(super) fn revision(view: &AgentView, previous: &AgentStatus, now: Timestamp) -> Option<AssignedRevision> {
    let Some(offered) = view.fleet().and_then(|fleet| fleet.offer.revision()) else { return previous.revision.clone() };
    let was_false =
        |kind| find(&previous.conditions, kind).is_some_and(|it| it.status == ConditionStatus::False.as_str());
    let same = previous.revision.as_ref().filter(|it| it.hash == offered.hash && it.fleet_uid == offered.fleet_uid);
    // Keep the epoch. Otherwise, each step of a rollout would write the status of all members.
    let Some(mut kept) = same.filter(|same| offered.is_shown_by(same.epoch)).cloned() else {
        return Some(AssignedRevision {
            hash: offered.hash.clone(),
            fleet_uid: offered.fleet_uid.clone(),
            epoch: offered.epoch,
            since: Some(Time(now)),
            // In a retry, this revision may be the cause.
            was_unhealthy: same.map_or_else(|| was_false(ConditionType::Healthy), |same| same.was_unhealthy),
            ..AssignedRevision::default()
        });
    };
    // The status contains whole seconds. An agent that is down reports no start time.
    let started = view.record.health.as_ref().and_then(|health| health.started_at).map(Timestamp::as_second);
    let before = previous.health.as_ref().map(|health| health.started_at.as_ref().map(|time| time.0.as_second()));
    let was_updating = was_false(ConditionType::ConfigApplied) || prerequisites().any(|(_, it)| was_false(it));
    let has_restarted = before.is_some_and(|before| before < started);
    let is_requested = has_restarted && std::mem::take(&mut kept.expects_restart);
    let has_crashed = has_restarted && !was_updating && !is_requested;
    let starts_again = is_requested || releases_settings(view, previous);
    let is_recent = kept.restarted_at.as_ref().is_some_and(|last| now.duration_since(last.0) < RESTART_WINDOW);
    if (has_crashed || starts_again) && !is_recent {
        kept.restarts = 0;
    }
    if has_crashed {
        (kept.restarts, kept.restarted_at) = (kept.restarts.saturating_add(1), Some(Time(now)));
    }
    if starts_again {
        kept.since = Some(Time(now));
    }
    Some(kept)
}

fn releases_settings(view: &AgentView, previous: &AgentStatus) -> bool {
    let was_withheld = previous.connection_settings.as_ref().is_some_and(|it| !it.withheld.is_empty());
    was_withheld && matches!(view.connection_settings, ConnectionSettingsView::Offered(_))
}

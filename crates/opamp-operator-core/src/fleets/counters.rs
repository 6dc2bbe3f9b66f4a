//! Counts the members of a fleet.
//!
//! Each reconcile counts all members again. This takes about a millisecond for ten thousand agents, and the counters
//! cannot drift.

use std::{collections::BTreeMap, sync::Arc};

use jiff::{SignedDuration, Timestamp};
use opamp::{InstanceUid, offers::OfferKind};
use opamp_operator_api::{
    ObjectKey,
    agent_fleet::{AgentCounts, AgentFailure},
    condition::ConditionStatus,
    reasons::AgentReason,
};

use crate::{
    agent_facts::{AgentFacts, ConditionFacts, SelectedBy},
    fleets::fleet::RevisionReferences,
    rollout::{
        affected_agents::AffectedAgent,
        offer_kinds::{prerequisites, result_rules},
        order::Threshold,
        progress::OfferProgress,
    },
};

/// Maximum number of failures in a fleet's status.
const MAX_FAILURES: usize = 20;

/// How long an agent is expected to return after its connection has ended, unless the agent announced the disconnect.
/// It may connect again on its own, or after a restart of the operator.
const RECONNECT_GRACE_PERIOD: SignedDuration = SignedDuration::from_mins(1);

/// How long an effective configuration may contradict the offer. Agents report it a moment after the result, and the
/// operator repeats the offer once.
const CONTRADICTION_GRACE_PERIOD: SignedDuration = SignedDuration::from_secs(10);

/// The counters of one fleet.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct FleetCounters {
    /// The number of members by state.
    pub counts: AgentCounts,
    /// The first failures, ordered by the name of the Agent, so that each count selects the same ones.
    pub failures: Vec<AgentFailure>,
    /// The number of members that could refuse an offer: they accept offers, and were connected within the last minute.
    /// Members that take only settings do not raise it while other members refuse their revision.
    pub present: i64,
    /// The number of connected members that do not accept the files that their revision has for them.
    pub without_files: i64,
    /// The number of connected members that do not accept the packages of their revision.
    pub without_packages: i64,
    /// The number of members that refuse their revision, but are not present.
    absent_refusals: i64,
    /// The first of these refusals.
    absent_failures: Vec<AgentFailure>,
}

/// The members to which two revisions offer the same. Replicas assign the next revision a moment after the leader has
/// chosen it, and these members are up to date in the meantime, too.
#[derive(Clone, Debug)]
pub struct UnchangedOffers {
    revisions: [String; 2],
    /// The members whose offer differs, in ascending order.
    affected: Vec<InstanceUid>,
    /// The members whose offer stays only because they do not accept what is new, in ascending order.
    unaccepted: Vec<(InstanceUid, OfferKind)>,
}

impl UnchangedOffers {
    /// Takes the short hashes of both revisions, and the results of their comparison in the order of the UIDs.
    #[must_use]
    pub fn new(revisions: [String; 2], affected: &[AffectedAgent], unaccepted: &[(InstanceUid, OfferKind)]) -> Self {
        let affected = affected.iter().map(|member| member.agent.uid).collect();
        Self { revisions, affected, unaccepted: unaccepted.to_vec() }
    }

    /// Returns what the results of a member with the revision `shown` say about the revision `offered`.
    fn results(&self, agent: &AgentFacts, shown: &str, offered: &str) -> Results {
        let is_compared = |hash: &str| self.revisions.iter().any(|compared| compared == hash);
        if !is_compared(shown) || !is_compared(offered) || self.affected.binary_search(&agent.uid).is_ok() {
            return Results::OfAnotherRevision;
        }
        let [_, update] = &self.revisions;
        match self.unaccepted.binary_search_by_key(&agent.uid, |(uid, _)| *uid) {
            Ok(place) if offered == update => Results::Unaccepted(self.unaccepted[place].1),
            Ok(_) | Err(_) => Results::OfOfferedRevision,
        }
    }
}

/// Which revision the results of a member belong to.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Results {
    OfOfferedRevision,
    OfAnotherRevision,
    /// They belong to the previous revision, and the member will not accept this part of the offered one.
    Unaccepted(OfferKind),
}

impl FleetCounters {
    /// Counts members about which there is no news.
    pub fn add_unknown(&mut self, members: i64) {
        if members > 0 {
            self.counts.matched += members;
            *self.counts.unknown.get_or_insert_default() += members;
        }
    }

    /// Counts a member. The members must come in the order of their names.
    fn add(&mut self, agent: &AgentFacts, results: Results, now: Timestamp) {
        if agent.is_unknown() {
            self.add_unknown(1);
            return;
        }
        self.counts.matched += 1;
        if agent.is_connected() {
            self.add_connected(agent);
        }
        // Members that wait for a user's approval are offered nothing that they could answer.
        if agent.is_pending {
            *self.counts.pending_approval.get_or_insert_default() += 1;
            return;
        }
        for (kind, _) in prerequisites() {
            if let Some(reason) = agent.prerequisites[kind] {
                (result_rules(kind).count)(&mut self.counts, reason);
            }
        }
        if !agent.accepts_remote_config() {
            self.counts.unsupported += 1;
        }
        let lacks_files = agent.config_reason() == Some(AgentReason::Unsupported)
            || results == Results::Unaccepted(OfferKind::RemoteConfig);
        if agent.is_connected() && lacks_files {
            self.without_files += 1;
        }
        let lacks_packages = agent.lacks_packages() || results == Results::Unaccepted(OfferKind::Packages);
        if agent.is_connected() && lacks_packages {
            self.without_packages += 1;
        }
        if !takes_settings(agent) && !takes_more_than_settings(agent) {
            return;
        }
        if is_present(agent, now) {
            self.present += 1;
        }
        if results == Results::OfOfferedRevision {
            self.add_result(agent, now);
        }
    }

    fn add_connected(&mut self, agent: &AgentFacts) {
        self.counts.connected += 1;
        if agent.loses_data() {
            *self.counts.losing_data.get_or_insert_default() += 1;
        }
        match agent.healthy.as_ref().map(|healthy| healthy.status) {
            Some(ConditionStatus::True) => self.counts.healthy += 1,
            Some(ConditionStatus::False) => *self.counts.unhealthy.get_or_insert_default() += 1,
            Some(ConditionStatus::Unknown) | None => {}
        }
    }

    /// Counts what a member has done with the revision that the fleet offers to it.
    fn add_result(&mut self, agent: &AgentFacts, now: Timestamp) {
        if agent.is_connected() && runs_its_revision(agent) {
            self.counts.up_to_date += 1;
        }
        if agent.is_connected() && runs_other_files(agent, now) {
            self.counts.failed += 1;
            add_failure(&mut self.failures, agent, AgentReason::NotRunning.declaration().name, AgentFacts::NOT_RUNNING);
            return;
        }
        let OfferProgress::Refused(refusal) = &agent.progress else { return };
        if is_present(agent, now) {
            self.counts.failed += 1;
            add_failure(&mut self.failures, agent, &refusal.reason, &refusal.message);
        } else {
            self.absent_refusals += 1;
            add_failure(&mut self.absent_failures, agent, &refusal.reason, &refusal.message);
        }
    }

    /// Counts the refusals of absent members like those of present ones.
    fn include_absent_refusals(&mut self) {
        self.counts.failed += self.absent_refusals;
        self.absent_refusals = 0;
        self.failures.append(&mut self.absent_failures);
        self.failures.sort_by(|one, other| one.agent.cmp(&other.agent));
        self.failures.truncate(MAX_FAILURES);
    }

    /// A fleet must not become ready because all agents have exited with an error.
    fn has_only_absent_refusals(&self) -> bool {
        self.counts.up_to_date == 0 && self.counts.failed == 0 && self.absent_refusals > 0
    }
}

/// Returns whether the agent is connected, or is expected to return.
fn is_present(agent: &AgentFacts, now: Timestamp) -> bool {
    agent.is_connected() || agent.is_reconnecting(RECONNECT_GRACE_PERIOD, now)
}

fn runs_other_files(agent: &AgentFacts, now: Timestamp) -> bool {
    let Some(applied) = agent.config_applied else { return false };
    applied.reason == Some(AgentReason::NotRunning) && now.duration_since(applied.since) >= CONTRADICTION_GRACE_PERIOD
}

fn results_of(
    agent: &AgentFacts,
    fleet_uid: &str,
    revisions: &RevisionReferences,
    unchanged: Option<&UnchangedOffers>,
) -> Results {
    let shown = agent.revision.as_ref().filter(|shown| *shown.fleet_uid == *fleet_uid);
    let offered = revisions.for_agent(&agent.uid, |key| agent.attributes.get(key), String::clone);
    let Some((shown, offered)) = shown.zip(offered) else { return Results::OfAnotherRevision };
    if *shown.hash == **offered {
        return Results::OfOfferedRevision;
    }
    // Its former attributes have put it into the step.
    if agent.selected_by == SelectedBy::FormerAttributes
        && revisions.threshold != Threshold::NONE
        && revisions.update.as_deref() == Some(&*shown.hash)
    {
        return Results::OfOfferedRevision;
    }
    // It has joined the step after the rollout was stopped.
    if revisions.is_stopped() && revisions.current.as_deref() == Some(&*shown.hash) {
        return Results::OfOfferedRevision;
    }
    unchanged.map_or(Results::OfAnotherRevision, |unchanged| unchanged.results(agent, &shown.hash, offered))
}

fn takes_settings(agent: &AgentFacts) -> bool {
    agent.accepts_connection_settings() || is_offered_settings(agent)
}

fn takes_more_than_settings(agent: &AgentFacts) -> bool {
    agent.accepts_remote_config() || prerequisites().any(|(kind, _)| kind.is_accepted_with(agent.capabilities))
}

/// Returns whether the agent has applied its revision. The last part that the agent accepts decides.
fn runs_its_revision(agent: &AgentFacts) -> bool {
    if has_prerequisite(agent, ConditionStatus::False) || agent.lacks_packages() {
        return false;
    }
    if agent.accepts_remote_config() {
        return agent.config_applied.as_ref().is_some_and(ConditionFacts::is_true);
    }
    if agent.config_reason() == Some(AgentReason::Unsupported) {
        return false;
    }
    if has_prerequisite(agent, ConditionStatus::True) {
        return true;
    }
    is_offered_settings(agent) && *agent.progress_with_settings() == OfferProgress::Applied
}

/// Returns whether the condition of any prerequisite has this status.
fn has_prerequisite(agent: &AgentFacts, status: ConditionStatus) -> bool {
    prerequisites().any(|(kind, _)| agent.prerequisites[kind].map(AgentReason::verdict) == Some(status))
}

fn is_offered_settings(agent: &AgentFacts) -> bool {
    agent.settings.as_ref().is_some_and(|settings| settings.offered.is_some())
}

/// Adds an example to `status.failures`, unless the list is full.
pub fn add_failure(failures: &mut Vec<AgentFailure>, agent: &AgentFacts, reason: &str, message: &str) {
    if failures.len() < MAX_FAILURES {
        let host = agent.attributes.get("host.name").map(Into::into);
        failures.push(AgentFailure {
            agent: agent.uid.to_string(),
            host,
            reason: reason.into(),
            message: message.into(),
        });
    }
}

/// The members of each fleet, ordered by UID.
pub type FleetMembers = BTreeMap<ObjectKey, Vec<Arc<AgentFacts>>>;

/// Finds the members of all fleets. `agents` are ordered by UID.
#[must_use]
pub fn group_by_fleet(agents: Vec<Arc<AgentFacts>>) -> FleetMembers {
    let mut members = BTreeMap::<_, Vec<_>>::new();
    for agent in agents {
        if let Some(fleet) = &agent.fleet {
            members.entry((Arc::clone(&agent.namespace), Arc::clone(fleet))).or_default().push(agent);
        }
    }
    members.into_iter().map(|((namespace, name), members)| (ObjectKey::new(&*namespace, &*name), members)).collect()
}

/// Compares the members of a fleet with the revisions that it offers.
#[must_use]
pub fn count(
    members: &[Arc<AgentFacts>],
    fleet_uid: &str,
    offered: &RevisionReferences,
    unchanged: Option<&UnchangedOffers>,
    now: Timestamp,
) -> FleetCounters {
    let mut counters = FleetCounters::default();
    counters.counts.pending_approval = Some(0);
    counters.counts.unhealthy = Some(0);
    // Members that take only settings prove nothing about the rest of a revision.
    let mut configured = FleetCounters::default();
    for agent in members {
        let results = results_of(agent, fleet_uid, offered, unchanged);
        counters.add(agent, results, now);
        if takes_more_than_settings(agent) {
            configured.add(agent, results, now);
        }
    }
    if configured.counts.failed > 0 || configured.has_only_absent_refusals() {
        counters.present = configured.present;
    }
    if counters.has_only_absent_refusals() || configured.has_only_absent_refusals() {
        counters.include_absent_refusals();
    }
    counters
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::{SINCE, facts, member, with};

    /// One minute after [`SINCE`].
    const NOW: Timestamp = Timestamp::constant(1_795_953_660, 0);

    fn counters(agents: Vec<Value>) -> FleetCounters {
        let (current, update) = (Some("3f9a1c2b07".into()), Some("77aa0e1944".into()));
        let offered =
            RevisionReferences { current, update, threshold: Threshold::All, rollout_epoch: 2, attempt: None };
        let mut members = group_by_fleet(facts(agents));
        count(
            &members.remove(&ObjectKey::new("telemetry", "edge")).unwrap_or_default(),
            "edge-uid",
            &offered,
            None,
            NOW,
        )
    }

    /// Returns the numbers of members that are matched, connected, healthy, up to date, failed and unsupported.
    fn numbers(agents: Vec<Value>) -> [i64; 6] {
        let AgentCounts { matched, connected, healthy, up_to_date, failed, unsupported, .. } = counters(agents).counts;
        [matched, connected, healthy, up_to_date, failed, unsupported]
    }

    #[test]
    fn member_stays_up_to_date_while_it_is_assigned_a_revision_with_the_same_offer() {
        let (shown, next) = ("77aa0e1944".to_owned(), "5be0c1d2aa".to_owned());
        let offered = RevisionReferences {
            current: Some(next.clone()),
            update: Some(next.clone()),
            threshold: Threshold::All,
            rollout_epoch: 3,
            attempt: None,
        };
        let members = facts([member(1), member(2)]);
        let unchanged =
            UnchangedOffers { revisions: [shown, next], affected: vec![members[1].uid], unaccepted: Vec::new() };
        let up_to_date = |unchanged| count(&members, "edge-uid", &offered, unchanged, NOW).counts.up_to_date;
        assert_eq!((up_to_date(Some(&unchanged)), up_to_date(None)), (1, 0));
    }

    #[test]
    fn fleet_counters_reflect_agent_status() {
        let mut incapable = member(1);
        incapable["status"]["capabilities"] = json!([]);
        let mut older = member(1);
        older["status"]["revision"]["hash"] = "3f9a1c2b07".into();
        let mut of_a_previous_fleet = member(1);
        of_a_previous_fleet["status"]["revision"]["fleetUID"] = "previous-uid".into();
        let mut elsewhere = member(1);
        elsewhere["metadata"]["namespace"] = "shop".into();
        for (case, agent, expected) in [
            ("healthy", member(1), [1, 1, 1, 1, 0, 0]),
            ("not matched", with(member(1), 0, "False", "NoFleetSelects"), [0, 0, 0, 0, 0, 0]),
            ("in another namespace", elsewhere, [0, 0, 0, 0, 0, 0]),
            ("disconnected", with(member(1), 1, "False", "ConnectionClosed"), [1, 0, 0, 0, 0, 0]),
            ("its replica is gone", with(member(1), 1, "Unknown", "ReplicaGone"), [1, 0, 0, 0, 0, 0]),
            ("failed", with(member(1), 2, "False", "ConfigFailed"), [1, 1, 1, 0, 1, 0]),
            ("template failed", with(member(1), 2, "False", "TemplateFailed"), [1, 1, 1, 0, 1, 0]),
            ("applying", with(member(1), 2, "False", "Applying"), [1, 1, 1, 0, 0, 0]),
            ("unhealthy", with(member(1), 3, "False", "ReportedUnhealthy"), [1, 1, 0, 1, 0, 0]),
            ("takes no configuration", incapable, [1, 1, 1, 0, 0, 1]),
            ("has applied an older revision", older.clone(), [1, 1, 1, 0, 0, 0]),
            ("failed at an older revision", with(older, 2, "False", "ConfigFailed"), [1, 1, 1, 0, 0, 0]),
            ("has what a deleted fleet of that name gave", of_a_previous_fleet, [1, 1, 1, 0, 0, 0]),
        ] {
            assert_eq!(numbers(vec![agent]), expected, "{case}");
        }
    }

    #[test]
    fn refusals_of_absent_agents_count_only_while_no_agent_runs_the_revision() {
        let mut returning = with(with(member(1), 1, "False", "ConnectionClosed"), 2, "False", "ConfigFailed");
        assert_eq!(counters(vec![returning.clone()]).counts.failed, 1, "no agent runs the revision");
        assert_eq!(
            counters(vec![returning.clone(), member(2)]).counts.failed,
            0,
            "a disconnected agent is not counted"
        );
        returning["status"]["conditions"][1]["lastTransitionTime"] = "2026-11-29T12:00:01Z".into();
        assert_eq!(
            counters(vec![returning.clone(), member(2)]).counts.failed,
            1,
            "it was connected within the last minute"
        );
        let gone = with(returning, 1, "False", "AgentDisconnected");
        assert_eq!(counters(vec![gone, member(2)]).counts.failed, 0, "an agent that disconnected is not counted");
    }

    #[test]
    fn agents_pending_approval_count_as_matched_but_not_as_unsupported() {
        let mut pending = with(member(1), 2, "Unknown", "NotAccepted");
        let conditions = pending["status"]["conditions"].as_array_mut().expect("a list");
        conditions.push(json!({"type": "Accepted", "status": "False", "reason": "PendingApproval", "message": "",
            "lastTransitionTime": SINCE}));
        pending["status"]["capabilities"] = json!([]);
        assert_eq!(numbers(vec![pending.clone(), member(2)]), [2, 2, 2, 1, 0, 0]);
        assert_eq!(counters(vec![pending, member(2)]).counts.pending_approval, Some(1));
        assert_eq!(counters(vec![member(2)]).counts.pending_approval, Some(0));
    }

    #[test]
    fn fleet_status_lists_the_first_20_failures_by_agent_name() {
        let failed = |number| with(member(number), 2, "False", "ConfigFailed");
        let upwards = counters((1..=30).map(failed).collect());
        let downwards = counters((1..=30).rev().map(failed).collect());
        assert_eq!(upwards, downwards);
        assert_eq!((upwards.counts.failed, upwards.failures.len()), (30, 20));
        assert_eq!(upwards.failures[19].agent, "01900000-0000-7000-8000-000000000014");
        assert_eq!(upwards.failures[0].message, "no such exporter");
    }

    #[test]
    fn agent_that_accepts_only_telemetry_settings_is_counted_by_their_result() {
        let hash = "ab".repeat(32);
        for (settings, up_to_date, failed) in [
            (json!(null), 0, 0),
            (json!({"offered": hash}), 0, 0),
            (json!({"offered": hash, "lastReported": hash}), 1, 0),
            (json!({"offered": hash, "lastReported": hash, "withheld": "why"}), 0, 0),
            (json!({"offered": hash, "failed": {"hash": hash, "error": "no route", "at": SINCE}}), 0, 1),
        ] {
            let mut agent = with(member(1), 2, "True", "NothingToApply");
            agent["status"]["capabilities"] = json!(["ReportsOwnLogs", "ReportsConnectionSettingsStatus"]);
            agent["status"]["connectionSettings"] = settings.clone();
            assert_eq!(numbers(vec![agent]), [1, 1, 1, up_to_date, failed, 1], "{settings}");
        }
    }

    #[test]
    fn agent_that_takes_only_settings_hides_no_refused_configuration() {
        let mut other = with(member(2), 2, "True", "NothingToApply");
        other["status"]["capabilities"] = json!(["ReportsOwnLogs"]);
        other["status"]["connectionSettings"] = json!({"offered": "ab".repeat(32)});
        let refusing = with(member(1), 2, "False", "ConfigFailed");
        let exited = with(refusing.clone(), 1, "False", "AgentDisconnected");
        for (agent, expected) in [(member(1), (2, 0, 2)), (refusing, (1, 1, 1)), (exited, (1, 1, 0))] {
            let FleetCounters { counts, present, .. } = counters(vec![agent, other.clone()]);
            assert_eq!((counts.up_to_date, counts.failed, present), expected);
        }
    }

    #[test]
    fn member_that_will_not_accept_the_update_is_not_up_to_date_before_it_is_assigned() {
        let members = facts([member(1), member(2), member(3)]);
        let previous = members[0].revision.as_ref().unwrap().hash.to_string();
        let unaccepted = [(members[0].uid, OfferKind::Packages), (members[1].uid, OfferKind::RemoteConfig)];
        let unchanged = UnchangedOffers::new([previous, "next".into()], &[], &unaccepted);
        let next = Some("next".to_owned());
        let offered = RevisionReferences {
            current: next.clone(),
            update: next,
            threshold: Threshold::All,
            rollout_epoch: 3,
            attempt: None,
        };
        let counters = count(&members, "edge-uid", &offered, Some(&unchanged), NOW);
        assert_eq!((counters.counts.up_to_date, counters.without_packages, counters.without_files), (1, 1, 1));
    }
}

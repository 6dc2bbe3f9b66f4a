//! Checks the decisions and the claims in the status of a fleet.

use std::time::Duration;

use anyhow::{Result, bail};
use opamp_operator_api::{agent_fleet::RevisionOutcome, rollout::RolloutPhase};

use super::{FleetRecord, Outage, Promises, Truth};
use crate::{
    Moment,
    agent::{Agent, Habit},
    cluster::PROGRESS_DEADLINE,
    content::Loss,
    seconds,
};

/// The status is true within this time.
const NEWS_DELAY: Duration = Duration::from_secs(5);
/// The same, if the leader must first notice that a replica is silent.
const SILENT_REPLICA_DELAY: Duration = Duration::from_secs(20);

impl Promises {
    /// Checks what the leader has decided since the fleet had the phase and the attempt `before`.
    pub(super) fn check_transition(
        &mut self,
        number: usize,
        before: Option<(RolloutPhase, String)>,
        truth: &Truth<'_>,
    ) -> Result<()> {
        let fleet = &mut self.fleets[number];
        let Some(rollout) = fleet.rollout() else { return Ok(()) };
        let (phase, attempt) = (rollout.phase, rollout.attempt.clone());
        if before == Some((phase, attempt.clone())) {
            return Ok(());
        }
        if fleet.attempts.last().is_none_or(|(last, ..)| *last != attempt) {
            check_attempt_was_asked_for(fleet)?;
            if fleet.current.is_some_and(|current| truth.is_bad(current) && fleet.forced.contains(&current)) {
                fleet.excused.extend(fleet.update);
            }
            fleet.attempts.push((attempt, fleet.update, truth.now));
        }
        // The soaks here are shorter than the time in which a dead WebSocket is noticed.
        let is_unnoticed = |agent: &Agent| agent.habit != Habit::Polls && agent.is_not_missed_yet(truth.now);
        if phase == RolloutPhase::Completed && truth.members(number).any(|(_, agent)| is_unnoticed(agent)) {
            fleet.forced.extend(fleet.update);
            self.continued.extend(fleet.update);
        }
        let has_stopped = matches!(phase, RolloutPhase::Halted | RolloutPhase::RolledBack);
        if has_stopped && before.is_some_and(|(phase, _)| phase == RolloutPhase::Progressing) {
            self.check_good_change_completes(&self.fleets[number], truth)?;
        }
        Ok(())
    }

    fn check_good_change_completes(&self, fleet: &FleetRecord, truth: &Truth<'_>) -> Result<()> {
        let Some(update) = fleet.update else { return Ok(()) };
        let outcome = fleet.status().and_then(|status| status.revisions.first()).map(|record| record.outcome);
        // Only a user can say whether a filter is bad.
        let must_fail = truth.is_bad(update) && truth.harms.loss(update) != Some(Loss::Filter);
        if must_fail || outcome != Some(RevisionOutcome::Failed) {
            return Ok(());
        }
        // The operator cannot tell these from a failure that the update has caused.
        let (.., started_at) = fleet.attempts.last().unwrap();
        if Self::are_failures_excused_by_data(fleet, *started_at, truth) {
            return Ok(());
        }
        let is_troubled = |agent| {
            let troubles: Vec<_> = self.troubles(agent, started_at.saturating_sub(seconds(5))).collect();
            troubles.len() > 1 || troubles.iter().any(|time| time.start + PROGRESS_DEADLINE / 3 < time.end)
        };
        if truth.members(fleet.number).any(|(agent, _)| is_troubled(agent)) {
            return Ok(());
        }
        // An agent that polls restarts to return to an older revision. A replica that has missed that offer counts a crash.
        let has_older_etcd = self.older_etcd_at.is_some_and(|time| started_at.saturating_sub(seconds(5)) <= time);
        if has_older_etcd && truth.members(fleet.number).any(|(_, agent)| agent.habit == Habit::Polls) {
            return Ok(());
        }
        // Its reports are ignored for 33 s, which is longer than the deadline here.
        let mut failures = fleet.status().into_iter().flat_map(|status| &status.failures);
        let is_unheard = truth.members(fleet.number).any(|(_, agent)| agent.may_seem_duplicate_since(*started_at));
        if is_unheard && failures.any(|failure| failure.message == "the agent has not applied the update") {
            return Ok(());
        }
        bail!("{update} is good, but has failed in {}", fleet.name())
    }

    /// Checks that green means green.
    pub(super) fn check_claims(&self, fleet: &FleetRecord, truth: &Truth<'_>) -> Result<()> {
        let now = truth.now;
        if self.had_outage(Outage::Leader, now) {
            return Ok(());
        }
        let delay = if self.had_outage(Outage::Follower, now) { SILENT_REPLICA_DELAY } else { NEWS_DELAY };
        let since = now.saturating_sub(delay);
        self.check_ready(fleet, since, truth)?;
        // The agents of a failed replica are counted again when it returns, until it has told the leader about them.
        if self.outages.iter().any(|(_, time)| (time.end..time.end + seconds(3)).contains(&now)) {
            return Ok(());
        }
        self.check_counters(fleet, since, truth)
    }

    /// The status must know everything that has happened before `since`.
    fn check_ready(&self, fleet: &FleetRecord, since: Moment, truth: &Truth<'_>) -> Result<()> {
        let (Some((true, "Completed")), Some(current)) = (fleet.ready(), fleet.current) else { return Ok(()) };
        let name = fleet.name();
        let is_exempt = fleet.forced.contains(&current) || fleet.excused.contains(&current);
        if truth.is_bad(current) && !is_exempt && fleet.forgot_at.is_none() {
            bail!("{name} is ready with {current}, which is bad");
        }
        let (Some(wanted), wanted_since) = self.wanted else { return Ok(()) };
        let is_wanted = current.password == wanted.password && (current.version == wanted.version || fleet.is_pinned());
        if !is_wanted && wanted_since.max(fleet.edited_at) < since {
            bail!("{name} is ready with {current}, although the user has asked for {wanted}");
        }
        Ok(())
    }

    fn check_counters(&self, fleet: &FleetRecord, since: Moment, truth: &Truth<'_>) -> Result<()> {
        let Some(counts) = fleet.status().and_then(|status| status.agents.as_ref()) else { return Ok(()) };
        let mut up_to_date = 0;
        let mut healthy = 0;
        for (number, agent) in truth.members(fleet.number) {
            // Nobody can know at once that such an agent is gone. Its successors may be counted, too.
            if agent.is_not_missed_yet(since) {
                up_to_date += agent.identities;
                healthy += agent.identities;
                continue;
            }
            let record = &self.agents[&number];
            let was_offered = |content| fleet.offered_at.get(content).is_some_and(|time| since <= *time);
            up_to_date += i64::from(record.ran_at.iter().any(|(content, time)| since <= *time && was_offered(content)));
            healthy += i64::from(record.healthy_at >= Some(since));
        }
        for (counter, claimed, real) in
            [("upToDate", counts.up_to_date, up_to_date), ("healthy", counts.healthy, healthy)]
        {
            if claimed > real {
                bail!("{} claims {counter}={claimed}, but at most {real} are", fleet.name());
            }
        }
        Ok(())
    }
}

/// A second attempt for the same content needs a command. A restore must not start it, and a command acts only once.
fn check_attempt_was_asked_for(fleet: &FleetRecord) -> Result<()> {
    let Some((previous, content, _)) = fleet.attempts.last() else { return Ok(()) };
    let Some(update) = fleet.update else { return Ok(()) };
    if *content != Some(update) || fleet.retried.contains(previous) || fleet.forgot_at.is_some() {
        return Ok(());
    }
    bail!("{} tries {update} again, although nobody has asked for that", fleet.name())
}

//! Describes the states that the fleets must reach after the faults have ended.

use std::time::Duration;

use anyhow::{Result, ensure};
use opamp_operator_api::rollout::RolloutPhase;

use super::{FleetRecord, Promises, Truth, data::may_wait_for_data};
use crate::content::Content;

/// Long enough for everything that the operator does after a delay.
const IDLE_PERIOD: Duration = Duration::from_secs(12);
/// Long enough for two reports of each agent's counters.
const REPORTING_PERIOD: Duration = Duration::from_secs(65);

impl Promises {
    /// Without a user, each rollout has ended or waits for one, and the agents run the last good revision.
    pub fn check_settled(&self, truth: &Truth<'_>) -> Result<()> {
        self.fleets.iter().try_for_each(|fleet| self.check_fleet_is_settled(fleet, truth))
    }

    fn check_fleet_is_settled(&self, fleet: &FleetRecord, truth: &Truth<'_>) -> Result<()> {
        let name = fleet.name();
        let (Some(rollout), Some((_, reason))) = (fleet.rollout(), fleet.ready()) else {
            ensure!(fleet.forgot_at.is_some() && fleet.is_held(), "{name} has no status");
            return Ok(());
        };
        let (wanted, wanted_since) = self.wanted;
        ensure!(wanted_since.max(fleet.edited_at) + IDLE_PERIOD / 2 < truth.now, "a user has just acted");
        let is_current_bad = fleet.current.is_none_or(|current| truth.is_bad(current));
        // A fleet that has lost its history has also lost its age.
        let has_lost_members = fleet.forgot_at.is_some()
            && truth.members(fleet.number).any(|(_, agent)| agent.stored() == Some(Content::CATCH_ALL));
        let has_lost_revision =
            fleet.lost_revision_at.is_some() && ["RevisionLost", "RevisionNotFound"].contains(&reason);
        if is_current_bad || has_lost_members || has_lost_revision {
            return Ok(());
        }
        let is_seen = fleet.update == wanted || fleet.is_held() || rollout.internal.set_aside.is_some();
        ensure!(is_seen, "{name} ignores the last edit");
        match rollout.phase {
            RolloutPhase::Progressing => {
                let waits_for_user = ["Paused", "FailedInOtherFleets", "RevisionNotFound"].contains(&reason);
                let is_frozen = reason == "Frozen" && fleet.is_held();
                let waits_for_data = may_wait_for_data(fleet, reason, truth);
                ensure!(waits_for_user || is_frozen || waits_for_data, "the rollout in {name} does not end");
                Ok(())
            }
            RolloutPhase::Halted => Ok(()),
            RolloutPhase::Completed | RolloutPhase::RolledBack => check_members_run_current(fleet, truth),
        }
    }

    /// All agents run what the user has asked for, and the status says so.
    pub fn check_green(&self, truth: &Truth<'_>) -> Result<()> {
        for fleet in &self.fleets {
            let is_green = fleet.current == self.wanted.0 && fleet.ready() == Some((true, "Completed"));
            ensure!(is_green, "{} does not become ready with the last edit", fleet.name());
            check_members_run_current(fleet, truth)?;
        }
        Ok(())
    }

    /// Idle agents cost the API server nothing.
    pub fn check_idle(&self, truth: &Truth<'_>) -> Result<()> {
        self.check_no_write_for(IDLE_PERIOD, truth)
    }

    /// Nor do their counters, although no two reports are alike.
    pub fn check_idle_with_counters(&self, truth: &Truth<'_>) -> Result<()> {
        self.check_no_write_for(REPORTING_PERIOD, truth)
    }

    fn check_no_write_for(&self, period: Duration, truth: &Truth<'_>) -> Result<()> {
        let (request, time) = &self.last_write;
        ensure!(*time + period <= truth.now, "the operator keeps writing: {request}");
        self.check_green(truth)
    }
}

fn check_members_run_current(fleet: &FleetRecord, truth: &Truth<'_>) -> Result<()> {
    let mut members = 0;
    for (_, agent) in truth.members(fleet.number) {
        let is_well = agent.runs(truth.now) == fleet.current && agent.is_healthy(truth.harms, truth.now);
        ensure!(is_well, "{} does not run the current revision of {}", agent.name, fleet.name());
        members += 1;
    }
    let counts = fleet.status().and_then(|status| status.agents.clone()).unwrap_or_default();
    let is_true = [counts.connected, counts.healthy, counts.up_to_date] == [members; 3];
    ensure!(is_true, "{} has {members} members that are well, but counts {counts:?}", fleet.name());
    Ok(())
}

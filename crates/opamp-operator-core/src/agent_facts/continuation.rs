//! Lets an agent keep its results when it moves to another replica.

use jiff::Timestamp;
use opamp_operator_api::rollout::HealthBaseline;

use super::{AgentFacts, ConditionFacts, RevisionFacts};
use crate::rollout::progress::OfferProgress;

impl AgentFacts {
    /// Adds what the agent's previous replica knew. If the same process has run the same revision there without a
    /// problem, its soak continues. If it has restarted in between, that restart counts.
    pub fn continue_from(&mut self, earlier: &Self) {
        self.joined = self.joined.into_iter().chain(earlier.joined).min();
        let continues_soak = self.is_same_process(earlier) && self.has_kept_working(earlier);
        let has_restarted = earlier.started_at.is_some() && self.has_started_after(earlier);
        let (Some(revision), Some(before)) = (&mut self.revision, &earlier.revision) else { return };
        if revision.hash != before.hash || revision.fleet_uid != before.fleet_uid {
            return;
        }

        revision.baseline = before.baseline;
        // Otherwise, this replica has counted the restart itself.
        if revision.restarted_at <= before.restarted_at {
            revision.restarts = before.restarts;
            revision.restarted_at = before.restarted_at;
            if has_restarted && earlier.progress == OfferProgress::Applied && !before.expects_restart {
                revision.count_restart(self.session.map_or(revision.since, |session| session.since));
            }
        }
        if !continues_soak {
            return;
        }

        revision.since = before.since;
        revision.undisturbed_since = before.undisturbed_since;
        continue_condition(&mut self.healthy, earlier.healthy);
        continue_condition(&mut self.config_applied, earlier.config_applied);
        if let Some(session) = &mut self.session {
            session.continued_from = earlier.session.map(|before| before.connected_since().min(session.since));
        }
    }

    /// Returns when this replica last saw the agent restart or become unhealthy with a revision. Each replica sees only
    /// some of the reports of an agent that polls.
    #[must_use]
    pub fn disturbed_at(&self, revision: &RevisionFacts) -> Option<Timestamp> {
        let own = self.revision.as_ref().filter(|own| own.hash == revision.hash)?;
        let is_excused = revision.baseline == HealthBaseline::Unhealthy;
        let unhealthy = self.healthy.filter(|healthy| healthy.is_false() && !is_excused);
        own.restarted_at.max(unhealthy.map(|healthy| healthy.since))
    }

    /// Returns whether the agent reports a later start than before. An Agent object contains whole seconds.
    pub(crate) fn has_started_after(&self, earlier: &Self) -> bool {
        self.start_second() > earlier.start_second()
    }

    fn is_same_process(&self, earlier: &Self) -> bool {
        if self.start_second() != earlier.start_second() {
            return false;
        }
        // Without a start time, a connection that has ended at a running replica may mean a crash.
        self.started_at.is_some() || earlier.is_connected()
    }

    fn start_second(&self) -> Option<i64> {
        self.started_at.map(Timestamp::as_second)
    }

    fn has_kept_working(&self, earlier: &Self) -> bool {
        if self.progress != OfferProgress::Applied || earlier.progress != OfferProgress::Applied {
            return false;
        }
        // The verdict ignores the health of such an agent, too.
        if earlier.revision.as_ref().is_some_and(|revision| revision.baseline == HealthBaseline::Unhealthy) {
            return true;
        }
        !self.is_unhealthy() && !earlier.is_unhealthy()
    }
}

fn continue_condition(condition: &mut Option<ConditionFacts>, earlier: Option<ConditionFacts>) {
    if let Some(condition) = condition
        && let Some(earlier) = earlier
        && condition.status == earlier.status
    {
        condition.since = earlier.since;
    }
}

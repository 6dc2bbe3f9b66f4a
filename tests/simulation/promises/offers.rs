//! Checks each configuration that an agent gets.

use std::time::Duration;

use anyhow::{Result, bail};

use super::{FleetRecord, Promises, Truth};
use crate::{
    Moment,
    agent::Agent,
    content::{Content, Harm},
    seconds,
};

/// News reaches a connected replica within this time.
const NEWS_DELAY: Duration = Duration::from_secs(5);
/// A replica that is cut off offers the update to no further agent after this time.
const CUT_OFF_DELAY: Duration = Duration::from_secs(15);
/// The first step has one agent, and gets another one at most twice.
pub(super) const MAX_CANARIES: usize = 3;
const MAX_TRIAL_FLEETS: usize = 5;

impl Promises {
    pub fn check_offer(&mut self, agent: usize, content: Content, truth: &Truth<'_>) -> Result<()> {
        let is_first_time = self.agents.entry(agent).or_default().received.insert(content);
        let name = &truth.agents[agent].name;
        let number = truth.agents[agent].fleet;
        if truth.is_bad(content) {
            self.fleets[number].victims.entry(content).or_default().entry(agent).or_insert(truth.now);
        }
        // The health of an agent that is ill with the last good revision says nothing about the next one.
        let was_ill = |member| self.troubles(member, truth.now.saturating_sub(seconds(40))).next().is_some();
        let is_no_witness = |(member, other): (usize, &Agent)| was_ill(member) || !other.is_connected(truth.now);
        if truth.harms.of(content) == Some(Harm::Unhealthy)
            && was_ill(agent)
            && truth.members(number).all(is_no_witness)
        {
            self.fleets[number].forced.insert(content);
        }
        let fleet = &self.fleets[number];
        if content == Content::CATCH_ALL {
            return self.check_stays_in_fleet(name, fleet, truth.now);
        }
        if fleet.held_versions.contains(&content.version) {
            bail!("{name} got {content}, although {} is paused, frozen or pinned", fleet.name());
        }
        if is_first_time {
            self.check_stopped_means_stopped(name, content, fleet, truth.now)?;
        }
        if truth.is_bad(content) && fleet.has_good_revision && !fleet.forced.contains(&content) {
            self.check_bad_change_reaches_one_agent(content, fleet, truth)?;
            self.check_shared_edit_starts_in_few_fleets(content)?;
        }
        Ok(())
    }

    fn news_delay(&self, now: Moment) -> Duration {
        if self.had_any_outage(now) { CUT_OFF_DELAY } else { NEWS_DELAY }
    }

    fn check_stays_in_fleet(&self, agent: &str, fleet: &FleetRecord, now: Moment) -> Result<()> {
        let was_absent = fleet.absent_at.is_some_and(|time| now < time + NEWS_DELAY || self.had_any_outage(time));
        if was_absent || fleet.forgot_at.is_some() {
            return Ok(());
        }
        bail!("{agent} went to the catch-all fleet, although {} is older", fleet.name())
    }

    fn check_stopped_means_stopped(
        &self,
        agent: &str,
        content: Content,
        fleet: &FleetRecord,
        now: Moment,
    ) -> Result<()> {
        let Some((stopped, since)) = fleet.stopped else { return Ok(()) };
        if stopped != content || now <= since + self.news_delay(now) {
            return Ok(());
        }
        bail!("{agent} got {content}, although its rollout has been stopped since {since:?}")
    }

    fn check_bad_change_reaches_one_agent(
        &self,
        content: Content,
        fleet: &FleetRecord,
        truth: &Truth<'_>,
    ) -> Result<()> {
        let victims = &fleet.victims[&content];
        let seen = fleet.attempts.iter().filter(|(_, update, _)| *update == Some(content)).count();
        let attempts = seen + usize::from(fleet.forgot_at.is_some());
        // The first step replaces an agent that proves nothing: it was ill before, or was gone before it answered.
        let proves_nothing = |(agent, got_at): &(&usize, &Moment)| {
            self.troubles(**agent, got_at.saturating_sub(seconds(40))).next().is_some()
                || self.had_any_outage(**got_at)
                || fleet.absent_at >= Some(**got_at)
                || self.was_away(**agent, content, **got_at)
                || truth.harms.loss(content).is_some() && !self.shows_loss(**agent, **got_at, truth)
                || truth.harms.loss(content).is_some() && fleet.excused.contains(&content)
        };
        let allowed = (attempts + victims.iter().filter(proves_nothing).count()).min(attempts * MAX_CANARIES);
        if victims.len() <= allowed {
            return Ok(());
        }
        let names: Vec<_> = victims.keys().map(|agent| &*truth.agents[*agent].name).collect();
        bail!("{content} is bad, and has reached {} in {attempts} attempts", names.join(", "))
    }

    /// Returns whether an earlier edit had made an agent exit when its turn came. Another one may have taken its place.
    fn was_away(&self, agent: usize, content: Content, got_at: Moment) -> bool {
        self.agents[&agent].exits.iter().any(|(other, time)| *other != content && got_at < *time + seconds(80))
    }

    fn check_shared_edit_starts_in_few_fleets(&self, content: Content) -> Result<()> {
        if self.continued.contains(&content) {
            return Ok(());
        }
        let proven = self.fleets.iter().filter(|fleet| fleet.has_good_revision);
        let victims = proven.filter_map(|fleet| fleet.victims.get(&content));
        let reached = victims
            .filter(|victims| victims.iter().any(|(agent, got_at)| !self.was_away(*agent, content, *got_at)))
            .count();
        let requests = self.requests.get(&content).copied().unwrap_or(1);
        if reached <= requests * MAX_TRIAL_FLEETS + self.extra_trials {
            return Ok(());
        }
        bail!("{content} is bad, and has reached {reached} fleets")
    }
}

//! Checks what a rollout makes of the counters, and says when they cannot show the truth.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use opamp_operator_api::{data_check::DataFlowResult, reasons::AgentReason, rollout::RolloutPhase};

use super::{FleetRecord, Promises, Truth, offers::MAX_CANARIES};
use crate::{
    Moment,
    agent::Agent,
    content::{Content, Loss},
};

/// For how long a fault of an agent or of the backend leaves traces in the counters.
const AFTERMATH: Duration = Duration::from_secs(40);

/// The reasons with which an agent fails because of its counters.
const LOSS_REASONS: [AgentReason; 4] = [
    AgentReason::ExporterFailing,
    AgentReason::ExporterStalled,
    AgentReason::ReceiverRefusing,
    AgentReason::NothingExported,
];

impl Promises {
    /// A change that loses data does not pass the first step. If no agent could show the loss, it is exempt from now on.
    pub(super) fn check_loss_stays_in_first_step(&mut self, number: usize, truth: &Truth<'_>) -> Result<()> {
        let fleet = &self.fleets[number];
        let (Some(rollout), Some(update)) = (fleet.rollout(), fleet.update) else { return Ok(()) };
        let has_passed = rollout.step > 1 || rollout.phase == RolloutPhase::Completed;
        if !has_passed || truth.harms.loss(update).is_none() || fleet.forced.contains(&update) {
            return Ok(());
        }
        if let Some(agent) = self.overlooked_agent(update, fleet, truth) {
            bail!("{update} loses data, and has passed the first step, although {} could show that", agent.name);
        }
        self.fleets[number].forced.insert(update);
        Ok(())
    }

    /// Returns an agent that has shown the loss in the first step, or that the step should have asked.
    fn overlooked_agent<'t>(&self, update: Content, fleet: &FleetRecord, truth: &'t Truth<'_>) -> Option<&'t Agent> {
        let victims = fleet.victims.get(&update)?;
        let canaries = || victims.keys().map(|number| &truth.agents[*number]);
        // An agent decides its own verdict.
        if fleet.excused.contains(&update) || canaries().any(Agent::lies) {
            return None;
        }
        if let Some((number, _)) = victims.iter().find(|(number, got_at)| self.shows_loss(**number, **got_at, truth)) {
            return Some(&truth.agents[*number]);
        }
        // A tenth of the data looks like all of it, if nobody knows how much it was before.
        let seems_to_flow = canaries().any(Agent::has_delivered);
        let since = *victims.values().min()?;
        if seems_to_flow || victims.len() >= MAX_CANARIES || self.had_any_outage(since) {
            return None;
        }
        let mut others = truth.members(fleet.number).filter(|(number, _)| !victims.contains_key(number));
        let (_, agent) =
            others.find(|(number, agent)| agent.has_delivered_before(since) && self.is_calm(*number, since, truth))?;
        Some(agent)
    }

    /// Returns whether the reports of an agent show the loss of a content that it has got at this time.
    pub(super) fn shows_loss(&self, number: usize, got_at: Moment, truth: &Truth<'_>) -> bool {
        truth.agents[number].has_known_baseline() && self.is_calm(number, got_at, truth)
    }

    /// Returns whether an agent is honest, has had no fault around this time or later, and had a backend then.
    fn is_calm(&self, number: usize, time: Moment, truth: &Truth<'_>) -> bool {
        let since = time.saturating_sub(AFTERMATH);
        let agent = &truth.agents[number];
        let is_troubled = self.troubles(number, since).next().is_some() || !agent.is_connected(truth.now);
        !agent.lies() && !is_troubled && !truth.harms.had_backend_fault(since..time)
    }

    /// Returns whether the failures of a good change are those that the counters can cause: that of a liar, and those in
    /// an outage that no majority of witnesses knows of.
    pub(super) fn are_failures_excused_by_data(fleet: &FleetRecord, started_at: Moment, truth: &Truth<'_>) -> bool {
        let failures = fleet.status().map_or(&[][..], |status| &status.failures);
        let had_outage = truth.harms.had_backend_fault(started_at.saturating_sub(AFTERMATH)..truth.now);
        let is_unexplained = had_outage && !has_honest_majority(fleet, truth);
        let is_liar = |host: &str| truth.agents.iter().any(|agent| agent.lies() && agent.name == host);
        !failures.is_empty()
            && failures.iter().all(|failure| {
                let is_loss = LOSS_REASONS.iter().any(|reason| reason.declaration().name == failure.reason);
                failure.host.as_deref().is_some_and(is_liar) || is_loss && is_unexplained
            })
    }

    /// Each rollout that has waited for a user because of its data has gone on.
    pub fn check_accepted(&self, truth: &Truth<'_>) -> Result<()> {
        for fleet in &self.fleets {
            let is_waiting = fleet.ready() == Some((false, "DataChanged")) && !is_held_by_liar(fleet, truth);
            ensure!(!is_waiting, "{} still waits, although a user has accepted the change", fleet.name());
        }
        self.check_settled(truth)
    }

    /// Returns the fleets whose rollout waits for a user, because much less data leaves.
    pub fn fleets_with_changed_data(&self) -> Vec<usize> {
        let waiting = self.fleets.iter().filter(|fleet| fleet.ready() == Some((false, "DataChanged")));
        waiting.map(|fleet| fleet.number).collect()
    }
}

/// A good change never asks a user whether less data is intended.
pub(super) fn check_no_false_alarm(fleet: &FleetRecord, truth: &Truth<'_>) -> Result<()> {
    let (Some(update), Some(flow)) = (fleet.update, fleet.rollout().and_then(|it| it.data_flow.as_ref())) else {
        return Ok(());
    };
    if flow.result != DataFlowResult::Changed || truth.is_bad(update) || is_held_by_liar(fleet, truth) {
        return Ok(());
    }
    bail!("{update} is good, but {} says: {}", fleet.name(), flow.message)
}

/// Returns whether a rollout may wait with this reason for ever, although the backend works.
pub(super) fn may_wait_for_data(fleet: &FleetRecord, reason: &str, truth: &Truth<'_>) -> bool {
    let loss = fleet.update.and_then(|update| truth.harms.loss(update));
    match reason {
        "DataChanged" => loss == Some(Loss::Filter) || is_held_by_liar(fleet, truth),
        // Nobody can say that the backend works.
        "BackendDown" => loss.is_some() && !has_honest_majority(fleet, truth) || is_held_by_liar(fleet, truth),
        _ => false,
    }
}

/// Returns whether most witnesses are honest. A witness is connected, and has delivered data since its collector started.
fn has_honest_majority(fleet: &FleetRecord, truth: &Truth<'_>) -> bool {
    let members = || truth.members(fleet.number).map(|(_, agent)| agent);
    let honest = members().filter(|agent| !agent.lies() && agent.is_connected(truth.now) && agent.has_delivered());
    honest.count() > members().filter(|agent| agent.lies()).count()
}

/// Returns whether the status names a liar as the agent that holds the rollout up.
fn is_held_by_liar(fleet: &FleetRecord, truth: &Truth<'_>) -> bool {
    let Some(flow) = fleet.rollout().and_then(|rollout| rollout.data_flow.as_ref()) else { return false };
    truth.agents.iter().any(|agent| agent.lies() && flow.message.starts_with(&format!("on {},", agent.name)))
}

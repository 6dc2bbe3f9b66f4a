//! Keeps the agent's facts up to date, and decides when the leader hears of them.

use std::sync::Arc;

use opamp::{
    offers::Offer,
    session::{Channel, Presence},
};
use opamp_operator_core::agent_facts::{AgentFacts, Delivery, RevisionFacts, SelectedBy};

use super::AgentUpdate;
use crate::{
    agent_table::changed_agents::Priority,
    agents::status::facts::{FactsContext, facts},
    bridge::{actions::AgentAction, agent_state::has_answered, client::AgentClient, status_owner::is_written_by},
};

/// What an agent has sent.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Heard {
    Nothing,
    Message,
    FullReport,
}

impl AgentUpdate<'_> {
    /// Brings the facts up to date at the end of a decision.
    pub(super) fn update_facts(&mut self) {
        let must_show_poll = self.must_show_poll();
        self.needs_facts |= self.was_report_refused();
        let may_have_changed = self.urgency.is_some() || self.needs_facts || self.has_offered || must_show_poll;
        if !may_have_changed && self.flow_report.is_none() {
            return;
        }
        let next = match &self.state.facts {
            // Each agent reports its counters twice a minute, and mostly nothing else.
            Some(facts) if !may_have_changed && !facts.polls() => Some(AgentFacts::clone(facts)),
            Some(_) | None => self.next_facts(),
        };
        let Some(mut next) = next else { return };
        self.follow_data_flow(&mut next);
        if self.state.facts.as_deref() == Some(&next) && !must_show_poll {
            return;
        }
        if self.is_news()
            && let Some(session) = &mut next.session
        {
            session.heard_at = self.now.wall;
        }
        next.share_texts(&mut self.inputs.shared_texts.lock());

        let before = self.state.latest_facts();
        let is_new_problem = next.has_problem() && !before.is_some_and(AgentFacts::has_problem);
        if let Some(revision) = &next.revision
            && !before.and_then(|before| before.revision.as_ref()).is_some_and(|it| is_same_assignment(it, revision))
        {
            self.reoffer_in_new_attempt(revision);
        }
        self.state.facts = Some(Arc::new(next));
        self.act(AgentAction::ReportFacts(if is_new_problem { Priority::Problem } else { Priority::Ordinary }));
    }

    fn next_facts(&self) -> Option<AgentFacts> {
        let state = &*self.state;
        // The replica has forgotten the fleet of such an agent.
        if state.status.is_released() {
            return None;
        }
        let settings = self.inputs.settings;
        let context = FactsContext {
            previous: state.latest_facts(),
            inherited: state.inherited.as_deref(),
            interval: state.session.presence().and_then(Presence::longest_interval),
            now: self.now.wall,
        };
        let mut next = facts(&state.describe(&settings.own_namespace)?, context)?;
        // No leader knows the agent's last session if all replicas have restarted.
        if state.facts.is_none()
            && let Some(object) = &state.object
            && object.is_claimed()
            && !is_written_by(object, &settings.owner)
        {
            next.continue_from(&object.facts);
        }
        if state.assignment.former_attributes().is_some() {
            next.selected_by = SelectedBy::FormerAttributes;
        }
        let is_up_to_date = self.heard != Heard::Nothing && !state.session.may_have_missed_reports();
        next.is_report_refused = self.was_report_refused() && !is_up_to_date;
        let has_answered = has_answered(&next);
        if let Some(revision) = &mut next.revision {
            if self.has_offered {
                revision.record_offer(self.now.wall);
            }
            if has_answered {
                revision.delivery = Delivery::NotNeeded;
            }
        }
        Some(next)
    }

    /// Returns whether this replica knows as much about the agent as any other, because the agent has just told it.
    fn is_news(&self) -> bool {
        let polls = self.state.session.presence().is_some_and(|presence| presence.channel == Channel::Http);
        self.heard != Heard::Nothing && !(polls && self.state.session.may_have_missed_reports())
    }

    /// Returns whether the leader needs to know of a poll, even if it has changed nothing. The poll may contradict
    /// what another replica has heard, and an agent in the first step must prove that it is alive.
    fn must_show_poll(&self) -> bool {
        if self.state.session.channel() != Some(Channel::Http) || !self.is_news() {
            return false;
        }
        // The leader orders the news of replicas by their clocks, which cannot tell polls apart that follow at once.
        if self.heard == Heard::FullReport || self.state.session.is_configured_elsewhere() {
            return true;
        }
        let Some((fleet, facts)) = self.state.fleet().zip(self.state.facts.as_ref()) else { return false };
        fleet.attempt_with(facts).is_some_and(|attempt| attempt.step == 1)
    }

    /// Offers once more what failed before this attempt of a rollout.
    fn reoffer_in_new_attempt(&mut self, revision: &RevisionFacts) {
        let Some(fleet) = self.state.fleet() else { return };
        let Some(attempt) = fleet.attempt_of(&revision.hash) else { return };
        let started_at = attempt.started_at;
        // Include a configuration that still waits for its prerequisites.
        let remote_config = self.state.assignment.offer(Some(revision)).remote_config;
        let offer = Offer { remote_config, ..self.state.offer() };
        self.needs_push |= self.state.session.reoffer_failed_before(started_at, &offer);
    }

    fn was_report_refused(&self) -> bool {
        self.state.facts.as_ref().is_some_and(|facts| facts.is_report_refused)
    }

    /// Records that the session lacks a report of this client, for lack of memory.
    pub fn record_refused_report(&mut self, client: &AgentClient) {
        // Anybody can send the instance UID of another agent.
        if !self.state.clients.has_identity_of(client) || self.was_report_refused() {
            return;
        }
        if let Some(facts) = &mut self.state.facts {
            Arc::make_mut(facts).is_report_refused = true;
            self.act(AgentAction::ReportFacts(Priority::Ordinary));
        }
    }

    /// Records that the agent's next restart is no crash.
    pub(super) fn expect_restart(&mut self) {
        if let Some(facts) = &mut self.state.facts
            && let Some(revision) = &mut Arc::make_mut(facts).revision
        {
            revision.expects_restart = true;
            self.act(AgentAction::ReportFacts(Priority::Ordinary));
        }
    }

    /// Stops counting a disconnected agent whose object was deleted.
    pub(super) fn forget_facts_if_released(&mut self) {
        if self.state.status.is_released() && self.state.facts.take().is_some() {
            self.act(AgentAction::ReportFacts(Priority::Ordinary));
        }
    }
}

fn is_same_assignment(one: &RevisionFacts, other: &RevisionFacts) -> bool {
    one.fleet_uid == other.fleet_uid && one.rollout_epoch == other.rollout_epoch
}

//! Decides which fleet an agent belongs to, whether it needs an approval, and what it gets.

use std::{mem, sync::Arc};

use opamp::{
    offers::{Offer, OfferKind, connection_settings::Recipient},
    session::Channel,
};
use opamp_operator_core::{
    agent_summary::Acceptance,
    fleets::{AssignmentInput, offers::remote_config::AgentFiles},
};

use super::AgentUpdate;
use crate::{
    agents::{status::view::PrerequisitesView, writer::queue::Urgency},
    bridge::{
        actions::AgentAction,
        assignment::{DesiredConnectionSettings, FilesInput},
        authorize::acceptance,
        connection_settings::AgentSettings,
        pending_approvals::{ApprovalSlot, ApprovalWait},
    },
};

impl AgentUpdate<'_> {
    /// Updates the agent's fleet and offer if they may have changed. Does nothing if the agent has disconnected and needs
    /// no further write.
    pub(super) fn refresh(&mut self) {
        let Some(&presence) = self.state.session.presence().filter(|_| !self.state.status.is_released()) else {
            return;
        };
        let hashes = |offer: Offer| OfferKind::ALL.map(|kind| offer.of(kind).map(|offer| offer.hash));
        let previous = hashes(self.state.offer());
        self.state.suspension.take_if(|suspension| suspension.until <= self.now.instant);
        self.refresh_assignment();
        self.refresh_prerequisites();
        self.refresh_connection_settings(presence.channel);
        self.needs_push |= self.state.refresh_custom_capabilities();
        self.review_open_request();
        self.request_approval_slot();
        self.audit_admission();
        self.needs_push |= hashes(self.state.offer()) != previous;
    }

    /// Continues with the files that were rendered in the background.
    pub fn finish_rendering(&mut self, files: Option<Arc<AgentFiles>>) {
        self.state.assignment.is_rendering = false;
        self.rendered = files;
        self.refresh();
    }

    fn refresh_assignment(&mut self) {
        let (state, inputs) = (&mut *self.state, self.inputs);
        let Some(client) = &state.client else { return };
        let input = AssignmentInput {
            uid: self.uid,
            client: client.principal.as_ref().into(),
            attributes: state.session.record().description.as_ref(),
            namespace: state.object.as_deref().map(|object| &*object.namespace),
        };
        let last_offered = state.object.as_deref().and_then(|object| object.revision.as_ref());
        let files = FilesInput { rendered: self.rendered.as_ref(), account: state.memory.account() };
        let update = state.assignment.refresh(&inputs.fleets, &input, files, last_offered, self.now.instant);
        if state.assignment.needs_rendering() && !mem::replace(&mut state.assignment.is_rendering, true) {
            self.actions.list.push(AgentAction::Render(client.clone()));
        }
        let next = state.fleet().map_or(Acceptance::Admitted, |fleet| acceptance(fleet, &inputs.objects));
        let previous = mem::replace(&mut state.fleet_acceptance, next);
        if let Some(credentials) = state.admitting_fleet().and_then(|fleet| fleet.credentials.clone()) {
            state.assignment.known_secrets = Some(credentials);
        }
        self.write((previous != next).then_some(Urgency::Configuration));
        self.write(update.urgency);
        self.actions.list.extend(update.outdated.map(AgentAction::RefreshFleet));
    }

    fn refresh_prerequisites(&mut self) {
        let next = self.state.assigned().map(|agent| agent.prerequisites(self.inputs));
        let next = next.filter(|next| next.view != PrerequisitesView::default());
        let is_changed = self.state.prerequisites.as_ref().map(|it| &it.view) != next.as_ref().map(|it| &it.view);
        self.state.prerequisites = next.map(Box::new);
        self.write(is_changed.then_some(Urgency::Configuration));
    }

    fn refresh_connection_settings(&mut self, channel: Channel) {
        let state = &mut *self.state;
        let recipient = Recipient { capabilities: state.session.record().capabilities, transport: channel.into() };
        let (desired, acceptance) = (state.desired_connection_settings(), state.acceptance());
        let (current, mut next) = (state.connection_settings.as_deref(), None);
        if let DesiredConnectionSettings::Settings { fleet, connection } = desired {
            if current.is_some_and(|current| current.is_current(connection, (recipient, acceptance), self.now)) {
                return;
            }
            next = Some(AgentSettings::new(
                fleet,
                connection,
                (recipient, acceptance),
                state.memory.account(),
                self.inputs,
            ));
        }
        let view = |settings: &AgentSettings| (settings.view(), settings.issued.clone());
        let is_changed = current.map(view) != next.as_ref().map(view);
        state.certificate_requests = desired.certificate_requests().unwrap_or(state.certificate_requests);
        state.connection_settings = next.map(Box::new);
        self.write(is_changed.then_some(Urgency::Configuration));
    }

    /// Requests a slot for an agent that needs approval. Releases it once the agent's object is pending.
    fn request_approval_slot(&mut self) {
        let state = &mut *self.state;
        let pending_in = state.object.as_ref().filter(|object| object.is_pending()).map(|object| &*object.namespace);
        let fleet = state.fleet().filter(|_| state.acceptance() == Acceptance::Pending);
        match (fleet.filter(|fleet| pending_in != Some(&fleet.namespace)).zip(state.client.as_ref()), &state.approval) {
            (None, _) => state.approval = ApprovalWait::No,
            (Some((fleet, _)), ApprovalWait::Reserved(slot)) if slot.namespace == fleet.namespace => {}
            (Some((fleet, client)), _) => {
                self.actions.list.push(AgentAction::ReserveApprovalSlot(Arc::clone(fleet), client.clone()));
                state.approval = ApprovalWait::Reserving;
            }
        }
    }

    /// Handles the result of [`AgentAction::ReserveApprovalSlot`].
    pub fn set_approval_slot(&mut self, slot: Option<Arc<ApprovalSlot>>) {
        if matches!(self.state.approval, ApprovalWait::Reserving) {
            self.write(if slot.is_some() { Urgency::NewAgent } else { Urgency::Other });
            self.state.approval = slot.map_or(ApprovalWait::LimitReached, ApprovalWait::Reserved);
            self.audit_admission();
        }
    }
}

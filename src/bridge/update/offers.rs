//! Decides which fleet an agent belongs to, whether it needs an approval, and what it gets.

use std::sync::Arc;

use opamp::{
    offers::{OfferHash, OfferKind, PerKind, connection_settings::Recipient},
    session::Channel,
};
use opamp_operator_core::fleets::{AssignmentInput, FleetEntry, offers::remote_config::AgentFiles};

use super::AgentUpdate;
use crate::{
    agents::writer::queue::Urgency,
    bridge::{
        actions::AgentAction,
        agent_state::{known_configs, received},
        assignment::{AssignmentSource, AssignmentUpdate, DesiredConnectionSettings},
        connection_settings::{AgentSettings, SettingsRecipient},
        pending_approvals::ApprovalTicket,
        prerequisites::OfferPrerequisites,
    },
};

impl AgentUpdate<'_> {
    /// Updates the agent's fleet and offer if they may have changed.
    pub(super) fn refresh(&mut self) {
        // The agent has disconnected and needs no further write.
        if self.state.status.is_released() {
            return;
        }
        let Some(presence) = self.state.session.presence() else { return };
        let channel = presence.channel;
        let previous = self.offer_hashes();
        self.state.suspension.end_if_due(self.now.instant);
        self.refresh_assignment();
        self.refresh_acceptance();
        self.refresh_prerequisites();
        self.refresh_connection_settings(channel);
        self.needs_push |= self.state.refresh_custom_capabilities();
        self.review_open_request();
        self.review_approval_ticket();
        self.audit_admission();
        self.needs_push |= self.offer_hashes() != previous;
    }

    fn offer_hashes(&self) -> PerKind<Option<OfferHash>> {
        let offer = self.state.offer();
        PerKind::from_fn(|kind: OfferKind| offer.of(kind).map(|part| part.hash))
    }

    /// Makes files that the bridge has rendered available to this decision.
    pub fn use_files(&mut self, files: Option<Arc<AgentFiles>>) {
        self.rendered = files;
    }

    /// Continues with the files that were rendered in the background.
    pub fn finish_rendering(&mut self, files: Option<Arc<AgentFiles>>) {
        self.state.assignment.finish_rendering();
        self.use_files(files);
        self.refresh();
    }

    fn refresh_assignment(&mut self) {
        let state = &mut *self.state;
        let Some(client) = state.clients.current() else { return };
        let object = state.object.as_deref();
        let input = AssignmentInput {
            uid: self.uid,
            client: client.principal.as_ref().into(),
            attributes: state.session.record().description.as_ref(),
            former_attributes: None,
            namespace: object.map(|object| &*object.namespace),
            received: received(state.facts.as_deref(), object, &state.session, &state.assignment),
            known_configs: &known_configs(&state.session, state.facts.as_deref()),
        };
        let former_attributes = state.attributes_that_keep_place(&input, &self.inputs.fleets, self.now.wall);
        state.assignment.set_former_attributes(former_attributes.as_ref());
        let input = AssignmentInput { former_attributes: former_attributes.as_ref(), ..input };
        let last_offered = object.and_then(|object| object.facts.revision.as_ref());
        let source = AssignmentSource {
            fleets: &self.inputs.fleets,
            rendered: self.rendered.as_ref(),
            account: state.memory.account(),
        };
        let AssignmentUpdate { urgency, outdated } =
            state.assignment.refresh(&input, source, last_offered, self.now.instant);
        if state.assignment.begin_rendering() {
            self.actions.list.push(AgentAction::Render(client.clone()));
        }
        if let Some(urgency) = urgency {
            self.write(urgency);
        }
        if let Some(fleet) = outdated {
            self.act(AgentAction::RefreshFleet(fleet));
        }
    }

    fn refresh_acceptance(&mut self) {
        let in_fleet = self.acceptance_in_fleet();
        if self.state.admission.follow_fleet(in_fleet) {
            self.write(Urgency::Configuration);
        }
        // Only an admitted agent gets the secrets of its fleet.
        if self.state.admission.is_admitted() {
            self.state.assignment.remember_secrets();
        }
    }

    fn refresh_prerequisites(&mut self) {
        let next = self.state.assigned().map(|agent| agent.prerequisites(self.inputs));
        let next = next.filter(|next| !next.is_empty());
        let current = self.state.prerequisites.as_deref();
        if current.map(OfferPrerequisites::view) != next.as_ref().map(OfferPrerequisites::view) {
            self.write(Urgency::Configuration);
        }
        // The agent has lost the configuration while it was away. After an offer, a repetition would not help.
        if next.as_ref().is_some_and(OfferPrerequisites::runs_other_files)
            && !self.state.session.has_sent_since_start(OfferKind::RemoteConfig)
        {
            self.state.session.repeat_lost_offer(OfferKind::RemoteConfig);
            self.needs_push = true;
        }
        self.state.prerequisites = next.map(Box::new);
    }

    fn refresh_connection_settings(&mut self, channel: Channel) {
        let state = &*self.state;
        let agent = SettingsRecipient {
            recipient: Recipient { capabilities: state.session.record().capabilities, transport: channel.into() },
            acceptance: state.admission.acceptance(),
        };
        let current = state.connection_settings.as_deref();
        let desired = state.desired_connection_settings();
        let next = match desired {
            DesiredConnectionSettings::Settings { fleet, connection } => {
                if current.is_some_and(|current| current.is_current(connection, agent, self.now)) {
                    return;
                }
                Some(AgentSettings::new(fleet, connection, agent, state.memory.account(), self.inputs))
            }
            DesiredConnectionSettings::Undetermined | DesiredConnectionSettings::Nothing => None,
        };
        let shows_same = match (current, &next) {
            (Some(current), Some(next)) => current.shows_same_as(next),
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        };
        if let Some(certificate_requests) = desired.certificate_requests() {
            self.needs_push |= self.state.certificate_requests != certificate_requests;
            self.state.certificate_requests = certificate_requests;
        }
        self.state.connection_settings = next.map(Box::new);
        if !shows_same {
            self.write(Urgency::Configuration);
        }
    }

    /// Requests a ticket for an agent that needs approval. Returns the ticket once the agent's object is pending.
    fn review_approval_ticket(&mut self) {
        let Some(fleet) = self.fleet_that_needs_ticket() else {
            self.state.admission.return_ticket();
            return;
        };
        if self.state.admission.holds_ticket_for(&fleet.namespace) {
            return;
        }
        let Some(client) = self.state.clients.current().cloned() else { return };
        self.state.admission.request_ticket();
        self.act(AgentAction::RequestApprovalTicket { fleet, client });
    }

    /// Returns the fleet whose approval the agent needs, unless an object in its namespace already shows that.
    fn fleet_that_needs_ticket(&self) -> Option<Arc<FleetEntry>> {
        if !self.state.admission.is_pending() {
            return None;
        }
        let fleet = self.state.fleet()?;
        if let Some(object) = &self.state.object
            && object.is_pending()
            && *object.namespace == *fleet.namespace
        {
            return None;
        }
        Some(Arc::clone(fleet))
    }

    /// Handles the result of [`AgentAction::RequestApprovalTicket`]. `None` is a refusal.
    pub fn receive_approval_ticket(&mut self, ticket: Option<Arc<ApprovalTicket>>) {
        // Another decision in between may have ended the wait.
        if !self.state.admission.is_ticket_requested() {
            return;
        }
        if let Some(ticket) = ticket {
            self.state.admission.hold_ticket(ticket);
            self.write(Urgency::NewAgent);
        } else {
            self.state.admission.refuse_ticket();
            self.write(Urgency::Other);
        }
        self.audit_admission();
    }
}

//! The view of an agent from which the writer renders its status.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use opamp::{
    offers::OfferKind,
    session::{Channel, Presence},
};
use opamp_operator_api::{
    agent::{AgentTransport, CertificateStatus},
    enrollment::Approval,
};
use opamp_operator_core::agent_summary::Acceptance;

use super::AgentState;
use crate::{
    agents::status::view::{
        AgentView, AssignmentView, ConnectionSettingsView, ConnectionView, EffectiveConfigView, FleetOfferView,
        FleetView, IssuedCertificateView, LivenessView, OfferConditionView, PrerequisitesView, UnmatchedCause,
    },
    authentication::principal::Proof,
    bridge::{
        assignment::DesiredConnectionSettings, client::AgentClient, connection_settings::AgentSettings,
        effective_config::EffectiveConfigState,
    },
};

/// The assignment that the status shows.
struct Placement<'a> {
    assignment: AssignmentView,
    /// The namespace of the agent's object. `None` if it belongs to the operator's own namespace.
    namespace: Option<&'a str>,
}

impl AgentState {
    /// Returns the current view. `None` if another replica owns the status, or if this replica does not know enough
    /// about the agent yet.
    pub fn view(&self, own_namespace: &str) -> Option<AgentView> {
        if !self.status.is_ours() {
            return None;
        }
        // It is not decided yet whether the agent may have an object.
        if self.awaits_second_poll {
            return None;
        }
        self.describe(own_namespace)
    }

    /// Returns the current view, whichever replica owns the status.
    pub fn describe(&self, own_namespace: &str) -> Option<AgentView> {
        // It is not decided yet whether the agent may wait for approval.
        if self.admission.is_ticket_requested() {
            return None;
        }
        let client = self.clients.current()?;
        let presence = self.session.presence()?;
        let placement = self.placement()?;
        Some(AgentView {
            uid: self.session.uid(),
            predecessor: self.uid_origin.predecessor(),
            namespace: placement.namespace.unwrap_or(own_namespace).into(),
            claim_number: self.status.claim_number(),
            record: self.session.record().clone(),
            assignment: placement.assignment,
            prerequisites: self.prerequisites_view(),
            acceptance: self.admission.acceptance(),
            needs_approval: self.fleet().is_some_and(|fleet| fleet.enrollment.approval == Approval::Manual),
            certificate: self.certificate_in_use(),
            connection_settings: self.connection_settings_view(),
            assumed_connection_settings: self.session.delivered(OfferKind::ConnectionSettings),
            issued_certificate: self.issued_certificate_view(),
            connection: connection_view(client, presence),
            effective_config: self.effective_config_view(),
            reoffer_granted: self.reoffer_granted(),
            facts: self.facts.clone(),
            has_problem: self.has_problem(),
        })
    }

    /// Returns whether a user will look for the agent.
    pub fn has_problem(&self) -> bool {
        let Some(facts) = &self.facts else { return false };
        if facts.has_problem() {
            return true;
        }
        !facts.is_connected() && self.fleet().is_some_and(|fleet| fleet.attempt_with(facts).is_some())
    }

    /// Returns the assignment to show, and where. `None` if there is nothing to show yet.
    fn placement(&self) -> Option<Placement<'_>> {
        let in_fleet = self.placement_by_fleet()?;
        let claimed_in = self.claimed_namespace();
        if self.admission.is_ticket_refused() {
            // The agent gets no new object, but an existing one must no longer show its previous fleet.
            let assignment = AssignmentView::Unmatched(UnmatchedCause::NoFleetSelects);
            return Some(Placement { assignment, namespace: Some(claimed_in?) });
        }
        let namespace = in_fleet.namespace.or(claimed_in);
        Some(match self.admission.acceptance() {
            Acceptance::Admitted => Placement { assignment: in_fleet.assignment, namespace },
            Acceptance::Pending => Placement { assignment: without_offer(in_fleet.assignment), namespace },
            Acceptance::Denied | Acceptance::Revoked => {
                // The object stays in its namespace.
                let denied_in = self.object.as_ref().map(|object| &*object.namespace);
                let assignment = AssignmentView::Unmatched(UnmatchedCause::AccessDenied);
                Placement { assignment, namespace: denied_in.or(in_fleet.namespace) }
            }
        })
    }

    /// Returns the placement before the admission is considered.
    fn placement_by_fleet(&self) -> Option<Placement<'_>> {
        if let Some(assignment) = self.assignment.view_in_status() {
            return Some(Placement { assignment, namespace: self.assignment.namespace_in_status() });
        }
        // The agent has an object, but has not sent its description to this process. A placeholder makes the writer
        // read the object. The attributes in the object then determine the assignment.
        let lacks_description = self.session.record().description.is_none();
        if lacks_description && self.claimed_namespace().is_some() && !self.status.is_read() {
            let assignment = AssignmentView::Unmatched(UnmatchedCause::DescriptionMissing);
            return Some(Placement { assignment, namespace: None });
        }
        None
    }

    /// Returns the state of the prerequisites. While the assignment is about to change, the status keeps them.
    fn prerequisites_view(&self) -> PrerequisitesView {
        if self.assignment.deadline().is_some() {
            return PrerequisitesView::from_fn(|_| OfferConditionView::Undetermined);
        }
        self.prerequisites.as_ref().map(|prerequisites| prerequisites.view().clone()).unwrap_or_default()
    }

    /// Returns the client certificate of the agent's connection, if it was issued to this agent.
    fn certificate_in_use(&self) -> Option<CertificateStatus> {
        let principal = self.principal()?;
        let Proof::Certificate { serial, .. } = &principal.proof else { return None };
        if principal.identity.issued_to() != Some(self.session.uid()) {
            return None;
        }
        Some(CertificateStatus {
            serial: hex::encode(serial),
            not_after: Time(principal.expires?),
            secret_ref: None,
            in_use_since: Some(Time(self.session.presence()?.since)),
        })
    }

    fn connection_settings_view(&self) -> ConnectionSettingsView {
        if matches!(self.desired_connection_settings(), DesiredConnectionSettings::Undetermined) {
            return ConnectionSettingsView::Undetermined;
        }
        self.connection_settings.as_deref().map_or(ConnectionSettingsView::Nothing, AgentSettings::view)
    }

    fn issued_certificate_view(&self) -> IssuedCertificateView {
        match &self.connection_settings {
            Some(settings) => settings.issued().clone(),
            None => IssuedCertificateView::NothingToShow,
        }
    }

    fn effective_config_view(&self) -> EffectiveConfigView {
        let fleet = self.admitting_fleet().map(AsRef::as_ref);
        let reported = self.session.record().effective_config.as_deref();
        EffectiveConfigState::view(self.effective_config.as_deref(), fleet, reported)
    }

    /// Returns the time of the latest request to offer again. The status grants it by showing it.
    fn reoffer_granted(&self) -> Option<Timestamp> {
        let requests = self.requests()?;
        let latest = requests.reoffer_requested.max(requests.reoffer_granted)?;
        // The status contains whole seconds.
        Timestamp::from_second(latest.as_second()).ok()
    }
}

/// Returns the view of an agent to which its fleet does not offer anything yet.
fn without_offer(in_status: AssignmentView) -> AssignmentView {
    match in_status {
        AssignmentView::Matched(fleet) => {
            AssignmentView::Matched(FleetView { offer: FleetOfferView::NoRevision, ..fleet })
        }
        AssignmentView::Unmatched(_) => in_status,
    }
}

fn connection_view(client: &AgentClient, presence: &Presence) -> ConnectionView {
    let transport = match presence.channel {
        Channel::WebSocket(_) => AgentTransport::WebSocket,
        Channel::Http => AgentTransport::Http,
    };
    let liveness = match presence.end {
        Some((since, cause)) => LivenessView::Disconnected { since, cause },
        None => LivenessView::Connected,
    };
    ConnectionView {
        transport,
        identity: client.principal.identity.clone(),
        pod: client.principal.pod().cloned(),
        remote_address: client.connection.remote,
        since: presence.since,
        liveness,
    }
}

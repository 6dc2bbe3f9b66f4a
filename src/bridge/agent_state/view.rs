//! The view of an agent from which the writer renders its status.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use opamp::{offers::OfferKind, session::Presence};
use opamp_operator_api::agent::{AgentTransport, CertificateStatus};
use opamp_operator_core::agent_summary::Acceptance;

use super::AgentState;
use crate::{
    agents::status::view::{
        AgentView, AssignmentView, ConnectionSettingsView, ConnectionView, FleetOfferView, FleetView,
        IssuedCertificateView, LivenessView, OfferConditionView, PrerequisitesView, UnmatchedCause,
    },
    authentication::principal::Proof,
    bridge::{
        assignment::DesiredConnectionSettings, client::AgentClient, connection_settings::AgentSettings,
        effective_config::EffectiveConfigState, pending_approvals::ApprovalWait,
    },
};

impl AgentState {
    /// Returns the current view. `None` if another replica owns the status, or if this replica does not know enough
    /// about the agent yet.
    pub fn view(&self, own_namespace: &str) -> Option<AgentView> {
        let is_ready = self.status.is_ours() && !matches!(self.approval, ApprovalWait::Reserving);
        let (client, presence) = (self.client.as_ref().filter(|_| is_ready)?, self.session.presence()?);
        let (assignment, namespace) = self.assignment_to_show()?;
        let settings = self.connection_settings.as_deref();
        let is_undetermined = matches!(self.desired_connection_settings(), DesiredConnectionSettings::Undetermined);
        let without_settings =
            if is_undetermined { ConnectionSettingsView::Undetermined } else { ConnectionSettingsView::Nothing };
        let (fleet, reported) =
            (self.admitting_fleet().map(AsRef::as_ref), self.session.record().effective_config.as_deref());
        // The status contains whole seconds.
        let whole_seconds = |time: Timestamp| Timestamp::from_second(time.as_second()).ok();
        let reoffer = self.requests().and_then(|requests| requests.reoffer_requested.max(requests.reoffer_granted));
        Some(AgentView {
            uid: self.session.uid(),
            predecessor: self.predecessor,
            namespace: namespace.unwrap_or(own_namespace).into(),
            claim_number: self.status.claim_number,
            record: self.session.record().clone(),
            assignment,
            prerequisites: self.prerequisites_view(),
            acceptance: self.acceptance(),
            certificate: self.certificate_in_use(),
            connection_settings: settings.filter(|_| !is_undetermined).map_or(without_settings, AgentSettings::view),
            assumed_connection_settings: self.session.delivered(OfferKind::ConnectionSettings),
            issued_certificate: settings.map_or(IssuedCertificateView::NotIssued, |settings| settings.issued.clone()),
            connection: connection_view(client, presence),
            effective_config: EffectiveConfigState::view(self.effective_config.as_deref(), fleet, reported),
            reoffer_granted: reoffer.and_then(whole_seconds),
        })
    }

    /// Returns the state of the prerequisites. While the assignment is about to change, the status keeps them.
    fn prerequisites_view(&self) -> PrerequisitesView {
        if self.assignment.deadline().is_some() {
            return PrerequisitesView::from_fn(|_| OfferConditionView::Undetermined);
        }
        self.prerequisites.as_ref().map(|it| it.view.clone()).unwrap_or_default()
    }

    /// Returns the client certificate of the agent's connection, if it was issued to this agent.
    fn certificate_in_use(&self) -> Option<CertificateStatus> {
        let (principal, since) = (self.principal()?, self.session.presence()?.since);
        let Proof::Certificate { serial, .. } = &principal.proof else { return None };
        let not_after = principal.expires.filter(|_| principal.identity.issued_to() == Some(self.session.uid()))?;
        Some(CertificateStatus {
            serial: hex::encode(serial),
            not_after: Time(not_after),
            secret_ref: None,
            in_use_since: Some(Time(since)),
        })
    }

    /// Returns the assignment to show, and the namespace of the agent's object, if it belongs to a certain one. If the
    /// agent has an object but has not sent its description to this process, the assignment is a placeholder until the
    /// writer has read the object. The attributes in the object then determine the assignment.
    fn assignment_to_show(&self) -> Option<(AssignmentView, Option<&str>)> {
        let claimed_in = self.claimed_namespace();
        let is_unread = claimed_in.is_some() && !self.is_status_read && self.session.record().description.is_none();
        let placeholder = is_unread.then_some((AssignmentView::Unmatched(UnmatchedCause::DescriptionMissing), None));
        let (in_status, fleet) = self.assignment.in_status().or(placeholder)?;
        Some(match self.acceptance() {
            _ if matches!(self.approval, ApprovalWait::LimitReached) => {
                (AssignmentView::Unmatched(UnmatchedCause::NoFleetSelects), Some(claimed_in?))
            }
            Acceptance::Admitted => (in_status, fleet.or(claimed_in)),
            Acceptance::Pending => (without_offer(in_status), fleet.or(claimed_in)),
            // The object stays in its namespace.
            Acceptance::Denied | Acceptance::Revoked => {
                let denied_in = self.object.as_ref().map(|object| &*object.namespace);
                (AssignmentView::Unmatched(UnmatchedCause::AccessDenied), denied_in.or(fleet))
            }
        })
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
    let disconnected = |(since, cause)| LivenessView::Disconnected { since, cause };
    ConnectionView {
        transport: presence.channel.socket().map_or(AgentTransport::Http, |_| AgentTransport::WebSocket),
        identity: client.principal.identity.clone(),
        pod: client.principal.pod().cloned(),
        remote_address: client.connection.remote,
        since: presence.since,
        liveness: presence.end.map_or(LivenessView::Connected, disconnected),
    }
}

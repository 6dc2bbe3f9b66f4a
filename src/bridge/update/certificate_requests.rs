//! Decides about the certificate requests of an agent. The session only delivers the answer.

use opamp::{offers::CertificateRequests, session::CertificateAnswer};
use opamp_operator_api::enrollment::CertificateIssuer;
use opamp_operator_core::fleets::FleetEntry;
use tokio::sync::OwnedSemaphorePermit;

use super::AgentUpdate;
use crate::{
    bridge::{
        actions::AgentAction, agent_state::OpenRequest, metrics::CountedEvent, submission_queue::CertificateSubmission,
    },
    certificates::{
        certificate_secret::CertificateHolder, csr::CertificateRequest, issuance_policy::Validity, key::KeyId,
    },
};

/// A request with a valid signature, or why the request is invalid.
pub type ParsedRequest = Result<VerifiedRequest, String>;

/// A request with a valid signature.
pub struct VerifiedRequest {
    pub request: CertificateRequest,
    /// Allows the bridge to store the request. `None` if too many requests wait.
    pub permit: Option<OwnedSemaphorePermit>,
}

impl AgentUpdate<'_> {
    /// Handles the request in a message. It replaces an earlier one.
    pub(super) fn receive_request(&mut self, request: ParsedRequest) {
        let previous_permit = match self.take_open_request() {
            Some(OpenRequest::Undecided { permit, .. }) => Some(permit),
            Some(OpenRequest::Submitted { .. }) | None => None,
        };
        if self.ignores_requests() {
            return;
        }
        match request {
            Ok(VerifiedRequest { request, permit }) => {
                self.act(AgentAction::Count(CountedEvent::CertificateRequested));
                self.decide_request(request, permit.or(previous_permit));
            }
            Err(reason) => self.refuse_request(reason),
        }
    }

    /// Decides about a stored request again, or looks for the leader's answer to a submitted one.
    pub(super) fn review_open_request(&mut self) {
        match self.take_open_request() {
            Some(OpenRequest::Undecided { request, permit }) if !self.ignores_requests() => {
                self.decide_request(request, Some(permit));
            }
            Some(OpenRequest::Submitted { namespace, key }) => self.look_for_answer(namespace, key),
            Some(OpenRequest::Undecided { .. }) | None => {}
        }
    }

    fn take_open_request(&mut self) -> Option<OpenRequest> {
        self.state.open_request.take().map(|open| *open)
    }

    /// Passes on the leader's refusal, or keeps the request open. An issued certificate arrives with the offer.
    fn look_for_answer(&mut self, namespace: String, key: KeyId) {
        let answer = self.inputs.certificates.iter().find(|certificate| {
            !certificate.needs_answer() && certificate.key.namespace == namespace && certificate.matches_key(&key)
        });
        let Some(answer) = answer else {
            self.state.open_request = Some(Box::new(OpenRequest::Submitted { namespace, key }));
            return;
        };
        if let Some(refusal) = &answer.refusal {
            self.send_refusal(refusal.reason.clone());
        }
    }

    /// Returns whether no fleet has ever selected the agent, although it has sent its description. The server has then
    /// never announced that it accepts requests (AMB-32).
    fn ignores_requests(&self) -> bool {
        self.state.fleet().is_none()
            && self.state.object.as_ref().is_none_or(|object| object.never_matched())
            && self.state.session.record().description.is_some()
    }

    /// Refuses a request, stores it until the agent is admitted, answers it with the current offer, or submits it.
    fn decide_request(&mut self, request: CertificateRequest, permit: Option<OwnedSemaphorePermit>) {
        if let Some(reason) = self.refusal_reason(&request) {
            self.refuse_request(reason);
            return;
        }
        self.state.session.answer_certificate_request(CertificateAnswer::Pending);
        let Some(fleet) = self.issuing_fleet() else {
            // Without a permit, the request is dropped. The operator then generates a key after the agent's approval.
            self.state.open_request = permit.map(|permit| Box::new(OpenRequest::Undecided { request, permit }));
            return;
        };
        let settings = &fleet.enrollment.certificates;
        let validity = Validity { duration: settings.duration(), renew_before: settings.renew_before() };
        if self.is_issued(&request, fleet, validity) && self.state.offer().connection_settings.is_some() {
            self.state.session.answer_certificate_request(CertificateAnswer::Offered);
            return;
        }
        let submission = CertificateSubmission { holder: self.holder(), request, validity, failures: 0 };
        self.act(AgentAction::SubmitRequest(submission));
    }

    fn refusal_reason(&self, request: &CertificateRequest) -> Option<String> {
        let fleet = self.state.fleet()?;
        if self.state.desired_connection_settings().certificate_requests() == Some(CertificateRequests::NotServed) {
            return Some(format!("fleet {} does not issue certificates", fleet.name));
        }
        // Only cert-manager takes the names from the request.
        if fleet.enrollment.certificates.issuer != CertificateIssuer::CertManager {
            return None;
        }
        // The name of the cluster is unknown until there is a CA. The leader checks the names again.
        let cluster = self.inputs.trust.cluster()?;
        let name = self.holder().agent_name(cluster);
        request.check_names(&name).err().map(|error| error.to_string())
    }

    /// Returns the agent's fleet if it admits the agent and is known to issue certificates.
    fn issuing_fleet(&self) -> Option<&FleetEntry> {
        if self.state.desired_connection_settings().certificate_requests() != Some(CertificateRequests::Served) {
            return None;
        }
        self.state.admitting_fleet().map(AsRef::as_ref)
    }

    /// Returns whether the agent already has a certificate for the key of this request that needs no renewal yet.
    fn is_issued(&self, request: &CertificateRequest, fleet: &FleetEntry, validity: Validity) -> bool {
        let Some((certificate, bundle)) = self.inputs.certificate_to_offer(fleet) else { return false };
        certificate.matches_key(&request.key().id())
            && !certificate.needs_answer()
            && self.now.wall < validity.renewal_time(&self.uid, &bundle)
    }

    /// Records that the API server has stored a request. The cache may already have the answer.
    pub fn request_submitted(&mut self, namespace: String, key: KeyId) {
        // An undecided request has arrived after this one, and replaces it.
        let has_newer = matches!(self.state.open_request.as_deref(), Some(OpenRequest::Undecided { .. }));
        if !has_newer {
            self.state.open_request = Some(Box::new(OpenRequest::Submitted { namespace, key }));
        }
        self.refresh();
    }

    /// Refuses a request and writes the audit line.
    pub fn refuse_request(&mut self, reason: String) {
        self.act(AgentAction::AuditRefusedRequest { holder: self.holder(), reason: reason.clone() });
        self.send_refusal(reason);
    }

    /// Passes on a refusal that already has its audit line.
    pub fn send_refusal(&mut self, reason: String) {
        self.act(AgentAction::Count(CountedEvent::CertificateRequestRefused));
        self.state.session.answer_certificate_request(CertificateAnswer::Refused(reason));
        self.needs_push = true;
    }

    /// Returns the holder of the requested certificate. Namespace and fleet are empty while the agent has no fleet.
    fn holder(&self) -> CertificateHolder {
        let fleet = self.state.fleet();
        CertificateHolder {
            agent: self.uid,
            namespace: fleet.map(|fleet| fleet.namespace.clone()).unwrap_or_default(),
            fleet: fleet.map(|fleet| fleet.name.clone()).unwrap_or_default(),
        }
    }
}

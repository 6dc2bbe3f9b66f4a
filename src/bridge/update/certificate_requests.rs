//! Decides about the certificate requests of an agent. The session only delivers the answer.

use opamp::{offers::CertificateRequests, session::CertificateAnswer};
use opamp_operator_api::enrollment::CertificateIssuer;
use tokio::sync::OwnedSemaphorePermit;

use super::AgentUpdate;
use crate::{
    bridge::{actions::AgentAction, agent_state::OpenRequest, submission_queue::CertificateSubmission},
    certificates::{
        certificate_secret::CertificateHolder, csr::CertificateRequest, issuance_policy::Validity, key::KeyId,
    },
};

/// A verified request and the permit to store it, or an error text. The permit is `None` if too many requests wait.
pub type ParsedRequest = Result<(CertificateRequest, Option<OwnedSemaphorePermit>), String>;

impl AgentUpdate<'_> {
    /// Handles the request in a message. It replaces an earlier one.
    pub(super) fn receive_request(&mut self, request: ParsedRequest) {
        let previous = self.state.open_request.take().map(|open| *open);
        let reused = if let Some(OpenRequest::Undecided(_, permit)) = previous { Some(permit) } else { None };
        match request {
            _ if self.ignores_requests() => {}
            Ok((request, permit)) => {
                self.act(AgentAction::Count(|metrics| &metrics.requests));
                self.decide_request(request, permit.or(reused));
            }
            Err(reason) => self.refuse_request(reason),
        }
    }

    /// Decides about a stored request again, or looks for the leader's answer to a submitted one.
    pub(super) fn review_open_request(&mut self) {
        match self.state.open_request.take().map(|open| *open) {
            Some(OpenRequest::Undecided(request, permit)) if !self.ignores_requests() => {
                self.decide_request(request, Some(permit));
            }
            Some(OpenRequest::Submitted(namespace, key)) => {
                let mut answered = self.inputs.certificates.iter().filter(|it| !it.needs_answer());
                match answered.find(|it| it.key.namespace == namespace && it.matches_key(&key)).map(|it| &it.refusal) {
                    None => self.state.open_request = Some(Box::new(OpenRequest::Submitted(namespace, key))),
                    Some(Some(refusal)) => self.send_refusal(refusal.reason.clone()),
                    Some(None) => {}
                }
            }
            Some(OpenRequest::Undecided(..)) | None => {}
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
        let served = self.state.desired_connection_settings().certificate_requests();
        if let Some(reason) = self.refusal_reason(&request, served) {
            return self.refuse_request(reason);
        }
        self.state.session.answer_certificate_request(CertificateAnswer::Pending);
        let Some(fleet) = self.state.admitting_fleet().filter(|_| served.is_some()) else {
            // If the request is dropped, the operator generates a key for the agent after its approval.
            self.state.open_request = permit.map(|permit| Box::new(OpenRequest::Undecided(request, permit)));
            return;
        };
        let settings = &fleet.enrollment.certificates;
        let validity = Validity { duration: settings.duration(), renew_before: settings.renew_before() };
        let is_issued = self.inputs.certificate_to_offer(fleet).is_some_and(|(certificate, bundle)| {
            let is_fresh = self.now.wall < validity.renewal_time(&self.uid, &bundle);
            certificate.matches_key(&request.key().id()) && !certificate.needs_answer() && is_fresh
        });
        if is_issued && self.state.offer().connection_settings.is_some() {
            self.state.session.answer_certificate_request(CertificateAnswer::Offered);
        } else {
            let submission = CertificateSubmission { holder: self.holder(), request, validity, failures: 0 };
            self.act(AgentAction::SubmitRequest(submission));
        }
    }

    fn refusal_reason(&self, request: &CertificateRequest, served: Option<CertificateRequests>) -> Option<String> {
        let fleet = self.state.fleet()?;
        if served == Some(CertificateRequests::NotServed) {
            return Some(format!("fleet {} does not issue certificates", fleet.name));
        }
        let is_external = fleet.enrollment.certificates.issuer == CertificateIssuer::CertManager;
        // The name of the cluster is unknown until there is a CA. The leader checks the names again.
        let name = self.holder().agent_name(self.inputs.trust.cluster().filter(|_| is_external)?);
        request.check_names(&name).err().map(|error| error.to_string())
    }

    /// Records that the API server has stored a request. The cache may already have the answer.
    pub fn request_submitted(&mut self, namespace: String, key: KeyId) {
        self.state.open_request.take_if(|open| matches!(**open, OpenRequest::Submitted(..)));
        self.state.open_request.get_or_insert_with(|| Box::new(OpenRequest::Submitted(namespace, key)));
        self.refresh();
    }

    /// Refuses a request and writes the audit line.
    pub fn refuse_request(&mut self, reason: String) {
        self.act(AgentAction::AuditRefusedRequest(self.holder(), reason.clone()));
        self.send_refusal(reason);
    }

    /// Passes on a refusal that already has its audit line.
    pub fn send_refusal(&mut self, reason: String) {
        self.act(AgentAction::Count(|metrics| &metrics.requests_refused));
        self.state.session.answer_certificate_request(CertificateAnswer::Refused(reason));
        self.needs_push = true;
    }

    fn holder(&self) -> CertificateHolder {
        let fleet = self.state.fleet().map(|fleet| (fleet.namespace.clone(), fleet.name.clone()));
        let (namespace, fleet) = fleet.unwrap_or_default();
        CertificateHolder { agent: self.uid, namespace, fleet }
    }
}

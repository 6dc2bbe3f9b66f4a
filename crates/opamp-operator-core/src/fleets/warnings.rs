//! Finds possible mistakes that do not stop a fleet.

use opamp_operator_api::{
    agent_fleet::AgentFleet,
    enrollment::{Approval, Enrollment, EnrollmentMethod},
};

use crate::revisions::{compile::Compiled, connection_settings::RevisionConnectionSettings};

/// Maximum number of warnings in the status. The schema has the same limit.
const MAX_WARNINGS: usize = 8;

const TOKEN_EXPIRES: &str = "agents have only ServiceAccount tokens, and the official supervisor cannot reconnect \
    after its first token expires; set certificate: {source: Issued} in the fleet's ConnectionSettings, and list \
    ClientCertificate in spec.enrollment.methods";

const APPROVAL_IS_SHARED: &str = "approval is Manual, but agents share a credential and get no certificates, so \
    anyone with that credential can pose as an approved agent; set certificate: {source: Issued} in the fleet's \
    ConnectionSettings, and list ClientCertificate in spec.enrollment.methods";

const CERTIFICATES_ARE_REFUSED: &str = "the fleet issues certificates, but agents cannot connect with them; list \
    ClientCertificate in spec.enrollment.methods";

/// Whether the fleet's agents get certificates of their own.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Certificates {
    Issued,
    NotIssued,
}

/// Returns `status.warnings` of a fleet with this revision.
pub fn warnings(fleet: &AgentFleet, compiled: &Compiled) -> Vec<String> {
    let of_files = compiled.warnings.iter().map(ToString::to_string);
    let issues = compiled.without_files.opamp.as_ref().is_some_and(RevisionConnectionSettings::issues_certificates);
    let certificates = if issues { Certificates::Issued } else { Certificates::NotIssued };
    let of_enrollment = enrollment_warnings(&fleet.spec.enrollment, certificates).into_iter().map(String::from);
    of_enrollment.chain(of_files).take(MAX_WARNINGS).collect()
}

fn enrollment_warnings(enrollment: &Enrollment, certificates: Certificates) -> Vec<&'static str> {
    let mut warnings = Vec::new();
    if certificates == Certificates::NotIssued && enrolls_only_service_accounts(enrollment) {
        warnings.push(TOKEN_EXPIRES);
    }
    let accepts_certificates = enrollment.methods().contains(&EnrollmentMethod::ClientCertificate);
    if certificates == Certificates::Issued && !accepts_certificates {
        warnings.push(CERTIFICATES_ARE_REFUSED);
    }
    let uses_own_certificates = certificates == Certificates::Issued && accepts_certificates;
    if enrollment.approval == Approval::Manual && shares_a_credential(enrollment) && !uses_own_certificates {
        warnings.push(APPROVAL_IS_SHARED);
    }
    warnings
}

fn shares_a_credential(enrollment: &Enrollment) -> bool {
    enrollment.methods().iter().any(|method| *method != EnrollmentMethod::ClientCertificate)
}

fn enrolls_only_service_accounts(enrollment: &Enrollment) -> bool {
    let mut methods = enrollment.methods().to_vec();
    // Without client CAs, a new agent cannot have a certificate.
    methods.retain(|method| *method != EnrollmentMethod::ClientCertificate || !enrollment.client_cas.is_empty());
    methods == [EnrollmentMethod::ServiceAccount]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fleet_that_issues_certificates_must_accept_them() {
        let warnings = |methods| {
            enrollment_warnings(&serde_json::from_value(json!({"methods": methods})).unwrap(), Certificates::Issued)
        };
        assert_eq!(warnings(json!(["ServiceAccount"])), [CERTIFICATES_ARE_REFUSED]);
        assert!(warnings(json!(["ServiceAccount", "ClientCertificate"])).is_empty());
    }

    #[test]
    fn manual_approval_with_a_shared_credential_needs_certificates() {
        for (case, approval, methods, certificates, expected) in [
            ("a token", "Manual", json!(["EnrollmentToken", "ClientCertificate"]), Certificates::NotIssued, true),
            (
                "a token and certificates",
                "Manual",
                json!(["EnrollmentToken", "ClientCertificate"]),
                Certificates::Issued,
                false,
            ),
            ("certificates that no agent may use", "Manual", json!(["EnrollmentToken"]), Certificates::Issued, true),
            ("only certificates of a CA", "Manual", json!(["ClientCertificate"]), Certificates::NotIssued, false),
            ("no approval", "Automatic", json!(["EnrollmentToken"]), Certificates::NotIssued, false),
        ] {
            let enrollment = serde_json::from_value(json!({"approval": approval, "methods": methods})).unwrap();
            assert_eq!(
                enrollment_warnings(&enrollment, certificates).contains(&APPROVAL_IS_SHARED),
                expected,
                "{case}"
            );
        }
    }
}

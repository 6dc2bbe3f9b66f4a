//! Finds possible mistakes that do not stop a fleet.

use crate::{
    api::{
        agent_fleet::AgentFleet,
        enrollment::{Enrollment, EnrollmentMethod},
    },
    revisions::{
        compile::Compiled, connection_settings::RevisionConnectionSettings, validation::collector_config::MAX_WARNINGS,
    },
};

const TOKEN_EXPIRES: &str = "agents have only ServiceAccount tokens, and a supervisor cannot reconnect after its first \
    token expires; set certificate: {source: Issued} in the fleet's ConnectionSettings, and list ClientCertificate in \
    spec.enrollment.methods";

/// Returns `status.warnings` of a fleet with this revision.
pub fn warnings(fleet: &AgentFleet, compiled: &Compiled) -> Vec<String> {
    let of_files = compiled.warnings.iter().map(|it| format!("RemoteConfig {}, {}", it.remote_config, it.message));
    let issues = compiled.without_files.opamp.as_ref().is_some_and(RevisionConnectionSettings::issues_certificates);
    let of_tokens = (!issues && enrolls_only_service_accounts(&fleet.spec.enrollment)).then(|| TOKEN_EXPIRES.into());
    of_files.chain(of_tokens).take(MAX_WARNINGS).collect()
}

fn enrolls_only_service_accounts(enrollment: &Enrollment) -> bool {
    let mut methods = enrollment.methods().to_vec();
    // Without client CAs, a new agent cannot have a certificate.
    methods.retain(|method| *method != EnrollmentMethod::ClientCertificate || !enrollment.client_cas.is_empty());
    methods == [EnrollmentMethod::ServiceAccount]
}

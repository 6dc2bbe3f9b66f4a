//! Describes unusable client CAs and failing issuers for the conditions of a fleet.

use std::collections::BTreeMap;

use opamp_operator_api::{ObjectKey, agent_fleet::AgentFleet, enrollment::EnrollmentMethod};

use crate::controllers::certificate_context::IssuerFaults;

/// Returns why the fleet's members cannot get certificates. A problem with the operator's CA affects all fleets,
/// whichever issuer signs.
pub fn issuer_fault(fleet: &ObjectKey, faults: &IssuerFaults) -> Option<String> {
    faults.authority.as_ref().or_else(|| faults.fleets.get(fleet)).cloned()
}

/// Returns a message about the first unusable Secret in the fleet's `enrollment.clientCAs`.
pub fn client_ca_fault(key: &ObjectKey, fleet: &AgentFleet, unusable: &BTreeMap<ObjectKey, String>) -> Option<String> {
    let enrollment = &fleet.spec.enrollment;
    if !enrollment.methods().contains(&EnrollmentMethod::ClientCertificate) {
        return None;
    }
    let mut names = enrollment.client_cas.iter().map(|named| &named.secret_ref.name);
    names.find_map(|name| {
        let why = unusable.get(&ObjectKey::new(&*key.namespace, &**name))?;
        Some(format!("Secret {name} in enrollment.clientCAs is unusable: {why}"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn client_ca_fault_reports_only_secrets_that_the_fleet_uses() {
        let unusable = |namespace: &str, name: &str| [(ObjectKey::new(namespace, name), "why".to_owned())].into();
        let fleet = |methods: &[&str]| {
            let cas = json!([{"secretRef": {"name": "corporate"}}, {"secretRef": {"name": "partner"}}]);
            let spec = json!({"selector": {}, "enrollment": {"methods": methods, "clientCAs": cas}});
            AgentFleet::new("edge", serde_json::from_value(spec).expect("a spec"))
        };
        let both = ["EnrollmentToken", "ClientCertificate"];
        for (case, methods, unusable, expected) in [
            ("one of two", &both[..], unusable("telemetry", "partner"), Some("Secret partner in ")),
            ("another namespace's", &both[..], unusable("bank", "partner"), None),
            ("another fleet's", &both[..], unusable("telemetry", "other"), None),
            ("not used", &both[..1], unusable("telemetry", "partner"), None),
            ("all are usable", &both[..], BTreeMap::new(), None),
        ] {
            let message = client_ca_fault(&ObjectKey::new("telemetry", "edge"), &fleet(methods), &unusable);
            assert_eq!(message.is_some(), expected.is_some(), "{case}");
            assert!(message.unwrap_or_default().starts_with(expected.unwrap_or_default()), "{case}");
        }
    }

    #[test]
    fn unusable_operator_ca_is_reported_on_every_fleet() {
        let edge = ObjectKey::new("telemetry", "edge");
        let fleets = BTreeMap::from([(edge.clone(), "cert-manager is missing".to_owned())]);
        let of_fleet = IssuerFaults { authority: None, fleets };
        assert_eq!(issuer_fault(&edge, &of_fleet).as_deref(), Some("cert-manager is missing"));
        assert_eq!(issuer_fault(&ObjectKey::new("bank", "edge"), &of_fleet), None);
        let of_all = IssuerFaults { authority: Some("no CA".into()), ..of_fleet };
        assert_eq!(issuer_fault(&ObjectKey::new("bank", "edge"), &of_all).as_deref(), Some("no CA"));
    }
}

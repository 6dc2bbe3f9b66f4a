//! The name of an agent in its certificate.

use std::fmt;

use opamp::InstanceUid;
use opamp_operator_api::identity::Identity;

const SCHEME: &str = "opamp://";

/// The name of an agent, its fleet and its cluster. Certificates contain it as the URI
/// `opamp://<cluster>/<namespace>/<fleet>/<uid>`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AgentName {
    /// The name of the cluster. Distinguishes clusters that share a CA.
    pub cluster: String,
    /// The namespace of the fleet.
    pub namespace: String,
    /// The name of the fleet.
    pub fleet: String,
    /// The `instance_uid` of the agent.
    pub uid: InstanceUid,
}

impl AgentName {
    /// Parses the URI. Returns `None` unless the URI is written exactly as [`fmt::Display`] writes it.
    pub fn parse(uri: &str) -> Option<Self> {
        let mut parts = uri.strip_prefix(SCHEME)?.split('/');
        let mut part = || parts.next().filter(|part| is_name_segment(part)).map(str::to_owned);
        let cluster = part()?;
        let namespace = part()?;
        let fleet = part()?;
        let uid = InstanceUid::from_name(&part()?)?;
        let name = Self { cluster, namespace, fleet, uid };
        (name.to_string() == uri).then_some(name)
    }

    /// Returns the identity of a client that authenticates with this certificate.
    pub fn identity(&self) -> Identity {
        Identity::Certificate { namespace: self.namespace.clone(), fleet: self.fleet.clone(), uid: self.uid }
    }
}

impl fmt::Display for AgentName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{SCHEME}{}/{}/{}/{}", self.cluster, self.namespace, self.fleet, self.uid)
    }
}

/// Returns whether the text can be the name of a cluster, namespace or fleet: 1 to 253 letters, digits, `-` and `.`.
pub fn is_name_segment(part: &str) -> bool {
    !part.is_empty()
        && part.len() <= 253
        && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "0190a5c4-7e2f-7cc0-8000-000000000001";

    #[test]
    fn agent_name_round_trips_through_its_uri() {
        let uri = format!("opamp://4f1c0a9be2/telemetry/edge/{UID}");
        let name = AgentName::parse(&uri).unwrap();
        assert_eq!(name.to_string(), uri);
        assert_eq!(name.identity().to_string(), format!("certificate:telemetry/edge/{UID}"));
    }

    #[test]
    fn rejects_invalid_agent_name_uris() {
        for uri in [
            String::new(),
            format!("https://c/telemetry/edge/{UID}"),
            format!("OPAMP://c/telemetry/edge/{UID}"),
            format!("opamp://c/telemetry/edge/{}", UID.to_uppercase()),
            format!("opamp://c/telemetry/edge/{UID}/"),
            format!("opamp://c/telemetry/edge/{UID}?x"),
            format!("opamp://c//edge/{UID}"),
            format!("opamp://c/telemetry/{UID}"),
            format!("opamp://user@c/telemetry/edge/{UID}"),
            format!("opamp://c/tele%6detry/edge/{UID}"),
            "opamp://c/telemetry/edge/7".into(),
        ] {
            assert_eq!(AgentName::parse(&uri), None, "{uri}");
        }
    }
}

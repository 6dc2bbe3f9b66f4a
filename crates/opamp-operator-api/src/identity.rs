//! The identity of a client, as proven by its credential. It never depends on what the agent reports about itself.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr},
};

use hex::FromHex;
use opamp::InstanceUid;

/// The identity of a client. `Agent.status.connection.identity` contains its text form. Always compare whole
/// identities.
///
/// An identity contains neither the name of the Secret nor the serial number of the certificate, so it does not change
/// when a credential is rotated.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Identity {
    /// The client presented no credential.
    Anonymous,
    /// A client with a token for one fleet, or for any fleet in the namespace.
    EnrollmentToken {
        /// The namespace of the token's Secret.
        namespace: String,
        /// The fleet that the token is bound to. `None`: any fleet in the namespace.
        fleet: Option<String>,
    },
    /// A user with a password.
    Basic {
        /// The namespace of the user's Secret.
        namespace: String,
        /// The fleet that the user is bound to.
        fleet: String,
        /// The name of the user.
        user: String,
    },
    /// A Kubernetes ServiceAccount.
    ServiceAccount {
        /// The namespace of the ServiceAccount.
        namespace: String,
        /// The name of the ServiceAccount.
        name: String,
    },
    /// A client with a certificate that the operator issued.
    Certificate {
        /// The namespace of the fleet that the certificate was issued for.
        namespace: String,
        /// The name of that fleet.
        fleet: String,
        /// The agent that the certificate was issued to.
        uid: InstanceUid,
    },
    /// A client with a certificate from a CA that a fleet references.
    ClientCa {
        /// The namespace of the fleet.
        namespace: String,
        /// The name of the fleet.
        fleet: String,
        /// SHA-256 of the certificate's `SubjectPublicKeyInfo`. A renewed certificate with the same key has the same
        /// identity.
        key: [u8; 32],
    },
}

impl Identity {
    /// Parses the text form. Returns `None` if it is invalid or if this version does not know its method.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let identity = Self::read(text)?;
        (identity.to_string() == text).then_some(identity)
    }

    fn read(text: &str) -> Option<Self> {
        if text == "anonymous" {
            return Some(Self::Anonymous);
        }
        let (method, rest) = text.split_once(':')?;
        let (namespace, rest) = rest.split_once('/')?;
        let namespace = namespace.to_owned();
        Some(match method {
            "token" => Self::EnrollmentToken { namespace, fleet: (rest != "*").then(|| rest.to_owned()) },
            "serviceaccount" => Self::ServiceAccount { namespace, name: rest.to_owned() },
            "basic" => {
                let (fleet, user) = rest.split_once('/')?;
                Self::Basic { namespace, fleet: fleet.to_owned(), user: user.to_owned() }
            }
            "certificate" => {
                let (fleet, uid) = rest.split_once('/')?;
                Self::Certificate { namespace, fleet: fleet.to_owned(), uid: InstanceUid::from_name(uid)? }
            }
            "ca" => {
                let (fleet, key) = rest.split_once('/')?;
                Self::ClientCa { namespace, fleet: fleet.to_owned(), key: FromHex::from_hex(key).ok()? }
            }
            _ => return None,
        })
    }

    /// Returns the name of the authentication method, as used in `enrollment.methods` and
    /// `Agent.status.connection.method`.
    #[must_use]
    pub fn method(&self) -> &'static str {
        match self {
            Self::Anonymous => "Anonymous",
            Self::EnrollmentToken { .. } => "EnrollmentToken",
            Self::Basic { .. } => "Basic",
            Self::ServiceAccount { .. } => "ServiceAccount",
            Self::Certificate { .. } | Self::ClientCa { .. } => "ClientCertificate",
        }
    }

    /// Returns the key by which capacity limits group agents: a credential, all certificates issued for one fleet, or
    /// the address of a client without a credential.
    #[must_use]
    pub fn client_key(&self, address: IpAddr) -> String {
        match self {
            Self::Anonymous => network_of(address).to_string(),
            Self::Certificate { namespace, fleet, .. } => format!("certificate:{namespace}/{fleet}"),
            Self::EnrollmentToken { .. } | Self::Basic { .. } | Self::ServiceAccount { .. } | Self::ClientCa { .. } => {
                self.to_string()
            }
        }
    }

    /// Returns the namespace of the credential. `None` if there is no credential.
    #[must_use]
    pub fn namespace(&self) -> Option<&str> {
        match self {
            Self::Anonymous => None,
            Self::EnrollmentToken { namespace, .. }
            | Self::Basic { namespace, .. }
            | Self::ServiceAccount { namespace, .. }
            | Self::Certificate { namespace, .. }
            | Self::ClientCa { namespace, .. } => Some(namespace),
        }
    }

    /// Returns the agent that this identity was issued to. `None` if it is not bound to an agent.
    #[must_use]
    pub fn issued_to(&self) -> Option<InstanceUid> {
        if let Self::Certificate { uid, .. } = self { Some(*uid) } else { None }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => formatter.write_str("anonymous"),
            Self::EnrollmentToken { namespace, fleet } => {
                write!(formatter, "token:{namespace}/{}", fleet.as_deref().unwrap_or("*"))
            }
            Self::Basic { namespace, fleet, user } => write!(formatter, "basic:{namespace}/{fleet}/{user}"),
            Self::ServiceAccount { namespace, name } => write!(formatter, "serviceaccount:{namespace}/{name}"),
            Self::Certificate { namespace, fleet, uid } => write!(formatter, "certificate:{namespace}/{fleet}/{uid}"),
            Self::ClientCa { namespace, fleet, key } => {
                write!(formatter, "ca:{namespace}/{fleet}/")?;
                formatter.write_str(&hex::encode(key))
            }
        }
    }
}

/// Returns an IPv4 address unchanged, and the /64 prefix of an IPv6 address, which belongs to a single subscriber.
#[must_use]
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => IpAddr::V4(address),
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64)),
    }
}

/// The audience of a ServiceAccount token.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Audience {
    /// `opamp.dev`: fleets in the namespace of the ServiceAccount.
    OwnNamespace,
    /// `opamp.dev/<namespace>`: fleets in that namespace that reference the ServiceAccount.
    Namespace(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_round_trips_through_text() {
        let uid = "0190a5c4-7e2f-7cc0-8000-000000000001";
        let key = "5e".repeat(32);
        for (text, method) in [
            ("anonymous", "Anonymous"),
            ("token:telemetry/edge", "EnrollmentToken"),
            ("token:telemetry/*", "EnrollmentToken"),
            ("basic:telemetry/edge/gateway", "Basic"),
            ("basic:telemetry/edge/a/b:c", "Basic"),
            ("serviceaccount:shop/collector", "ServiceAccount"),
            (&format!("certificate:telemetry/edge/{uid}"), "ClientCertificate"),
            (&format!("ca:telemetry/edge/{key}"), "ClientCertificate"),
        ] {
            let identity = Identity::parse(text).unwrap_or_else(|| panic!("{text}"));
            assert_eq!((identity.to_string().as_str(), identity.method()), (text, method));
        }
    }

    #[test]
    fn identity_parser_rejects_malformed_text() {
        for text in [
            "",
            "Anonymous",
            "token:telemetry",
            "basic:telemetry/edge",
            "certificate:telemetry/edge/7",
            "certificate:telemetry/edge/0190A5C4-7E2F-7CC0-8000-000000000001",
            "ca:telemetry/edge/5e",
            &format!("ca:telemetry/edge/{}", "+e".repeat(32)),
            &format!("ca:telemetry/edge/{}", "é".repeat(32)),
            "future:telemetry/edge",
        ] {
            assert_eq!(Identity::parse(text), None, "{text}");
        }
    }

    #[test]
    fn only_issued_certificates_are_bound_to_an_instance_uid() {
        let uid = InstanceUid::from_wire(&[7; 16]).unwrap();
        let issued = Identity::Certificate { namespace: "telemetry".into(), fleet: "edge".into(), uid };
        assert_eq!(issued.issued_to(), Some(uid));
        assert_eq!(Identity::EnrollmentToken { namespace: "telemetry".into(), fleet: None }.issued_to(), None);
    }
}

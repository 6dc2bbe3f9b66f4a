//! The holder of a Lease: a replica and its incarnation.

use std::fmt;

use rand::RngExt as _;

/// Identifies one run of a process by 10 random hex digits. A replica that restarts keeps its name but gets a new
/// incarnation.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Incarnation(String);

impl Incarnation {
    /// Creates the incarnation of a process that starts.
    #[must_use]
    pub fn random() -> Self {
        Self(format!("{:010x}", rand::rng().random::<u64>() >> 24))
    }

    /// Wraps an incarnation that was read from an object. It is only compared, never validated.
    #[must_use]
    pub fn from_text(text: impl Into<String>) -> Self {
        Self(text.into())
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// One incarnation of a replica.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct HolderIdentity {
    /// The name of the replica, which stays the same after a restart.
    pub replica: String,
    /// The incarnation, which changes with each restart.
    pub incarnation: Incarnation,
}

impl HolderIdentity {
    /// Reads the field `holderIdentity`. Returns `None` if it is not in the format that this type writes.
    #[must_use]
    pub fn parse(identity: &str) -> Option<Self> {
        let (replica, incarnation) = identity.rsplit_once('_')?;
        Some(Self { replica: replica.into(), incarnation: Incarnation::from_text(incarnation) })
    }
}

impl fmt::Display for HolderIdentity {
    /// Writes `<replica>_<incarnation>`, the format of Kubernetes' own components.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}_{}", self.replica, self.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incarnation_has_ten_hexadecimal_digits() {
        let incarnation = Incarnation::random();
        assert_eq!(incarnation.0.len(), 10);
        assert!(incarnation.0.bytes().all(|byte| byte.is_ascii_hexdigit()));
    }

    #[test]
    fn holder_identity_round_trips_through_text() {
        for replica in ["opamp-operator-0", "host_with_underscores", ""] {
            let holder = HolderIdentity { replica: replica.into(), incarnation: Incarnation::from_text("0123456789") };
            assert_eq!(HolderIdentity::parse(&holder.to_string()), Some(holder));
        }
        assert_eq!(HolderIdentity::parse("another-format"), None);
    }
}

//! The holder of a Lease: a replica and its incarnation.

use std::fmt;

use serde::{Deserialize, Serialize};

/// One incarnation of a replica.
#[derive(Clone, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct HolderIdentity {
    /// The name of the replica, which stays the same after a restart.
    pub replica: String,
    /// The incarnation, which changes with each restart.
    pub incarnation: String,
}

impl HolderIdentity {
    /// Creates the identity that an object names.
    #[must_use]
    pub fn new(replica: &str, incarnation: &str) -> Self {
        Self { replica: replica.into(), incarnation: incarnation.into() }
    }

    /// Creates the identity of a process that starts. Its incarnation has 10 random hexadecimal digits.
    #[must_use]
    pub fn generate(replica: &str) -> Self {
        Self::new(replica, &format!("{:010x}", rand::random::<u64>() >> 24))
    }

    /// Returns whether this is the given incarnation of the given replica.
    #[must_use]
    pub fn is(&self, replica: &str, incarnation: &str) -> bool {
        self.replica == replica && self.incarnation == incarnation
    }

    /// Reads the field `holderIdentity`. Returns `None` if it is not in the format that this type writes.
    #[must_use]
    pub fn parse(identity: &str) -> Option<Self> {
        let (replica, incarnation) = identity.rsplit_once('_')?;
        Some(Self::new(replica, incarnation))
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
        let incarnation = HolderIdentity::generate("replica-0").incarnation;
        assert_eq!(incarnation.len(), 10);
        assert!(incarnation.bytes().all(|byte| byte.is_ascii_hexdigit()));
    }

    #[test]
    fn holder_identity_round_trips_through_text() {
        for replica in ["opamp-operator-0", "host_with_underscores", ""] {
            let holder = HolderIdentity::new(replica, "0123456789");
            assert_eq!(HolderIdentity::parse(&holder.to_string()), Some(holder));
        }
        assert_eq!(HolderIdentity::parse("another-format"), None);
    }
}

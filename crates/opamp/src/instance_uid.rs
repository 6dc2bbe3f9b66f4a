//! The identifier of an agent in the protocol.

use std::fmt;

use uuid::Uuid;

/// The 16-byte identifier of an agent (A2S-02). Its text form is a canonical UUID, which is also the name of the
/// `Agent` object.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct InstanceUid([u8; 16]);

impl InstanceUid {
    /// The nil UUID, which sorts before all others.
    pub const NIL: Self = Self([0; 16]);
    /// Reads the field `instance_uid`. Returns `None` unless it has exactly 16 bytes.
    #[must_use]
    pub fn from_wire(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Parses the text form, for example the name of an `Agent`.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Uuid::try_parse(name).ok().map(|uuid| Self(uuid.into_bytes()))
    }

    /// Generates a version 7 UUID (S2A-04).
    #[must_use]
    pub fn generate() -> Self {
        Self(Uuid::now_v7().into_bytes())
    }

    /// Returns the bytes, as sent on the wire.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// Returns whether this is the nil UUID. It is valid, but most likely belongs to an agent that never generated an
    /// instance UID (AMB-17).
    #[must_use]
    pub fn is_nil(&self) -> bool {
        self.0 == [0; 16]
    }
}

impl fmt::Display for InstanceUid {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        Uuid::from_bytes(self.0).as_hyphenated().fmt(formatter)
    }
}

impl fmt::Debug for InstanceUid {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_uid_requires_sixteen_bytes() {
        for length in [0, 15, 17, 26] {
            assert_eq!(InstanceUid::from_wire(&vec![7; length]), None, "{length} bytes");
        }
        assert!(InstanceUid::from_wire(&[7; 16]).is_some());
    }

    #[test]
    fn instance_uid_round_trips_through_object_name() {
        let uid = InstanceUid::generate();
        assert_eq!(InstanceUid::from_name(&uid.to_string()), Some(uid));
        assert_eq!(uid.as_bytes()[6] >> 4, 7, "version 7");
        assert_eq!(uid.as_bytes()[8] >> 6, 2, "variant of RFC 9562");
    }
}

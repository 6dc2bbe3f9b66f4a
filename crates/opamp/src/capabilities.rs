//! The capability bit mask of an agent.

use super::messages::AgentCapabilities as Capability;

/// The capabilities that an agent reports. Unknown bits are kept and have no effect (INT-05).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct CapabilitySet(u64);

impl CapabilitySet {
    /// Wraps the value of the field `capabilities`.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Reads the result of [`Self::names`]. Ignores unknown capabilities.
    #[must_use]
    pub fn from_names(names: &[String]) -> Self {
        names.iter().filter_map(|name| Capability::from_str_name(&format!("AgentCapabilities_{name}"))).collect()
    }

    /// Returns the value of the field `capabilities`.
    #[must_use]
    pub const fn bits(self) -> u64 {
        self.0
    }

    /// Returns whether the agent has this capability.
    #[must_use]
    pub const fn has(self, capability: Capability) -> bool {
        self.0 & (capability as u64) != 0
    }

    /// Returns the set with one more capability.
    #[must_use]
    pub const fn with(self, capability: Capability) -> Self {
        Self(self.0 | capability as u64)
    }

    /// Returns the set without a capability.
    #[must_use]
    pub const fn without(self, capability: Capability) -> Self {
        Self(self.0 & !(capability as u64))
    }

    /// Returns the names of the capabilities for display, lowest bit first. Unknown bits are named `Bit24` and so on.
    #[must_use]
    pub fn names(self) -> Vec<String> {
        (0..64).filter(|bit| self.0 & (1 << bit) != 0).map(name_of_bit).collect()
    }
}

impl FromIterator<Capability> for CapabilitySet {
    fn from_iter<I: IntoIterator<Item = Capability>>(capabilities: I) -> Self {
        capabilities.into_iter().fold(Self::default(), Self::with)
    }
}

fn name_of_bit(bit: u32) -> String {
    i32::try_from(1_u64 << bit).ok().and_then(|value| Capability::try_from(value).ok()).map_or_else(
        || format!("Bit{bit}"),
        |known| known.as_str_name().trim_start_matches("AgentCapabilities_").into(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_capability_bits_are_named_by_number() {
        let capabilities = CapabilitySet::from_bits(0x0100_0003);
        assert_eq!(capabilities.names(), ["ReportsStatus", "AcceptsRemoteConfig", "Bit24"]);
        assert!(capabilities.has(Capability::AcceptsRemoteConfig));
        assert!(!capabilities.has(Capability::ReportsHealth));
    }
}

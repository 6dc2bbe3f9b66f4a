//! Counts the components that an agent can run.

use std::collections::BTreeMap;

use crate::messages::ComponentDetails;

/// A summary of the components that an agent can run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ComponentsSummary {
    /// The hash that the agent reports. A hash of more than 64 bytes is replaced with its SHA-256.
    pub hash: Vec<u8>,
    /// Number of leaves and inner nodes. `None` until the agent has sent the map for this hash.
    pub count: Option<usize>,
}

/// Returns the number of leaves and inner nodes in the map (CMPN-07).
#[must_use]
pub fn count_components(components: &BTreeMap<String, ComponentDetails>) -> usize {
    components.values().map(|details| 1 + count_components(&details.sub_component_map)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn component_count_includes_leaves_and_inner_nodes() {
        let leaf = ComponentDetails::default;
        let receivers = ComponentDetails {
            sub_component_map: [("otlp".into(), leaf()), ("hostmetrics".into(), leaf())].into(),
            ..leaf()
        };
        assert_eq!(count_components(&[("receivers".into(), receivers), ("service".into(), leaf())].into()), 4);
        assert_eq!(count_components(&BTreeMap::new()), 0);
    }
}

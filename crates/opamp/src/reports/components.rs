//! Summarises the components that an agent can run.

use std::{collections::BTreeMap, sync::Arc};

use crate::messages::ComponentDetails;

/// Maximum length of all names in bytes. The largest distribution of the collector needs less than half of it.
const NAMES_LIMIT: usize = 16 * 1024;

/// A summary of the components that an agent can run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ComponentsSummary {
    /// The hash that the agent reports. A hash of more than 64 bytes is replaced with its SHA-256.
    pub hash: Vec<u8>,
    /// Number of leaves and inner nodes. `None` until the agent has sent the map for this hash.
    pub count: Option<usize>,
    /// The result of [`component_names`]. `None` until the agent has sent the map to this process.
    pub names: Option<Arc<str>>,
}

/// Returns one line for each component, such as `exporters/debug`. Returns no line if there are too many, because an
/// incomplete list would suggest that the agent lacks the others.
#[must_use]
pub fn component_names(components: &BTreeMap<String, ComponentDetails>) -> Arc<str> {
    let mut names = String::new();
    for (section, details) in components {
        for name in details.sub_component_map.keys() {
            names.extend([section.as_str(), "/", name, "\n"]);
            if names.len() > NAMES_LIMIT {
                return Arc::default();
            }
        }
    }
    names.into()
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
    fn component_names_are_complete_or_empty() {
        let exporters = |count: usize| {
            let sub_component_map = (0..count).map(|it| (format!("e{it}"), ComponentDetails::default())).collect();
            component_names(&[("exporters".into(), ComponentDetails { sub_component_map, metadata: vec![] })].into())
        };
        assert_eq!([&*exporters(2), &*exporters(2_000)], ["exporters/e0\nexporters/e1\n", ""]);
    }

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

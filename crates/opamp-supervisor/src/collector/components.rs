//! Finds out which components a collector has.
//!
//! The collector's command `components` leaves out each component that has been renamed, such as `otlp_http` in 0.149.
//! A server would withhold good configurations because of that. The error about an unknown type lists all names.

use std::collections::BTreeMap;

use opamp::messages::{AvailableComponents, ComponentDetails};
use sha2::{Digest as _, Sha256};

use super::COMPONENT_KINDS;

/// Returns the arguments that make a collector print the error.
pub fn arguments() -> Vec<String> {
    let sections = COMPONENT_KINDS.map(|kind| format!("{kind}: {{no_such_type: {{}}}}"));
    vec!["validate".into(), "--config".into(), format!("yaml:{{{}}}", sections.join(", "))]
}

/// Reads the error. Returns `None` unless it lists all kinds, because a part would be a false statement.
pub fn parse(output: &[String]) -> Option<AvailableComponents> {
    let mut hash = Sha256::new();
    let mut components = BTreeMap::new();
    for kind in COMPONENT_KINDS {
        let line = output.iter().find(|line| line.contains(&format!("'{kind}'")) && line.contains("no_such_type"))?;
        let (list, _) = line.split_once("valid values: [")?.1.split_once(']')?;
        let sub_component_map: BTreeMap<_, _> =
            list.split_whitespace().map(|name| (name.to_owned(), ComponentDetails::default())).collect();
        sub_component_map.keys().for_each(|name| hash.update(format!("{kind}/{name}\n")));
        components.insert(kind.into(), ComponentDetails { metadata: Vec::new(), sub_component_map });
    }
    Some(AvailableComponents { components, hash: hash.finalize().to_vec().into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(names: &str) -> Vec<String> {
        let line = |kind| {
            format!("'{kind}' unknown type: \"no_such_type\" for id: \"no_such_type\" (valid values: [{names}])")
        };
        COMPONENT_KINDS.map(line).into()
    }

    #[test]
    fn same_components_have_the_same_hash_in_any_order() {
        let found = parse(&error("otlp nop")).unwrap();
        assert_eq!(found.components["exporters"].sub_component_map.keys().collect::<Vec<_>>(), ["nop", "otlp"]);
        assert_eq!(found.hash, parse(&error("nop otlp")).unwrap().hash);
        assert_ne!(found.hash, parse(&error("nop")).unwrap().hash);
    }

    #[test]
    fn incomplete_list_is_not_reported() {
        assert_eq!(parse(&error("nop")[1..]), None);
    }
}

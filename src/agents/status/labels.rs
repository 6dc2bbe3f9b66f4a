//! The labels of an Agent, which users can select by.

use std::collections::BTreeMap;

use opamp_operator_api::{FLEET_LABEL, IDENTITY_LABEL, PREDECESSOR_LABEL};
use opamp_operator_core::agent_summary::identity_digest;

use super::view::AgentView;

/// The attributes that become labels.
const LABELS: [(&str, &str); 5] = [
    ("opamp.dev/service-name", "service.name"),
    ("opamp.dev/service-version", "service.version"),
    ("opamp.dev/os-type", "os.type"),
    ("opamp.dev/host-arch", "host.arch"),
    ("opamp.dev/host-name", "host.name"),
];
/// The maximum length of a label value in Kubernetes.
const VALUE_LIMIT: usize = 63;

/// Labels of an object. `None` means that the label must be removed.
pub type Labels = BTreeMap<&'static str, Option<String>>;

/// Returns the labels that an agent's object must have. If the agent has not sent its description, the labels of its
/// attributes stay unchanged.
#[must_use]
pub fn labels(view: &AgentView) -> Labels {
    let mut labels = Labels::new();
    labels.insert(FLEET_LABEL, view.fleet().map(|fleet| fleet.name.clone()));
    if let Some(description) = &view.record.description {
        for (label, attribute) in LABELS {
            let value = description.get(attribute).filter(|value| is_legal(value));
            labels.insert(label, value.map(ToOwned::to_owned));
        }
    }
    if view.needs_approval {
        labels.insert(IDENTITY_LABEL, Some(identity_digest(&view.connection.identity)));
    }
    if let Some(predecessor) = view.predecessor {
        labels.insert(PREDECESSOR_LABEL, Some(predecessor.to_string()));
    }
    labels
}

/// Returns whether Kubernetes accepts the text as a label value. Rejects empty texts, because they have no meaning.
fn is_legal(value: &str) -> bool {
    let is_alphanumeric = |character: char| character.is_ascii_alphanumeric();
    let is_permitted = |character: char| is_alphanumeric(character) || "-_.".contains(character);
    value.len() <= VALUE_LIMIT
        && value.chars().all(is_permitted)
        && value.starts_with(is_alphanumeric)
        && value.ends_with(is_alphanumeric)
}

#[cfg(test)]
mod tests {
    use super::{super::view::tests::view, *};
    use crate::agents::status::view::{AssignmentView, UnmatchedCause};

    #[test]
    fn invalid_kubernetes_label_values_are_rejected() {
        for (value, expected) in [
            ("otelcol-contrib_1.2", true),
            ("A", true),
            (&"a".repeat(63), true),
            (&"a".repeat(64), false),
            ("", false),
            ("-a", false),
            ("a.", false),
            ("a b", false),
            ("é", false),
        ] {
            assert_eq!(is_legal(value), expected, "{value:?}");
        }
    }

    #[test]
    fn labels_contain_the_fleet_and_valid_attributes() {
        let labels = labels(&view());
        assert_eq!(labels["opamp.dev/fleet"].as_deref(), Some("edge"));
        assert_eq!(labels["opamp.dev/service-version"].as_deref(), Some("0.140.0"));
        assert_eq!(labels["opamp.dev/host-name"], None, "an invalid value removes the label");
        assert_eq!(labels["opamp.dev/host-arch"], None, "the agent has not reported it");
    }

    #[test]
    fn unmatched_agent_without_description_loses_only_its_fleet_label() {
        let mut view = view();
        view.assignment = AssignmentView::Unmatched(UnmatchedCause::NoFleetSelects);
        assert_eq!(labels(&view)[FLEET_LABEL], None);
        view.record.description = None;
        assert_eq!(labels(&view), BTreeMap::from([(FLEET_LABEL, None)]));
    }
}

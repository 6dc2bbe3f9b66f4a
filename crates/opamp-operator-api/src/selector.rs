//! Selects agents by the attributes that they report.

use std::{collections::BTreeMap, fmt};

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Selects agents by their attributes. All requirements must be met. An empty
/// selector selects all agents that have sent their description.
#[derive(Clone, Debug, Default, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AttributeSelector {
    /// Attributes and their required values. Identifying and non-identifying
    /// attributes are equivalent; if an agent reports the same key in both, the
    /// identifying value is used. Values that are not strings are compared in
    /// their JSON form, as in `status.attributes` of the Agent.
    /// At most 32 keys, values of at most 256 characters.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 32, "additionalProperties" = {"type": "string", "maxLength": 256}))]
    #[x_kube(
        merge_strategy = MapMerge::Atomic,
        validation = Rule::new("!('' in self)").message("matchAttributes: an attribute's name must not be empty")
    )]
    pub match_attributes: BTreeMap<String, String>,
    /// Requirements for attributes. All of them must be met, together with
    /// `matchAttributes`. At most 32.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub match_expressions: Vec<AttributeRequirement>,
}

/// A requirement for one attribute.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!(self.operator in ['In', 'NotIn']) || (has(self.values) && size(self.values) > 0)")
        .message("values: the operators In and NotIn need at least one value"),
    validation = Rule::new("!(self.operator in ['Exists', 'DoesNotExist']) || !has(self.values) || size(self.values) == 0")
        .message("values: must be absent with the operators Exists and DoesNotExist")
)]
pub struct AttributeRequirement {
    /// The attribute's name, such as `os.type`, of 1 to 256 characters.
    #[schemars(length(min = 1, max = 256))]
    pub key: String,
    /// How the attribute is compared.
    ///
    /// Possible values:
    /// - `In`: the attribute has one of the values.
    /// - `NotIn`: the attribute has none of the values, or is absent.
    /// - `Exists`: the attribute is present, with any value.
    /// - `DoesNotExist`: the attribute is absent.
    pub operator: AttributeOperator,
    /// The values for `In` and `NotIn`, at least one. Absent for `Exists` and
    /// `DoesNotExist`. At most 64 values of at most 256 characters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 256)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub values: Vec<String>,
}

/// How an attribute is compared.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum AttributeOperator {
    /// The attribute has one of the values.
    In,
    /// The attribute has none of the values, or is absent.
    NotIn,
    /// The attribute is present.
    Exists,
    /// The attribute is absent.
    DoesNotExist,
}

impl AttributeSelector {
    /// Returns whether the selector selects an agent with these attributes. `attribute` returns the value of a key.
    #[must_use]
    pub fn matches<'a>(&self, attribute: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.match_attributes.iter().all(|(key, value)| attribute(key) == Some(value))
            && self.match_expressions.iter().all(|requirement| requirement.matches(attribute(&requirement.key)))
    }

    /// Describes the first requirement that an agent does not meet.
    pub fn mismatch<'a>(&self, attribute: impl Fn(&str) -> Option<&'a str>) -> Option<String> {
        let values = self.match_attributes.iter().filter(|(key, value)| attribute(key) != Some(value));
        let values = values.map(|(key, value)| (key, format!("{key}={value}")));
        let expressions = self.match_expressions.iter().filter(|it| !it.matches(attribute(&it.key)));
        let (key, required) = values.chain(expressions.map(|it| (&it.key, it.to_string()))).next()?;
        Some(format!("it needs {required}, the agent reports {}", attribute(key).unwrap_or("no value")))
    }
}

impl fmt::Display for AttributeSelector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let values = self.match_attributes.iter().map(|(key, value)| format!("{key}={value}"));
        let text = values.chain(self.match_expressions.iter().map(ToString::to_string)).collect::<Vec<_>>().join(", ");
        formatter.write_str(if text.is_empty() { "all agents" } else { &text })
    }
}

impl fmt::Display for AttributeRequirement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(format!("{} {:?} {}", self.key, self.operator, self.values.join(",")).trim_end())
    }
}

impl AttributeRequirement {
    /// Returns whether the value of the attribute meets the requirement.
    #[must_use]
    pub fn matches(&self, value: Option<&str>) -> bool {
        let listed = || value.is_some_and(|value| self.values.iter().any(|listed| listed == value));
        match self.operator {
            AttributeOperator::In => listed(),
            AttributeOperator::NotIn => !listed(),
            AttributeOperator::Exists => value.is_some(),
            AttributeOperator::DoesNotExist => value.is_none(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attribute_requirements_match_like_kubernetes_selectors() {
        let values = vec!["linux".to_owned(), "windows".to_owned()];
        for (operator, value, expected) in [
            (AttributeOperator::In, Some("linux"), true),
            (AttributeOperator::In, Some("darwin"), false),
            (AttributeOperator::In, None, false),
            (AttributeOperator::NotIn, Some("linux"), false),
            (AttributeOperator::NotIn, None, true),
            (AttributeOperator::Exists, Some(""), true),
            (AttributeOperator::Exists, None, false),
            (AttributeOperator::DoesNotExist, None, true),
            (AttributeOperator::DoesNotExist, Some("x"), false),
        ] {
            let requirement = AttributeRequirement { key: "os.type".into(), operator, values: values.clone() };
            assert_eq!(requirement.matches(value), expected, "{operator:?} on {value:?}");
        }
    }
}

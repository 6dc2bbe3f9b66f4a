//! Selects the objects of a list or a watch by namespace, labels and fields.

use serde_json::Value;

use crate::{Failure, Kind, Request};

/// The requirements that an object must meet.
pub(crate) struct Selector {
    labels: Vec<Requirement>,
    fields: Vec<Requirement>,
}

/// One term of a selector, such as `team!=shop`.
struct Requirement {
    /// The name of the label, or the path of the field.
    key: String,
    /// The accepted values. `None` accepts any value that exists.
    values: Option<Vec<String>>,
    is_negated: bool,
}

impl Selector {
    /// Fails if the request selects by a field that the kind does not offer.
    pub(crate) fn of(request: &Request, kind: &Kind) -> Result<Self, Failure> {
        let labels: Vec<_> = terms(request.parameter("labelSelector")).map(Requirement::parse).collect();
        let mut fields: Vec<_> = terms(request.parameter("fieldSelector")).map(Requirement::parse).collect();
        if !fields.iter().all(|field| kind.is_selectable_by(&field.key)) {
            return Err(Failure::BAD_REQUEST);
        }
        if !request.namespace.is_empty() {
            fields.push(Requirement::parse(&format!("metadata.namespace={}", request.namespace)));
        }
        Ok(Self { labels, fields })
    }

    pub(crate) fn selects(&self, object: &Value) -> bool {
        let label = |name: &str| &object["metadata"]["labels"][name];
        let field = |path: &str| path.split('.').fold(object, |parent, name| &parent[name]);
        self.labels.iter().all(|requirement| requirement.is_met_by(label(&requirement.key)))
            && self.fields.iter().all(|requirement| requirement.is_met_by(field(&requirement.key)))
    }
}

impl Requirement {
    fn parse(term: &str) -> Self {
        for (operator, is_negated) in [("!=", true), ("==", false), ("=", false), (" notin ", true), (" in ", false)] {
            if let Some((key, values)) = term.split_once(operator) {
                let values = values.trim_matches([' ', '(', ')']).split(',').map(|value| value.trim().into());
                return Self { key: key.trim().into(), values: Some(values.collect()), is_negated };
            }
        }
        Self { key: term.trim_start_matches('!').into(), values: None, is_negated: term.starts_with('!') }
    }

    fn is_met_by(&self, found: &Value) -> bool {
        let is_match = match &self.values {
            Some(values) => values.iter().any(|value| found == value),
            None => !found.is_null(),
        };
        is_match != self.is_negated
    }
}

/// Splits a selector at the commas outside of parentheses.
fn terms(selector: &str) -> impl Iterator<Item = &str> {
    let mut is_in_set = false;
    let is_separator = move |letter| {
        match letter {
            '(' => is_in_set = true,
            ')' => is_in_set = false,
            _ => {}
        }
        letter == ',' && !is_in_set
    };
    selector.split(is_separator).map(str::trim).filter(|term| !term.is_empty())
}

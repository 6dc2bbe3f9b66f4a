//! The namespaces that this operator serves.

use std::{collections::BTreeSet, fmt};

use super::WatchNamespace;

/// The namespaces that this operator reads and writes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Scope {
    /// Every namespace of the cluster.
    All,
    /// Only these namespaces.
    Namespaces(BTreeSet<String>),
}

impl Scope {
    /// Creates the scope from `--namespaces`. Without names, it covers all namespaces. Otherwise it also includes the
    /// operator's own namespace, which contains the Agent objects of agents without a fleet.
    #[must_use]
    pub fn new(named: impl IntoIterator<Item = String>, own: &str) -> Self {
        let mut namespaces: BTreeSet<String> = named.into_iter().collect();
        if namespaces.is_empty() {
            return Self::All;
        }
        namespaces.insert(own.into());
        Self::Namespaces(namespaces)
    }

    /// Returns the scope without these named namespaces.
    #[must_use]
    pub fn without(&self, skipped: &BTreeSet<String>) -> Self {
        match self {
            Self::All => Self::All,
            Self::Namespaces(namespaces) => Self::Namespaces(namespaces - skipped),
        }
    }

    /// Returns whether the scope includes this namespace.
    #[must_use]
    pub fn contains(&self, namespace: &str) -> bool {
        match self {
            Self::All => true,
            Self::Namespaces(namespaces) => namespaces.contains(namespace),
        }
    }

    /// Returns the parts of the scope. Each needs one watch.
    #[must_use]
    pub fn parts(&self) -> Vec<WatchNamespace> {
        match self {
            Self::All => vec![None],
            Self::Namespaces(namespaces) => namespaces.iter().cloned().map(Some).collect(),
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => formatter.write_str("all namespaces"),
            Self::Namespaces(namespaces) => {
                let names: Vec<_> = namespaces.iter().map(String::as_str).collect();
                formatter.write_str(&names.join(", "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_always_contains_the_operator_namespace() {
        for (case, named, namespace, expected) in [
            ("all", &[][..], "telemetry", true),
            ("named", &["telemetry"][..], "telemetry", true),
            ("own", &["telemetry"][..], "opamp-system", true),
            ("neither", &["telemetry"][..], "default", false),
        ] {
            let scope = Scope::new(named.iter().map(ToString::to_string), "opamp-system");
            assert_eq!(scope.contains(namespace), expected, "{case}");
        }
    }
}

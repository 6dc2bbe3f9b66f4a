//! Checks whether two selectors are mutually exclusive.

use std::{collections::BTreeMap, slice};

use opamp_operator_api::selector::{AttributeOperator, AttributeRequirement, AttributeSelector};

/// Returns whether no agent can match both selectors. `None` matches all agents. The result is exact: keys are
/// independent of each other, so two selectors are mutually exclusive if and only if they conflict on a single key.
#[must_use]
pub fn are_mutually_exclusive(first: Option<&AttributeSelector>, second: Option<&AttributeSelector>) -> bool {
    let mut by_key: BTreeMap<&str, Vec<(AttributeOperator, &[String])>> = BTreeMap::new();
    for selector in first.into_iter().chain(second) {
        for (key, value) in &selector.match_attributes {
            by_key.entry(key).or_default().push((AttributeOperator::In, slice::from_ref(value)));
        }
        for AttributeRequirement { key, operator, values } in &selector.match_expressions {
            by_key.entry(key).or_default().push((*operator, values));
        }
    }
    by_key.values().any(|requirements| !is_satisfiable(requirements))
}

/// Returns whether one attribute can meet all these requirements.
fn is_satisfiable(requirements: &[(AttributeOperator, &[String])]) -> bool {
    use AttributeOperator::{DoesNotExist, Exists, In, NotIn};
    let lists = |wanted| requirements.iter().filter(move |(operator, _)| *operator == wanted).map(|(_, list)| *list);
    if lists(DoesNotExist).next().is_some() {
        return lists(Exists).chain(lists(In)).next().is_none();
    }
    let is_allowed = |value| lists(In).all(|it| it.contains(value)) && !lists(NotIn).any(|it| it.contains(value));
    lists(In).next().is_none_or(|candidates| candidates.iter().any(is_allowed))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn requirement(key: &str, operator: AttributeOperator, values: &[&str]) -> AttributeRequirement {
        AttributeRequirement { key: key.into(), operator, values: values.iter().map(|v| (*v).into()).collect() }
    }

    fn selector(attributes: &[(&str, &str)], expressions: Vec<AttributeRequirement>) -> AttributeSelector {
        AttributeSelector {
            match_attributes: attributes.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
            match_expressions: expressions,
        }
    }

    #[test]
    fn detects_mutually_exclusive_selectors() {
        use AttributeOperator::{DoesNotExist, Exists, In, NotIn};
        let linux = || selector(&[("os", "linux")], vec![]);
        let with = |operator, values: &[&str]| selector(&[], vec![requirement("os", operator, values)]);
        for (case, second, expected) in [
            ("another value", selector(&[("os", "windows")], vec![]), true),
            ("the same value", linux(), false),
            ("another key", selector(&[("arch", "arm64")], vec![]), false),
            ("In with it", with(In, &["linux", "windows"]), false),
            ("In without it", with(In, &["darwin", "windows"]), true),
            ("NotIn with it", with(NotIn, &["linux"]), true),
            ("NotIn without it", with(NotIn, &["windows"]), false),
            ("Exists", with(Exists, &[]), false),
            ("DoesNotExist", with(DoesNotExist, &[]), true),
        ] {
            assert_eq!(are_mutually_exclusive(Some(&linux()), Some(&second)), expected, "{case}");
            assert_eq!(are_mutually_exclusive(Some(&second), Some(&linux())), expected, "{case}, the other way");
        }
        assert!(!are_mutually_exclusive(None, Some(&linux())), "no selector selects all");
        assert!(!are_mutually_exclusive(None, None));
        assert!(are_mutually_exclusive(Some(&with(Exists, &[])), Some(&with(DoesNotExist, &[]))));
        let both = [requirement("os", In, &["a", "b"]), requirement("os", NotIn, &["a", "b"])];
        assert!(are_mutually_exclusive(Some(&selector(&[], both.to_vec())), None), "it selects no agent");
    }

    fn any_requirement() -> impl Strategy<Value = AttributeRequirement> {
        let operator = prop::sample::select(vec![
            AttributeOperator::In,
            AttributeOperator::NotIn,
            AttributeOperator::Exists,
            AttributeOperator::DoesNotExist,
        ]);
        (
            prop::sample::select(vec!["k", "l"]),
            operator,
            prop::collection::vec(prop::sample::select(vec!["a", "b", "c"]), 0..4),
        )
            .prop_map(|(key, operator, values)| requirement(key, operator, &values))
    }

    fn any_selector() -> impl Strategy<Value = AttributeSelector> {
        let attributes = prop::collection::btree_map("[kl]", "[abc]", 0..2);
        (attributes, prop::collection::vec(any_requirement(), 0..3))
            .prop_map(|(match_attributes, match_expressions)| AttributeSelector { match_attributes, match_expressions })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]
        #[test]
        fn selector_exclusion_agrees_with_a_brute_force_check(first in any_selector(), second in any_selector()) {
            // `d` represents all values that no selector names.
            let values = [None, Some("a"), Some("b"), Some("c"), Some("d")];
            let someone = values.iter().any(|k| values.iter().any(|l| {
                let agent = |key: &str| if key == "k" { *k } else { *l };
                first.matches(agent) && second.matches(agent)
            }));
            prop_assert_eq!(are_mutually_exclusive(Some(&first), Some(&second)), !someone);
        }
    }
}

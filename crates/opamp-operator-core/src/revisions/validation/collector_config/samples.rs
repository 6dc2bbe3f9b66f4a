//! Makes up agents that together take all branches of the templates, and match all selectors of the entries.

use std::collections::{BTreeMap, BTreeSet};

use opamp_operator_api::selector::{AttributeOperator, AttributeSelector};

use super::{files::Files, unknown_text::PLACEHOLDER};
use crate::revisions::template::inputs::Input;

/// Maximum number of sample agents: all combinations of five independent conditions.
const MAX_SAMPLES: usize = 32;

/// A text of an input. `None` stands for a missing attribute.
type Case = Option<String>;

/// The sample agents of a fleet.
pub(super) struct Samples {
    /// Each input has at least one case. Its placeholder is the first, if the fleet's selector allows it.
    cases: BTreeMap<Input, Vec<Case>>,
}

/// One made-up agent, together with made-up values from Secrets.
pub(super) struct Sample<'a>(BTreeMap<&'a Input, Option<&'a str>>);

impl Samples {
    pub fn for_files(revisions: &[&Files<'_>], fleet: &AttributeSelector) -> Self {
        let mut found: BTreeMap<Input, BTreeSet<Case>> = BTreeMap::new();
        for files in revisions {
            for (input, cases) in files.template_cases() {
                found.entry(input.clone()).or_default().extend(cases.iter().cloned());
            }
            for (key, case) in files.selectors().flat_map(selector_cases) {
                let cases = found.entry(Input::Attribute(key.into())).or_default();
                // One case too many is enough to know that the samples cannot cover all.
                if cases.len() <= MAX_SAMPLES {
                    cases.insert(case.map(String::from));
                }
            }
        }
        let mut cases = BTreeMap::new();
        for (number, (input, named)) in found.into_iter().enumerate() {
            // The placeholders differ, because two inputs can be keys of one map.
            let mut all = vec![Some(format!("{PLACEHOLDER}{number}"))];
            all.extend(named);
            if let Input::Attribute(key) = &input {
                all = cases_in_fleet(key, all, fleet);
            }
            cases.insert(input, all);
        }
        Self { cases }
    }

    /// Returns whether the samples cover all combinations of cases.
    pub fn is_exhaustive(&self) -> bool {
        self.combinations() <= MAX_SAMPLES
    }

    pub fn iter(&self) -> impl Iterator<Item = Sample<'_>> {
        // The first samples change all inputs at once. So each case occurs, even if most combinations do not.
        let most_cases = self.cases.values().map(Vec::len).max().unwrap_or(1);
        let each_case = (0..most_cases).map(|index| self.cases.values().map(|cases| index % cases.len()).collect());
        let combinations = (0..self.combinations()).map(|number| self.combination(number));
        let mut seen = BTreeSet::new();
        let distinct = each_case.chain(combinations).filter(move |choices: &Vec<usize>| seen.insert(choices.clone()));
        distinct.take(MAX_SAMPLES).map(|choices| {
            Sample(
                self.cases
                    .iter()
                    .zip(choices)
                    .map(|((input, cases), index)| (input, cases[index].as_deref()))
                    .collect(),
            )
        })
    }

    fn combinations(&self) -> usize {
        self.cases.values().map(Vec::len).fold(1, usize::saturating_mul)
    }

    /// Returns the index of the case of each input: the digits of `number`.
    fn combination(&self, mut number: usize) -> Vec<usize> {
        let mut choices = Vec::new();
        for cases in self.cases.values() {
            choices.push(number % cases.len());
            number /= cases.len();
        }
        choices
    }
}

/// Returns the keys of a selector, each with the texts that make a difference to it.
fn selector_cases(selector: &AttributeSelector) -> Vec<(&str, Option<&str>)> {
    let mut cases: Vec<_> = selector.match_attributes.iter().map(|(key, value)| (&**key, Some(&**value))).collect();
    for requirement in &selector.match_expressions {
        let key = requirement.key.as_str();
        match requirement.operator {
            AttributeOperator::In | AttributeOperator::NotIn => {
                cases.extend(requirement.values.iter().map(|value| (key, Some(&**value))));
            }
            AttributeOperator::Exists | AttributeOperator::DoesNotExist => cases.push((key, None)),
        }
    }
    cases
}

/// Returns the cases of an attribute that a member of the fleet can have.
fn cases_in_fleet(key: &str, mut cases: Vec<Case>, fleet: &AttributeSelector) -> Vec<Case> {
    let requirements: Vec<_> = fleet.match_expressions.iter().filter(|requirement| requirement.key == key).collect();
    let required = fleet.match_attributes.get(key);
    if required.is_none() && requirements.is_empty() {
        return cases;
    }
    let placeholder = cases[0].clone();
    for (_, case) in selector_cases(fleet).into_iter().filter(|(other, _)| *other == key) {
        if cases.iter().all(|known| known.as_deref() != case) {
            cases.push(case.map(String::from));
        }
    }
    cases.retain(|case| required.is_none_or(|required| case.as_ref() == Some(required)));
    cases.retain(|case| requirements.iter().all(|requirement| requirement.matches(case.as_deref())));
    if cases.is_empty() { vec![placeholder] } else { cases }
}

impl Sample<'_> {
    /// Returns the text of an input, unless it is missing or nothing reads it.
    pub fn get(&self, input: &Input) -> Option<&str> {
        *self.0.get(input)?
    }

    pub fn matches(&self, selector: &AttributeSelector) -> bool {
        selector.matches(|key| self.get(&Input::Attribute(key.into())))
    }
}

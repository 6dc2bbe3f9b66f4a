//! Finds what a template reads, and the texts that its conditions look for.

use std::collections::{BTreeMap, BTreeSet};

use minijinja::machinery::Token;

use super::tags::{constant, is_comparison, tags};

/// Maximum length of a constant that counts as a case, in bytes. Selectors have the same limit.
const MAX_CASE_BYTES: usize = 256;

/// Something that a template reads.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Input {
    /// `agent.uid`.
    Uid,
    /// The attribute with this key.
    Attribute(String),
    /// The value with this name.
    Value(String),
}

/// The inputs of one template.
#[derive(Debug, Default)]
pub struct TemplateInputs {
    /// For each input, the texts that make a difference to a condition. `None` stands for a missing attribute.
    pub cases: BTreeMap<Input, BTreeSet<Option<String>>>,
    /// Whether the template also reads inputs whose names it computes.
    pub has_computed_names: bool,
}

impl TemplateInputs {
    /// Reads the source of a template that compiles.
    #[must_use]
    pub fn of(source: &str) -> Self {
        let mut inputs = Self::default();
        for tag in tags(source) {
            for clause in tag.tokens.chunk_by(|_, next| !begins_clause(next)) {
                inputs.add_clause(clause);
            }
        }
        inputs
    }

    fn add_clause(&mut self, clause: &[Token<'_>]) {
        if let Some(key) = tested_attribute(clause) {
            self.cases.entry(Input::Attribute(key.into())).or_default().insert(None);
            return;
        }
        let cases = cases_of(clause);
        for start in 0..clause.len() {
            let Some(input) = self.input_at(&clause[start..]) else { continue };
            let can_be_missing = matches!(input, Input::Attribute(_));
            let possible = cases.iter().filter(|case| case.is_some() || can_be_missing);
            self.cases.entry(input).or_default().extend(possible.map(|case| case.map(String::from)));
        }
    }

    fn input_at(&mut self, tokens: &[Token<'_>]) -> Option<Input> {
        match tokens {
            [Token::Ident("agent"), Token::Dot, Token::Ident("uid"), ..] => Some(Input::Uid),
            [Token::Ident("agent"), Token::Dot, Token::Ident("attributes"), rest @ ..] => {
                self.name_at(rest).map(Input::Attribute)
            }
            [Token::Ident("values"), rest @ ..] => self.name_at(rest).map(Input::Value),
            [Token::Ident("agent"), Token::BracketOpen | Token::ParenClose | Token::Pipe, ..] => {
                self.has_computed_names = true;
                None
            }
            _ => None,
        }
    }

    fn name_at(&mut self, tokens: &[Token<'_>]) -> Option<String> {
        let name = match tokens {
            [Token::Dot, Token::Ident(name), ..] => Some(*name),
            [Token::BracketOpen, key, Token::BracketClose, ..] => constant(key),
            _ => None,
        };
        self.has_computed_names |= name.is_none();
        name.map(String::from)
    }
}

fn begins_clause(token: &Token<'_>) -> bool {
    matches!(token, Token::Ident("and" | "elif" | "else" | "if" | "or"))
}

/// Returns the key in a clause such as `'key' in agent.attributes`.
fn tested_attribute<'a>(clause: &'a [Token<'_>]) -> Option<&'a str> {
    let last = clause.iter().rposition(|token| !matches!(token, Token::ParenClose))?;
    let [before @ .., Token::Ident("in"), Token::Ident("agent"), Token::Dot, Token::Ident("attributes")] =
        &clause[..=last]
    else {
        return None;
    };
    before.iter().rev().take(2).find_map(constant)
}

/// Returns the texts that make a difference to a clause. A clause that only prints has none.
fn cases_of<'a>(clause: &'a [Token<'_>]) -> Vec<Option<&'a str>> {
    let is_condition = matches!(clause.first(), Some(Token::Ident("and" | "elif" | "if" | "or")));
    if !is_condition && !clause.iter().any(is_comparison) {
        return Vec::new();
    }
    let mut cases = Vec::new();
    for (index, token) in clause.iter().enumerate() {
        match (&clause[..index], constant(token)) {
            (_, None)
            | (
                [.., Token::Ident("attributes" | "values"), Token::BracketOpen]
                | [.., Token::Ident("default"), Token::ParenOpen],
                Some(_),
            ) => {}
            (_, Some(text)) if text.len() > MAX_CASE_BYTES => {}
            (_, Some(text)) => cases.push(Some(text)),
        }
    }
    if clause.iter().any(|token| matches!(token, Token::Ident("default" | "defined" | "undefined"))) {
        cases.push(None);
    }
    // The condition is the input alone, which is false if it is empty.
    if cases.is_empty() {
        cases.push(Some(""));
    }
    cases
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_texts_that_conditions_look_for() {
        for (source, expected) in [
            ("{{ agent.attributes.os | default('a') }}", &[][..]),
            ("{% if agent.attributes['os'] == 'a' and agent.uid == 'b' %}", &[Some("a")]),
            ("{{ 'c' if agent.attributes.os in ['a', 'b'] else 'd' }}", &[Some("a"), Some("b")]),
            ("{% if agent.attributes.os | default('b') != 'a' %}", &[None, Some("a")]),
            ("{% if agent.attributes.os is defined %}", &[None]),
            ("{% if 'os' not in agent.attributes %}", &[None]),
            ("{% if agent.attributes.os %}", &[Some("")]),
        ] {
            let inputs = TemplateInputs::of(source);
            let cases: Vec<_> = inputs.cases[&Input::Attribute("os".into())].iter().map(Option::as_deref).collect();
            assert_eq!(cases, expected, "{source}");
            assert!(!inputs.has_computed_names, "{source}");
        }
    }
}

//! Finds out what the filters of a template make of a secret, because the agent gets that text and may quote it.
//!
//! The branch that a tag takes depends on the agent. So this module does not render the tag. It applies each chain of
//! filters in the tag to each secret that the tag can read.

use std::collections::BTreeSet;

use minijinja::{
    Value,
    machinery::{Span, Token, tokenize},
    syntax::SyntaxConfig,
};

use super::Template;
use crate::revisions::yaml::Quoting;

/// Separates the output of one tag from the next. YAML cannot contain it.
const SEPARATOR: &str = "\0";

/// Maximum number of pairs of a value and a chain in one template. Real templates have a few.
const MAX_PAIRS: usize = 256;

/// The words that end an operand, and with it a chain of filters.
const OPERATORS: [&str; 5] = ["and", "else", "if", "in", "or"];

/// Returns what the filters in a template can make of the values with these names. Returns nothing if the results
/// together exceed the limits of one template.
#[must_use]
pub fn filtered_values(source: &str, names: &BTreeSet<&str>, values: &Value) -> Vec<String> {
    let mut pairs = BTreeSet::new();
    let mut tag = Vec::new();
    for (token, span) in tokenize(source, false, SyntaxConfig::default()).map_while(Result::ok) {
        match token {
            Token::VariableStart => tag.clear(),
            Token::VariableEnd if pairs.len() < MAX_PAIRS => {
                let chains = filter_chains(source, &tag);
                for name in readable_values(&tag, names) {
                    pairs.extend(chains.iter().map(|chain| (name, chain.clone())));
                }
            }
            token => tag.push((token, span)),
        }
    }
    let tags: Vec<_> =
        pairs.iter().take(MAX_PAIRS).map(|(name, chain)| format!("{{{{ values[{name:?}]{chain} }}}}")).collect();
    let Ok(template) = Template::compile(&tags.join(SEPARATOR), Quoting::Forbidden) else { return Vec::new() };
    let output = template.render(&Value::UNDEFINED, values, Quoting::Forbidden).unwrap_or_default();
    output.split_terminator(SEPARATOR).map(Into::into).collect()
}

/// Returns those of the names that a tag can read.
fn readable_values<'a>(tag: &[(Token<'_>, Span)], names: &BTreeSet<&'a str>) -> BTreeSet<&'a str> {
    let tokens: Vec<_> = tag.iter().map(|(token, _)| token).collect();
    let mut readable = BTreeSet::new();
    for start in 0..tokens.len() {
        match &tokens[start..] {
            [Token::Ident("values"), Token::Dot, Token::Ident(name), ..]
            | [Token::Ident("values"), Token::BracketOpen, Token::Str(name), Token::BracketClose, ..] => {
                readable.extend(names.get(*name));
            }
            // The whole map, or a key that depends on the agent.
            [Token::Ident("values"), ..] => return names.clone(),
            _ => {}
        }
    }
    readable
}

/// Returns the chains of filters in a tag, such as ` | trim | tojson`.
fn filter_chains(source: &str, tag: &[(Token<'_>, Span)]) -> Vec<String> {
    let ends_an_operand = |(token, _): &(Token<'_>, Span)| match token {
        Token::Tilde => true,
        Token::Ident(word) => OPERATORS.contains(word),
        _ => false,
    };
    let chain = |operand: &[(Token<'_>, Span)]| -> String {
        let filters = operand.split(|(token, _)| matches!(token, Token::Pipe)).skip(1);
        filters.filter_map(|tokens| filter_text(source, tokens)).flat_map(|filter| [" | ", filter]).collect()
    };
    tag.split(ends_an_operand).map(chain).filter(|chain| !chain.is_empty()).collect()
}

/// Returns the filter that these tokens begin with, with its arguments. Returns `None` for `default`, which passes a
/// value on unchanged. The arguments of all other filters are constants.
fn filter_text<'a>(source: &'a str, tokens: &[(Token<'_>, Span)]) -> Option<&'a str> {
    let (first, last) = match tokens {
        [] | [(Token::Ident("default"), _), ..] => return None,
        [(_, name), (Token::ParenOpen, _), rest @ ..] => {
            (name, &rest.iter().find(|(token, _)| matches!(token, Token::ParenClose))?.1)
        }
        [(_, name), ..] => (name, name),
    };
    source.get(first.start_offset as usize..last.end_offset as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revisions::template::texts_value;

    #[test]
    fn finds_what_filters_make_of_the_named_values() {
        let values = texts_value([("secret".into(), "Pa$s<".into()), ("level".into(), "Info".into())]);
        for (case, source, expected) in [
            ("no filter", "a: {{ values.secret }}", &[][..]),
            ("another value", "a: {{ values.level | lower }}", &[]),
            ("an attribute of the same name", "{{ agent.attributes['secret'] | default('none') | upper }}", &[]),
            ("two tags", "ä: {{ values.secret | lower }}\nb: {{- values['secret'] | upper -}} c", &["pa$s<", "PA$S<"]),
            ("a chain", "{{ values.secret | replace('$', '$$') | tojson }}", &[r#""Pa$$s\u003c""#]),
            ("parentheses", "{{ (values.secret | lower) | default('a') | tojson }}", &[r#""pa$s\u003c""#]),
            ("a statement", "{% if agent.uid == 'a' %}{{ values.secret | upper }}{% endif %}", &["PA$S<"]),
            ("a condition", "{{ values.secret | lower if agent.uid else values.secret | upper }}", &["pa$s<", "PA$S<"]),
            ("with the agent", "{{ (values.secret ~ agent.attributes['a']) | lower }}", &["pa$s<"]),
            ("literal text", "{% raw %}{{ values.secret | lower }}{% endraw %}", &[]),
            ("a key from the agent", "{{ values[agent.attributes['tenant']] | upper }}", &["PA$S<"]),
            ("all values", "{{ values | tojson }}", &[r#""Pa$s\u003c""#]),
        ] {
            assert_eq!(filtered_values(source, &["secret"].into(), &values), expected, "{case}");
        }
    }
}

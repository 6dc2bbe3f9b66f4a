//! Protects the `$` in values from the collector, which expands `${…}` and turns `$$` into `$`.
//!
//! The escape is the last filter of each value that a tag prints. So comparisons and the author's filters see the real
//! value, and a `${env:NAME}` in the text of the template stays a reference.

use std::ops::Range;

use minijinja::machinery::Token;
use serde::{Deserialize, Serialize};

use super::tags::{Tag, TagKind, constant, is_comparison, tags};

/// The built-in filter pays fuel for its work, which a filter of our own would not.
const ESCAPE: &str = " | replace('$', '$$') ";

/// What a template prints for a `$` in one of its values.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum DollarSigns {
    /// `$`.
    #[default]
    Unchanged,
    /// `$$`.
    Escaped,
}

impl DollarSigns {
    /// Returns whether this is the default, which the canonical form of a revision omits.
    #[must_use]
    pub fn is_unchanged(&self) -> bool {
        *self == Self::Unchanged
    }
}

/// Returns the source with an escape after each value that it prints. All lines keep their numbers.
pub(super) fn with_escapes(source: &str) -> String {
    let mut escaped = String::new();
    let mut copied = 0;
    for tag in tags(source) {
        // An author who replaces `$` has taken care of it. A second escape would change the value.
        for value in printed_values(&tag).into_iter().filter(|value| own_replacement(&tag, value).is_none()) {
            let end = tag.ends[value.end - 1];
            escaped.push_str(&source[copied..end]);
            escaped.push_str(ESCAPE);
            copied = end;
        }
    }
    escaped + &source[copied..]
}

/// Returns the lines of the tags that escape a value by hand.
#[must_use]
pub fn lines_with_own_escape(source: &str) -> Vec<usize> {
    let escapes_a_value = |tag: &Tag<'_>| printed_values(tag).iter().any(|it| own_replacement(tag, it) == Some("$$"));
    tags(source).into_iter().filter(escapes_a_value).map(|tag| tag.line).collect()
}

/// Returns what the author puts in place of `$`: in the filters of a value, or in those of the brackets around it.
fn own_replacement<'a>(tag: &'a Tag<'_>, value: &Range<usize>) -> Option<&'a str> {
    if let Some(replacement) = replacement_of_dollar(&tag.tokens[value.clone()]) {
        return Some(replacement);
    }
    let mut open_brackets = 0_usize;
    for (index, token) in tag.tokens.iter().enumerate().skip(value.end) {
        match token {
            Token::ParenOpen | Token::BracketOpen => open_brackets += 1,
            Token::ParenClose | Token::BracketClose if open_brackets > 0 => open_brackets -= 1,
            Token::ParenClose | Token::BracketClose => {
                let group = &tag.tokens[index..];
                if let Some(replacement) = replacement_of_dollar(&group[1..operand_length(group)]) {
                    return Some(replacement);
                }
            }
            _ => {}
        }
    }
    None
}

/// Looks at a chain of filters, but not into their arguments.
fn replacement_of_dollar<'a>(chain: &'a [Token<'_>]) -> Option<&'a str> {
    let mut open_brackets = 0_usize;
    for tokens in chain.windows(5) {
        match tokens {
            [Token::ParenOpen | Token::BracketOpen, ..] => open_brackets += 1,
            [Token::ParenClose | Token::BracketClose, ..] => open_brackets = open_brackets.saturating_sub(1),
            [Token::Ident("replace"), _, old, Token::Comma, new]
                if open_brackets == 0 && constant(old) == Some("$") =>
            {
                return constant(new);
            }
            _ => {}
        }
    }
    None
}

/// Returns the tokens of each value that can reach the output, with its filters.
fn printed_values(tag: &Tag<'_>) -> Vec<Range<usize>> {
    if tag.kind == TagKind::Statement {
        return Vec::new();
    }
    let mut values = Vec::new();
    let mut start = 0;
    while start < tag.tokens.len() {
        let (before, rest) = tag.tokens.split_at(start);
        if !matches!(rest[0], Token::Ident("values")) || matches!(before.last(), Some(Token::Dot)) {
            start += 1;
            continue;
        }
        let length = operand_length(rest);
        if is_printed(before, &rest[length..]) {
            values.push(start..start + length);
        }
        start += length;
    }
    values
}

/// Returns the number of tokens of a variable with its keys and its filters.
fn operand_length(tokens: &[Token<'_>]) -> usize {
    let mut open_brackets = 0_usize;
    for index in 1..tokens.len() {
        match (&tokens[index - 1], &tokens[index]) {
            (_, Token::ParenOpen | Token::BracketOpen) => open_brackets += 1,
            (_, Token::ParenClose | Token::BracketClose) if open_brackets > 0 => open_brackets -= 1,
            (_, Token::Dot | Token::Pipe) | (Token::Dot | Token::Pipe, _) => {}
            _ if open_brackets > 0 => {}
            _ => return index,
        }
    }
    tokens.len()
}

/// Returns whether the operand between these tokens is neither compared nor a key.
fn is_printed(before: &[Token<'_>], after: &[Token<'_>]) -> bool {
    let previous = before.iter().rfind(|token| !matches!(token, Token::ParenOpen));
    let next = after.iter().find(|token| !matches!(token, Token::ParenClose));
    if matches!(previous, Some(Token::BracketOpen)) {
        return false;
    }
    !previous.is_some_and(is_comparison) && !next.is_some_and(is_comparison)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revisions::{
        template::{Template, TemplateError, agent_with, texts_value},
        yaml::Quoting,
    };

    fn render(source: &str) -> Result<String, TemplateError> {
        let values = texts_value([("token".into(), "a$$b${c} ".into()), ("key".into(), "p$".into())]);
        let agent = agent_with("uid".into(), [("p$".into(), "${env:A}".into()), ("name".into(), "key".into())]);
        Template::compile_with(source, Quoting::Allowed, DollarSigns::Escaped)?.render(
            &agent,
            &values,
            Quoting::Allowed,
        )
    }

    #[test]
    fn each_dollar_of_a_printed_value_is_escaped_once() {
        for (source, expected) in [
            ("{{values.token}}", "a$$$$b$${c} "),
            ("ä {{- values.token | trim | upper -}} ö", "äA$$$$B$${C}ö"),
            ("{{ values['key'] | tojson }}", r#""p$$""#),
            ("{{ (values.key ~ values.key) | tojson }}", r#""p$$p$$""#),
            ("{{ values[agent.attributes.name] }}", "p$$"),
            ("{{ values[agent.uid] | default(values.key) }}", "p$$"),
            ("{{ agent.attributes.zone | default(values.key) }}", "p$$"),
            ("{{ values.key if agent.uid == 'uid' else 'b' }}", "p$$"),
            ("{{ values | tojson | replace(' ', '') }}", r#"{"key":"p$$","token":"a$$$$b$${c}"}"#),
            ("{{ values.key | replace('$', '$$') | tojson }}", r#""p$$""#),
            ("{{ values.key | replace('$', '%24') ~ ':' ~ values.key }}", "p%24:p$$"),
            ("{{ values.key | default('x' | replace('$', '$$')) }}", "p$$"),
            ("{{ values.key ~ (values.key | trim) | replace('$', '$$') }}", "p$$p$$"),
            ("{{ ((values.key) ~ values.key) | replace('$', '$$') ~ values.key }}", "p$$p$$p$$"),
        ] {
            assert_eq!(render(source).as_deref(), Ok(expected), "{source}");
        }
    }

    #[test]
    fn comparisons_keys_and_filters_see_the_real_value() {
        for (source, expected) in [
            ("{% if values.key == 'p$' %}yes{% endif %}", "yes"),
            ("{{ 'yes' if 'p$' == (values.key | trim) }}", "yes"),
            ("{{ 'yes' if values.key in ['p$'] and values.token is startingwith('a$$b') }}", "yes"),
            ("{{ agent.attributes[values.key] }}", "${env:A}"),
            ("{{ (values.key | trim) | replace('$', '%24') }}", "p%24"),
            ("{{ values.token | replace('${c} ', 'd') }}", "a$$$$bd"),
        ] {
            assert_eq!(render(source).as_deref(), Ok(expected), "{source}");
        }
    }

    #[test]
    fn references_of_the_template_itself_stay_references() {
        let source = "${env:A} {{ '${env:B}' ~ values.key }} {% raw %}{{ values.key }}{% endraw %}";
        assert_eq!(render(source).as_deref(), Ok("${env:A} ${env:B}p$$ {{ values.key }}"));
    }

    #[test]
    fn undefined_value_stays_an_error() {
        let error = render("\n{{ values[agent.uid] }}").unwrap_err().to_string();
        assert!(error.starts_with("line 2: undefined value"), "{error}");
    }

    #[test]
    fn finds_only_values_that_are_escaped_by_hand() {
        let source = "{{ agent.uid | replace('$', '$$') }}\n{{ values.a | replace(\"$\", \"$$\") }}\n{{ values.a }}";
        assert_eq!(lines_with_own_escape(source), [2]);
    }
}

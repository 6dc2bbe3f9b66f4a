//! Helps with files in which `{{`, `{#` or `{%` are meant for the agent, such as `any(names, {# matches "a"})`.

use minijinja::{machinery::tokenize, syntax::SyntaxConfig};

use super::TemplateError;

/// What begins a comment or a tag. If a line has several, the first of this list is the most likely mistake.
const OPENINGS: [&str; 3] = ["{#", "{{", "{%"];

impl TemplateError {
    /// Adds how to pass on the braces in the line of the error.
    #[must_use]
    pub fn with_advice_on_raw(self, source: &str) -> Self {
        let text = self.line.and_then(|line| source.lines().nth(line - 1)).unwrap_or_default();
        match OPENINGS.into_iter().find(|opening| text.contains(opening)) {
            Some(opening) => Self { fault: format!("{}; {}", self.fault, advice_on_raw(opening)), ..self },
            None => self,
        }
    }
}

/// Returns the end of a message about these braces.
#[must_use]
pub fn advice_on_raw(opening: &str) -> String {
    format!("if {opening} is meant for the agent, put it between {{% raw %}} and {{% endraw %}}")
}

/// Returns the line of the first `{#` that has no end of its own, and takes that of a later comment. The template
/// compiles, but everything in between is missing from its output.
#[must_use]
pub fn line_of_runaway_comment(source: &str) -> Option<usize> {
    // The lexer skips comments, so they are in the gaps between tokens.
    let spans = tokenize(source, false, SyntaxConfig::default()).map_while(Result::ok).map(|(_, span)| span);
    let tokens = spans.map(|span| span.start_offset as usize..span.end_offset as usize);
    let mut gap_start = 0;
    for token in tokens.chain(std::iter::once(source.len()..source.len())) {
        let gap = source.get(gap_start..token.start).unwrap_or_default();
        if gap.split("#}").any(|comment| comment.matches("{#").count() > 1) {
            return line_of_comment_at(source, gap_start);
        }
        gap_start = token.end;
    }
    None
}

/// Returns the line of the comment that follows this offset, if one does.
pub(super) fn line_of_comment_at(source: &str, offset: usize) -> Option<usize> {
    let rest = source.get(offset..)?.trim_start();
    let before = &source[..source.len() - rest.len()];
    rest.starts_with("{#").then(|| 1 + before.matches('\n').count())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revisions::{template::Template, yaml::Quoting};

    #[test]
    fn error_about_braces_for_the_agent_names_their_line_and_raw() {
        for (text, opening) in [
            ("rule: any(names, {# matches \"a\"})", "{#"),
            ("summary: '{{ .Labels.host }}'", "{{"),
            ("summary: '{{ $value }}'", "{{"),
            ("pattern: a{{b", "{{"),
            ("layout: '{%Y}'", "{%"),
        ] {
            let source = format!("a: {{{{ agent.uid }}}}\n{{# note #}}\n{text}\nb: 1\nc: 2\n");
            let error = Template::compile(&source, Quoting::Allowed).unwrap_err().to_string();
            assert!(error.starts_with("line 3: ") && error.ends_with(&advice_on_raw(opening)), "{error}");
        }
    }

    #[test]
    fn finds_a_comment_that_takes_the_end_of_a_later_one() {
        for (source, expected) in [
            ("a: 1\nb: any(c, {# > 1})\nd: 2\n{# note #}", Some(2)),
            ("{# one #}{# two\nlines #}\na: 1", None),
            ("{% raw %}{# a} {# b}{% endraw %}{# note #}", None),
        ] {
            assert_eq!(line_of_runaway_comment(source), expected, "{source}");
        }
    }
}

//! Tells from which line of a template each line of its output comes.
//!
//! Branches, comments and values change the numbers of lines. So each line of the source gets a mark with its number,
//! and the marks are removed from the output.

use std::collections::BTreeSet;

use minijinja::{
    machinery::{Token, tokenize},
    syntax::SyntaxConfig,
};

/// Stands before and after the number in a mark. YAML cannot contain it.
const MARK: &str = "\0";

/// The source of a template, with marks.
pub struct MarkedSource {
    /// The source to compile.
    pub text: String,
    /// The lines that can print something.
    pub lines: BTreeSet<usize>,
}

/// The output of a [`MarkedSource`], without the marks.
#[derive(Default)]
pub struct TracedOutput {
    /// The text that the original template renders to.
    pub text: String,
    /// For each line of the text, its line in the source.
    pub source_lines: Vec<usize>,
    /// All lines of the source that have contributed to the text.
    pub reached: BTreeSet<usize>,
}

impl MarkedSource {
    /// Adds the marks.
    #[must_use]
    pub fn of(source: &str) -> Self {
        let mut marked = Self { text: String::new(), lines: BTreeSet::new() };
        let mut line = 1;
        let mut copied = 0;
        for offset in offsets_of_marks(source) {
            let Some(before) = source.get(copied..offset) else { continue };
            line += before.matches('\n').count();
            marked.text.extend([before, MARK, &line.to_string(), MARK]);
            marked.lines.insert(line);
            copied = offset;
        }
        marked.text.push_str(&source[copied..]);
        marked
    }
}

/// A mark stands directly before something visible. Elsewhere it would keep `{%-` and `-%}` from removing spaces.
fn offsets_of_marks(source: &str) -> Vec<usize> {
    let mut offsets = Vec::new();
    for (token, span) in tokenize(source, false, SyntaxConfig::default()).map_while(Result::ok) {
        let start = span.start_offset as usize;
        match token {
            Token::TemplateData(text) => {
                // Unlike the span, the text has no `raw` tags and no removed spaces. It is a slice of the source.
                let visible = text.lines().map(str::trim_start).filter(|line| !line.is_empty());
                offsets.extend(visible.filter_map(|line| line.as_ptr().addr().checked_sub(source.as_ptr().addr())));
            }
            Token::VariableStart if source.get(start..span.end_offset as usize) == Some("{{") => offsets.push(start),
            _ => {}
        }
    }
    offsets
}

impl TracedOutput {
    /// Removes the marks. A line without one continues a value from the line before.
    #[must_use]
    pub fn of(output: &str) -> Self {
        let mut traced = Self::default();
        let mut latest = 1;
        for line in output.split_inclusive('\n') {
            let numbers: Vec<usize> = line.split(MARK).skip(1).step_by(2).filter_map(|it| it.parse().ok()).collect();
            traced.text.extend(line.split(MARK).step_by(2));
            traced.source_lines.push(numbers.first().copied().unwrap_or(latest));
            latest = numbers.last().copied().unwrap_or(latest);
            traced.reached.extend(numbers);
        }
        traced
    }
}

#[cfg(test)]
mod tests {
    use minijinja::Value;

    use super::*;
    use crate::revisions::{template::Template, yaml::Quoting};

    fn render(source: &str) -> String {
        let template = Template::compile(source, Quoting::Allowed).unwrap();
        template.render(&Value::UNDEFINED, &Value::UNDEFINED, Quoting::Allowed).unwrap()
    }

    #[test]
    fn marks_tell_the_lines_and_do_not_change_the_output() {
        for (source, expected) in [
            ("a\n{% if false %}\nb\n{% endif -%}\n\nc\n", &[1, 6][..]),
            ("{# a\nb #}ä\n  {{ 'c\\nd' }}\ne", &[2, 3, 3, 4]),
            ("a:\n  {{- 'b' -}}\n c\n{% raw -%}\n {{ d }}\n{%- endraw %}\r\ne", &[1, 5, 7]),
        ] {
            let traced = TracedOutput::of(&render(&MarkedSource::of(source).text));
            assert_eq!(traced.text, render(source), "{source}");
            assert_eq!(traced.source_lines, expected, "{source}");
        }
    }
}

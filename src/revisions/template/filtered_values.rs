//! Finds out what the filters of a template make of a secret, because the agent gets that text and may quote it.

use std::collections::BTreeSet;

use minijinja::{
    UndefinedBehavior, Value,
    machinery::{Token, tokenize},
    syntax::SyntaxConfig,
};

use super::Template;
use crate::revisions::yaml::Quoting;

/// Separates the output of one tag from the next. YAML cannot contain it.
const SEPARATOR: &str = "\0";

/// Returns the output of each tag that has a filter and names one of these values, in all branches of the template.
/// Everything about the agent is empty in it. Returns nothing if the tags together exceed the limits of one template.
#[must_use]
pub fn filtered_values(source: &str, names: &BTreeSet<&str>, values: &Value) -> Vec<String> {
    let tags = filtering_tags(source, names);
    let Ok(mut template) = Template::compile(&tags.join(SEPARATOR), Quoting::Forbidden) else { return Vec::new() };
    template.environment.set_undefined_behavior(UndefinedBehavior::Chainable);
    let output = template.render(&Value::UNDEFINED, values, Quoting::Forbidden).unwrap_or_default();
    output.split_terminator(SEPARATOR).map(Into::into).collect()
}

fn filtering_tags<'a>(source: &'a str, names: &BTreeSet<&str>) -> Vec<&'a str> {
    let mut tags = Vec::new();
    let (mut start, mut has_filter, mut has_name) = (0, false, false);
    for (token, span) in tokenize(source, false, SyntaxConfig::default()).map_while(Result::ok) {
        match token {
            Token::VariableStart => {
                start = span.start_offset as usize;
                has_filter = false;
                has_name = false;
            }
            Token::Pipe => has_filter = true,
            Token::Ident(name) | Token::Str(name) => has_name |= names.contains(name),
            Token::VariableEnd if has_filter && has_name => tags.extend(source.get(start..span.end_offset as usize)),
            _ => {}
        }
    }
    tags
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
            ("two tags", "ä: {{ values.secret | lower }}\nb: {{- values['secret'] | upper -}} c", &["pa$s<", "PA$S<"]),
            ("a chain", "{{ values.secret | replace('$', '$$') | tojson }}", &[r#""Pa$$s\u003c""#]),
            ("a branch", "{% if agent.uid == 'a' %}{{ values.secret | lower }}{% endif %}", &["pa$s<"]),
            ("with the agent", "{{ (values.secret ~ agent.attributes['a']) | lower }}", &["pa$s<"]),
            ("literal text", "{% raw %}{{ values.secret | lower }}{% endraw %}", &[]),
        ] {
            assert_eq!(filtered_values(source, &BTreeSet::from(["secret"]), &values), expected, "{case}");
        }
    }
}

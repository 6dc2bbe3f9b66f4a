//! Jinja templates for files. They are compiled once and rendered for each agent, with limits on work and output.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use minijinja::{AutoEscape, Environment, ErrorKind, UndefinedBehavior, Value, syntax::SyntaxConfig};
use opamp::{InstanceUid, reports::Attributes};

use super::yaml::Quoting;

/// Fuel for rendering a template once. One unit pays for one instruction, or for 64 bytes of intermediate text, so this
/// also limits memory to 16 MB.
const FUEL: u64 = 250_000;
/// Maximum size of a rendered file in bytes. A ConfigMap or Secret has the same limit.
pub const MAX_RENDERED: usize = 1 << 20;

/// Error returned when a template does not compile or cannot be rendered. Contains the fault and, if known, its line.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(String);

/// A compiled template.
pub struct Template {
    environment: Environment<'static>,
    quoting: Quoting,
}

impl fmt::Debug for Template {
    /// Omits the source because it may come from a Secret.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Template").field("quoting", &self.quoting).finish_non_exhaustive()
    }
}

/// The name of the only template in each environment. A template cannot include others.
const NAME: &str = "file";

impl Template {
    /// Compiles a template. `quoting` determines whether errors may quote the source, now and during rendering.
    pub fn compile(source: &str, quoting: Quoting) -> Result<Self, TemplateError> {
        let mut environment = Environment::new();
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        environment.set_fuel(Some(FUEL));
        if let Ok(syntax) = SyntaxConfig::builder().keep_trailing_newline(true).build() {
            environment.set_syntax(syntax);
        }
        environment.add_template_owned(NAME, source.to_owned()).map_err(|error| describe(&error, quoting))?;
        Ok(Self { environment, quoting })
    }

    /// Renders the file for one agent. `quoting` determines whether errors may quote the `values`.
    pub fn render(&self, agent: &Value, values: &Value, quoting: Quoting) -> Result<String, TemplateError> {
        let context = Value::from(BTreeMap::from([("agent", agent.clone()), ("values", values.clone())]));
        let rendered =
            self.environment.get_template(NAME).and_then(|template| template.render(context)).map_err(|error| {
                // Errors about undefined values quote only the source, not the values.
                let is_of_source = error.kind() == ErrorKind::UndefinedError;
                describe(&error, if is_of_source { self.quoting } else { self.quoting.max(quoting) })
            })?;
        if rendered.len() > MAX_RENDERED {
            return Err(TemplateError(format!("it renders to {} bytes, the limit is {MAX_RENDERED}", rendered.len())));
        }
        Ok(rendered)
    }

    /// Returns the names under `values` that the template uses.
    #[must_use]
    pub fn value_names(&self) -> BTreeSet<String> {
        let template = self.environment.get_template(NAME);
        let variables = template.map(|template| template.undeclared_variables(true)).unwrap_or_default();
        let names = variables.iter().filter_map(|variable| variable.strip_prefix("values.")?.split('.').next());
        names.map(ToOwned::to_owned).collect()
    }
}

/// Returns the template variable `agent`, with the fields `uid` and `attributes`. If both kinds of attributes contain
/// the same key, the identifying attribute takes precedence.
#[must_use]
pub fn agent_value(uid: &InstanceUid, attributes: &Attributes) -> Value {
    let merged: BTreeMap<String, String> =
        attributes.non_identifying.to_map().into_iter().chain(attributes.identifying.to_map()).collect();
    Value::from(BTreeMap::from([("uid", Value::from(uid.to_string())), ("attributes", Value::from(merged))]))
}

/// Converts an error of the template engine. Its details may quote the failed expression, so they are omitted if
/// quoting is forbidden.
fn describe(error: &minijinja::Error, quoting: Quoting) -> TemplateError {
    const MAX_FAULT_CHARS: usize = 300;
    let detail = match quoting {
        Quoting::Forbidden => None,
        Quoting::Allowed => error.detail(),
    };
    let fault = match detail {
        None => error.kind().to_string(),
        Some(detail) => {
            let detail = detail.split_whitespace().collect::<Vec<_>>().join(" ");
            format!("{}: {detail}", error.kind()).chars().take(MAX_FAULT_CHARS).collect()
        }
    };
    TemplateError(match error.line().filter(|line| *line > 0) {
        Some(line) => format!("line {line}: {fault}"),
        None => fault,
    })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use opamp::reports::AttributeMap;
    use proptest::prelude::*;

    use super::*;
    use crate::revisions::yaml;

    fn agent() -> Value {
        let attributes = Attributes {
            identifying: AttributeMap::from_iter([("service.name".into(), "otelcol".into())]),
            non_identifying: AttributeMap::from_iter([
                ("service.name".into(), "hidden".into()),
                ("host.name".into(), "web-1".into()),
            ]),
        };
        agent_value(&InstanceUid::from_wire(&[1; 16]).unwrap(), &attributes)
    }

    fn render(source: &str) -> Result<String, TemplateError> {
        Template::compile(source, Quoting::Allowed)?.render(&agent(), &Value::from(()), Quoting::Allowed)
    }

    #[test]
    fn own_telemetry_sample_renders_without_environment_attributes() {
        let sample = include_str!("../../config/samples/30-own-telemetry.yaml");
        let rendered = render(sample).unwrap();
        for line in ["level: info", r#"host.name: "web-1""#, r#"deployment.environment: "unknown""#] {
            assert!(rendered.contains(line), "{rendered}");
        }
    }

    #[test]
    fn template_can_use_the_agent_uid_and_attributes() {
        for (source, expected) in [
            ("host: {{ agent.attributes[\"host.name\"] }}\n", "host: web-1\n"),
            ("{{ agent.attributes['service.name'] }}", "otelcol"),
            ("{{ agent.uid }}", "01010101-0101-0101-0101-010101010101"),
            ("{{ agent.attributes['os.type'] | default('linux') }}", "linux"),
            ("{% if agent.attributes['os.type'] is defined %}a{% else %}b{% endif %}", "b"),
            ("{% for key in agent.attributes %}{{ key }};{% endfor %}", "host.name;service.name;"),
            ("<{{ '<&>' }}>\r\n", "<<&>>\r\n"),
        ] {
            assert_eq!(render(source).as_deref(), Ok(expected), "{source}");
        }
    }

    #[test]
    fn template_error_contains_the_line_number() {
        for (case, source, line, fault) in [
            (
                "undefined attribute",
                "a\n{{ agent.attributes['gpu'] }}",
                2,
                "undefined value: `agent.attributes['gpu']` is",
            ),
            ("undefined variable", "\n\n{{ nothing }}", 3, "undefined value: `nothing` is"),
            ("syntax", "a\n{{ agent. }}", 2, "syntax error"),
            ("unclosed block", "{% if true %}\na", 1, "syntax error"),
            ("include", "\n{% include 'file' %}", 2, "syntax error"),
            ("macro", "{% macro a() %}{% endmacro %}", 1, "syntax error"),
            ("unknown filter", "{{ 1 | nothing }}", 1, "unknown filter"),
        ] {
            let error = render(source).unwrap_err();
            assert!(error.to_string().starts_with(&format!("line {line}: {fault}")), "{case}: {error}");
        }
    }

    #[test]
    fn compiled_template_lists_the_values_it_uses() {
        let source = "{{ values.a }}{% if agent.uid == values.b.c %}{{ values.d | default('x') }}{% endif %}\
                      {% set values = {} %}{{ values.e }}{{ agent.values }}";
        let names = Template::compile(source, Quoting::Allowed).unwrap().value_names();
        assert_eq!(names.into_iter().collect::<Vec<_>>(), ["a", "b", "d"]);
    }

    #[test]
    fn tojson_writes_any_text_as_a_yaml_string() {
        let text = "it's \"quoted\": \\ # <&>\n{{ x }}\t'";
        let template = Template::compile("{{ values.it | tojson }}", Quoting::Allowed).unwrap();
        let values = Value::from(BTreeMap::from([("it", text)]));
        let rendered = template.render(&agent(), &values, Quoting::Allowed).unwrap();
        assert_eq!(yaml::read(&rendered, Quoting::Allowed), Ok(Some(text.into())));
    }

    #[test]
    fn template_errors_never_quote_secrets() {
        for source in [
            "{{ canary }}",
            "{{ agent.attributes['canary'] }}",
            "{{ 1 | canary }}",
            "{{ canary canary }}",
            "{% canary %}",
            "{{ canary() }}",
            "{{ 'canary' + 1 }}",
            "{{ agent.canary }}",
        ] {
            let template = Template::compile(source, Quoting::Forbidden);
            let rendered = template.and_then(|it| it.render(&agent(), &Value::from(()), Quoting::Allowed));
            let error = rendered.unwrap_err();
            assert!(!format!("{error} {error:?}").contains("canary"), "{source}: {error}");
        }
    }

    #[test]
    fn stops_expensive_templates_quickly() {
        let doubling = "{% set a = a ~ a %}".repeat(60);
        for (case, source) in [
            ("loops", "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}".to_owned()),
            ("doubling", format!("{{% set a = 'aaaaaaaa' %}}{doubling}{{{{ a }}}}")),
            ("repetition", "{{ 'a' * 99999999 }}".to_owned()),
            ("output", "{% for a in range(20000) %}{{ 'a' * 100 }}{% endfor %}".to_owned()),
            ("nesting", "(".repeat(100_000)),
            ("nested expression", format!("{{{{ {}1{} }}}}", "(".repeat(10_000), ")".repeat(10_000))),
            ("nested blocks", "{% if true %}".repeat(10_000)),
        ] {
            let begun = Instant::now();
            let result = render(&source);
            assert!(begun.elapsed() < Duration::from_secs(5), "{case}: {:?}", begun.elapsed());
            assert!(result.is_err() || case == "nesting", "{case}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_template_source_never_panics(source in "([{}% ]|agent|\\.uid|attributes|\\['a'\\]|\\||if|end|for|in|set|[a-z0-9\n'\"~*()\\[\\]-]){0,40}") {
            let _ = render(&source);
            let _ = render(&format!("{{{{ {source} }}}}"));
            let _ = render(&format!("{{% {source} %}}"));
        }
    }
}

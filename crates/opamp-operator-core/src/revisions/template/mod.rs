//! Templates for files, in a subset of Jinja. They are compiled once and rendered for each agent.
//!
//! A template is not a program: it has no loops, variables or calls, so rendering runs each instruction at most once.
//! [`subset`] rejects everything else before the parser runs.

pub mod dollar_signs;
pub mod filtered_values;
pub mod inputs;
pub mod literal_braces;
pub mod source_lines;
mod subset;
mod tags;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use minijinja::{
    AutoEscape, Environment, ErrorKind, UndefinedBehavior, Value,
    syntax::SyntaxConfig,
    value::{Enumerator, Object},
};
use opamp::{InstanceUid, reports::Attributes};

use self::dollar_signs::{DollarSigns, with_escapes};
use super::yaml::Quoting;

/// Fuel for rendering a template once. One unit pays for one instruction, or for 64 bytes that an instruction reads or
/// writes. Filters such as `replace` can multiply the size of a text, and this limits all texts together to 6.4 MB.
const FUEL: u64 = 100_000;
/// Maximum size of all rendered files of one agent in bytes. A ConfigMap or Secret has the same limit.
pub const MAX_RENDERED: usize = 1 << 20;

/// The memory for the instruction of one token, with its location.
const BYTES_PER_TOKEN: usize = 80;

/// Error returned when a template does not compile or cannot be rendered. Contains the fault and, if known, its line.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub struct TemplateError {
    line: Option<usize>,
    fault: String,
    /// `None` if the engine has not raised the error.
    kind: Option<ErrorKind>,
}

impl TemplateError {
    /// Returns the line of the fault, starting at 1.
    #[must_use]
    pub fn line(&self) -> Option<usize> {
        self.line
    }

    /// Returns the fault without its line.
    #[must_use]
    pub fn fault(&self) -> &str {
        &self.fault
    }

    /// Returns whether the rendering has used up its fuel.
    #[must_use]
    pub fn is_out_of_fuel(&self) -> bool {
        self.kind == Some(ErrorKind::OutOfFuel)
    }
}

impl fmt::Display for TemplateError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(formatter, "line {line}: {}", self.fault),
            None => formatter.write_str(&self.fault),
        }
    }
}

/// A compiled template.
pub struct Template {
    environment: Environment<'static>,
    quoting: Quoting,
    memory_bytes: usize,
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
        Self::compile_with(source, quoting, DollarSigns::Unchanged)
    }

    /// Like [`Self::compile`]. `dollar_signs` determines what the template prints for a `$` in its values.
    pub fn compile_with(source: &str, quoting: Quoting, dollar_signs: DollarSigns) -> Result<Self, TemplateError> {
        Self::build(source, quoting, dollar_signs).map_err(|error| error.with_advice_on_raw(source))
    }

    fn build(source: &str, quoting: Quoting, dollar_signs: DollarSigns) -> Result<Self, TemplateError> {
        let syntax = SyntaxConfig::builder().keep_trailing_newline(true).build();
        let syntax = syntax.map_err(|error| describe(&error, quoting))?;
        let tokens = subset::check(source, syntax.clone(), quoting)?;
        let (source, tokens) = match dollar_signs {
            DollarSigns::Unchanged => (source.to_owned(), tokens),
            // An escape adds four instructions, and a value has at least two tokens with what follows it.
            DollarSigns::Escaped => (with_escapes(source), 3 * tokens),
        };
        let memory_bytes = 2 * source.len() + BYTES_PER_TOKEN * tokens;
        let mut environment = Environment::new();
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        environment.set_fuel(Some(FUEL));
        environment.set_syntax(syntax);
        environment.add_template_owned(NAME, source).map_err(|error| describe(&error, quoting))?;
        Ok(Self { environment, quoting, memory_bytes })
    }

    /// Lowers the fuel for each rendering.
    #[must_use]
    pub fn with_fuel(mut self, fuel: u64) -> Self {
        self.environment.set_fuel(Some(fuel.min(FUEL)));
        self
    }

    /// Returns the memory of the compiled template in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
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
            let fault = format!("it renders to {} bytes, the limit is {MAX_RENDERED}", rendered.len());
            return Err(TemplateError { line: None, fault, kind: None });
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
    agent_with(uid.to_string(), attributes.non_identifying.to_map().into_iter().chain(attributes.identifying.to_map()))
}

/// Returns the template variable `agent`. Of two attributes with the same key, the later one counts.
#[must_use]
pub fn agent_with(uid: String, attributes: impl IntoIterator<Item = (String, String)>) -> Value {
    let fields = [("uid".into(), Value::from(uid)), ("attributes".into(), texts_value(attributes))];
    Value::from_object(Fields(fields.into()))
}

/// Returns a template variable with these texts as its fields, such as `values`.
#[must_use]
pub fn texts_value(texts: impl IntoIterator<Item = (String, String)>) -> Value {
    Value::from_object(Fields(texts.into_iter().map(|(name, text)| (name, Value::from(text))).collect()))
}

/// A map that does not turn into a text, except through `tojson`. Other filters would pay no fuel for that work.
#[derive(Debug)]
struct Fields(BTreeMap<String, Value>);

impl Object for Fields {
    fn get_value(self: &Arc<Self>, name: &Value) -> Option<Value> {
        self.0.get(name.as_str()?).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Values(self.0.keys().map(Value::from).collect())
    }

    fn enumerator_len(self: &Arc<Self>) -> Option<usize> {
        Some(self.0.len())
    }

    fn render(self: &Arc<Self>, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("<map>")
    }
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
    TemplateError { line: error.line().filter(|line| *line > 0), fault, kind: Some(error.kind()) }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use opamp::{reports::AttributeMap, text::truncate};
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
        let sample = include_str!("../../../../../config/samples/30-own-telemetry.yaml");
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
            ("{% raw %}{{ .Go }} {% for %}{% endraw %}{# note #}", "{{ .Go }} {% for %}"),
            (
                "{% if 'host.name' not in agent.attributes %}a{% elif agent.uid in ['x', 'y'] %}b{% else %}c{% endif %}",
                "c",
            ),
            ("{{ 'a' if not (false or agent.uid is not startingwith('01')) else 'b' }}", "a"),
            ("{{ (' A$b\n' | trim | replace('$', '$$') | lower ~ 'c' | upper) | tojson }}", "\"a$$bC\""),
            ("{{ 'a\nb' | indent(2) }}", "a\n  b"),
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
            (
                "include",
                "\n{% include 'file' %}",
                2,
                "the statement include is not allowed; templates can use values, ",
            ),
            ("loop", "{% for a in values %}{% endfor %}", 1, "the statement for is not allowed"),
            ("variable", "{% set a = 1 %}", 1, "the statement set is not allowed"),
            ("other filter", "{{ 1 | pprint }}", 1, "the filter pprint is not allowed"),
            ("dotted filter", "{{ 1 | trim.x }}", 1, "unknown filter"),
            ("other test", "{{ 1 is not odd }}", 1, "the test odd is not allowed"),
            ("function", "{{ range(9) }}", 1, "a call is not allowed"),
            ("method", "{{ agent.trim() }}", 1, "a call is not allowed"),
            ("call of a result", "{{ (range)(9) }}", 1, "a call is not allowed"),
            ("arguments", "{{ 1 | tojson(3000000000) }}", 1, "an argument of tojson is not allowed"),
            (
                "list of values",
                "{{ [agent] }}",
                1,
                "a list, and the arguments of all filters and tests but default, must",
            ),
            ("arithmetic", "{{ 'a' * 9 }}", 1, "the operator `*` is not allowed"),
        ] {
            let error = render(source).unwrap_err();
            assert!(error.to_string().starts_with(&format!("line {line}: {fault}")), "{case}: {error}");
        }
    }

    #[test]
    fn compiled_template_lists_the_values_it_uses() {
        let source = "{{ values.a }}{% if agent.uid == values.b.c %}{{ values.d | default('x') }}{% endif %}\
                      {{ agent.values }}";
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

    /// Compiles and renders with a value of 900 kB. The stack is that of the runtime's threads.
    fn render_within_bounds(source: String) -> Result<String, TemplateError> {
        let render = move || {
            let values = texts_value([("large".into(), "a\n".repeat(450_000))]);
            input_cost::TEMPLATE.check(source.len(), || {
                let template = Template::compile_with(&source, Quoting::Allowed, DollarSigns::Escaped)?;
                assert!(template.value_names().len() <= source.len());
                template.render(&agent(), &values, Quoting::Allowed)
            })
        };
        thread::Builder::new().stack_size(2 << 20).spawn(render).unwrap().join().unwrap()
    }

    #[test]
    fn refuses_templates_that_are_too_deep_or_too_long_for_the_parser() {
        for (source, fault) in [
            (format!("{{{{ {}a }}}}", "-".repeat(200_000)), "the operator `-` is not allowed"),
            (format!("{{{{ {}a }}}}", "not ".repeat(200_000)), "a tag has more than"),
            (format!("{{{{ a{} }}}}", ".b".repeat(200_000)), "a tag has more than"),
            (format!("{{{{ a{} }}}}", "|trim".repeat(100_000)), "a tag has more than"),
            (format!("{{{{ {}1{} }}}}", "(".repeat(60), ")".repeat(60)), "more than 8 brackets are open"),
            ("{% if true %}".repeat(10_000), "more than 64 branches"),
            (format!("{{% if a %}}{}{{% endif %}}", "{% elif a %}".repeat(10_000)), "more than 64 branches"),
            ("{{ 1 }}".repeat(100_000), "the template has more than"),
        ] {
            let error = render_within_bounds(source).unwrap_err().to_string();
            assert!(error.contains(fault), "expected {fault}: {error}");
        }
    }

    #[test]
    fn renders_the_deepest_template_that_the_limits_allow() {
        let expression = format!("{}{}true{}", "(".repeat(8), "not ".repeat(110), ")".repeat(8));
        let source = format!("{}{{{{ {expression} }}}}{}", "{% if true %}".repeat(64), "{% endif %}".repeat(64));
        assert_eq!(render_within_bounds(source).unwrap().to_lowercase(), "true");
    }

    #[test]
    fn stops_templates_that_multiply_a_text() {
        for source in [
            "{{ values.large }}".repeat(2_000),
            "{{ values | tojson }}".repeat(2_000),
            format!("{{{{ values.large | replace('', '{}') }}}}", "a".repeat(100_000)),
            format!("{{{{ 'a'{} }}}}", " | replace('a', 'aaaaaaaa')".repeat(15)),
            format!("{{{{ '\"'{} }}}}", " | tojson".repeat(60)),
            "{{ values.large | indent(3000000000) }}".into(),
            "{{ values.large | indent(100) }}".into(),
            format!("{{{{ [{}] | upper }}}}", "values.large, ".repeat(30)),
            "{% if values.large | trim %}{% endif %}".repeat(1_000),
            "{% if 'ab' in values.large %}{% endif %}".repeat(1_000),
        ] {
            assert!(render_within_bounds(source.clone()).is_err(), "{}", truncate(&source, 60));
        }
    }

    #[test]
    fn large_values_cost_little_wherever_a_template_uses_them() {
        for operand in ["values", "values.large", "(values.large, 1)", "[values.large]", "agent"] {
            for expression in [
                "X is startingwith(X)",
                "'a' | replace(X, '')",
                "X == X",
                "X < X",
                "X in X",
                "'b' in X",
                "X in 'b'",
                "X is endingwith X",
                "X | default(X)",
                "'b' | replace('b', X)",
                "values[X] is defined",
                "(X ~ X) is defined",
            ] {
                let tag = format!("{{% if {} %}}{{% endif %}}", expression.replace('X', operand));
                let _ = render_within_bounds(tag.repeat(700));
            }
        }
    }

    proptest! {
        #[test]
        fn any_template_compiles_and_renders_within_bounds(source in "([{}% ]|agent|\\.uid|attributes|values|\\.large|\\['a'\\]|\\||if|end|in|is|not|replace|indent|tojson|[a-z0-9\n'\"~*(),\\[\\]-]){0,40}") {
            for source in [format!("{{{{ {source} }}}}"), format!("{{% {source} %}}"), source] {
                let _ = render_within_bounds(source);
            }
        }
    }
}

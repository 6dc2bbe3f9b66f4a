//! Tests the checks with whole revisions.

use opamp_operator_api::remote_config::TemplateMode;
use proptest::prelude::*;
use serde_json::{Value, from_value, json};

use super::{budget::MAX_TEXT_BYTES, *};
use crate::revisions::{
    connection_settings::{RevisionConnectionSettings, to_revision_settings},
    revision::{ContentOrigin, RevisionFile, RevisionValue},
    template::dollar_signs::DollarSigns,
};

const COMPLETE: &str = "\
receivers: {otlp: {protocols: {grpc: }}, otlp/2: }
processors: {batch: {timeout: 1s}}
exporters: {debug: {}, kafka: {auth: {authenticator: oidc}}}
connectors: {count: }
extensions: {oidc: }
service:
  extensions: [oidc]
  telemetry: {logs: {level: info}}
  pipelines:
    traces:
      receivers: [otlp, otlp/2]
      processors: [batch]
      exporters: [kafka, count]
    metrics/counted: {receivers: [count], exporters: [debug]}
";

/// Returns a RemoteConfig whose only file has the same name.
fn plain(name: &str, body: &str) -> RevisionEntry {
    let file = RevisionFile {
        name: name.into(),
        content_type: String::new(),
        role: String::new(),
        origin: ContentOrigin::Inline,
        body: body.to_owned().into(),
    };
    let format = ConfigFormat::OpenTelemetryCollector;
    RevisionEntry { name: name.into(), format, files: vec![file], ..RevisionEntry::default() }
}

/// Returns a template with the value `token` from a Secret, and `backend` from a ConfigMap.
fn template(name: &str, body: &str) -> RevisionEntry {
    let value = |origin, text: &str| RevisionValue { origin, text: text.into(), secret: None };
    let values = [
        ("token".into(), value(ContentOrigin::Secret, "canary")),
        ("backend".into(), value(ContentOrigin::ConfigMap, "kafka")),
    ];
    RevisionEntry { template: TemplateMode::Jinja, values: values.into(), ..plain(name, body) }
}

fn from_secret(mut entry: RevisionEntry) -> RevisionEntry {
    entry.files[0].origin = ContentOrigin::Secret;
    entry
}

fn system(name: &str) -> AttributeSelector {
    from_value(json!({"matchAttributes": {"os": name}})).unwrap()
}

fn only_for(name: &str, entry: RevisionEntry) -> RevisionEntry {
    RevisionEntry { selector: Some(system(name)), ..entry }
}

fn revision(entries: &[RevisionEntry]) -> Revision {
    Revision { entries: entries.to_vec(), ..Revision::default() }
}

fn checked(entries: &[RevisionEntry]) -> CheckResult {
    check_fleet(&revision(entries), &AttributeSelector::default())
}

/// Asserts that each finding contains one of the texts, in their order.
#[track_caller]
fn assert_findings(findings: &[Warning], expected: &[&str]) {
    let is_equal = findings.len() == expected.len()
        && findings.iter().zip(expected).all(|(finding, text)| finding.message.contains(text));
    assert!(is_equal, "expected {expected:?}, found {findings:#?}");
}

#[track_caller]
fn assert_warnings(entries: &[RevisionEntry], expected: &[&str]) {
    assert_findings(&checked(entries).warnings, expected);
}

/// What to replace in [`COMPLETE`], and the warning.
const MISTAKES: &[(&str, &str, &str)] = &[
    ("service:", "services:", "line 6: services is not a section; did you mean service?"),
    ("receivers: {", "recievers: {", "line 1: recievers is not a section; did you mean receivers?"),
    ("  pipelines:", "pipelines:", "line 9: pipelines is not a section; it belongs under service"),
    ("  pipelines:", "  Pipelines:", "line 9: Pipelines is not a key of service; did you mean pipelines?"),
    (
        "  pipelines:",
        "  pipelines: {}\n  logs/2:",
        "line 10: logs/2 is not a key of service; it belongs under service.pip",
    ),
    ("{logs: {", "{log: {", "line 8: log is not a key of service.telemetry; did you mean logs?"),
    ("traces:", "trace/a:", "line 10: trace is not a signal; did you mean traces?"),
    ("traces:", "spans:", "line 10: spans is not a signal; use one of traces, metrics, logs, profiles"),
    ("traces:", "traces/:", "line 10: service.pipelines.traces/ needs a name"),
    ("processors: [", "processor: [", "line 12: processor is not a key of a pipeline; did you mean processors?"),
    ("      exporters: [kafka, count]\n", "", "line 10: the pipeline traces has no exporters"),
    ("[otlp, otlp/2]", "[]", "line 11: the pipeline traces has no receivers"),
    ("{receivers: [count], exporters: [debug]}", "", "line 14: the pipeline metrics/counted has no receivers"),
    ("[batch]", "{batch: }", "line 12: service.pipelines.traces.processors must be a list of names"),
    ("[batch]", "batch", "line 12: service.pipelines.traces.processors must be a list of names"),
    ("[batch]", "\n      - batch:", "line 13: service.pipelines.traces.processors must be a list of names"),
    ("[batch]", "[batch, batch]", "line 12: service.pipelines.traces has the processor batch twice"),
    ("{count: }", "[count]", "line 4: connectors must be a map, not a list"),
    ("{timeout: 1s}", "1s", "line 2: batch must be a map, not a single value"),
    ("otlp/2: }", "otlp/2: , otlp-3: }", "line 1: otlp-3 is not the ID of a component"),
    (
        "[otlp, ",
        "[otpl, ",
        "line 11: service.pipelines.traces.receivers uses otpl, but no file defines it under receivers or connectors; did you mean otlp?",
    ),
    (
        "{oidc: }",
        "{}",
        "line 7: service.extensions uses oidc, but no file defines it under extensions; define it, unless",
    ),
    ("[count]", "[otlp]", "line 13: the connector count has only one end; add it to the receivers of another pipeline"),
    ("[oidc]", "[]", "line 3: the authenticator oidc is not in service.extensions"),
];

#[test]
fn mistakes_are_found_with_their_line_in_plain_files_and_in_templates() {
    for (correct, wrong, expected) in MISTAKES {
        let body = COMPLETE.replacen(correct, wrong, 1);
        for entry in [plain("a", &body), template("a", &body)] {
            let warnings = checked(&[entry]).warnings;
            assert!(warnings.iter().any(|it| it.message.contains(expected)), "{expected}: {warnings:#?}");
        }
    }
}

#[test]
fn valid_configurations_cause_no_finding() {
    for (correct, other) in [
        ("", ""),
        ("traces:", "profiles/eu-1:"),
        ("[otlp, otlp/2]", "[' otlp / 2 ', '${env:RECEIVER}']"),
        ("[otlp, otlp/2]", "${env:RECEIVERS}"),
        ("[count]", "'${env:RECEIVERS}'"),
        ("[batch]", ""),
        ("{batch: {timeout: 1s}}", "${file:processors.yaml}"),
        ("{timeout: 1s}", "'${file:batch.yaml}'"),
        ("processors: {batch: {timeout: 1s}}", "processors::batch::timeout: 1s"),
        ("{batch: {timeout: 1s}}", "{batch: &a {1: .nan, ~: true}, batch/2: {<<: *a}}"),
        ("connectors:", "config_sources: {vault: }\nconnectors:"),
        ("{oidc: }", "{oidc: , opamp/vendor: }"),
        (COMPLETE, "service: ${file:service.yaml}"),
        (COMPLETE, "exporters: {otlp: {endpoint: 'a local file has the rest'}}"),
    ] {
        let body = COMPLETE.replacen(correct, other, 1);
        let result = checked(&[plain("a", &body)]);
        assert!(result.warnings.is_empty() && result.unchecked.is_empty(), "{other}: {result:#?}");
    }
}

#[test]
fn names_all_undefined_components() {
    let ids: Vec<_> = (10..30).map(|number| format!("filter/{number}")).collect();
    let body = COMPLETE.replace("[batch]", &format!("[{}]", ids.join(", ")));
    assert_warnings(&[plain("a", &body)], &ids.iter().map(String::as_str).collect::<Vec<_>>());
}

#[test]
fn files_complete_each_other_if_one_agent_can_get_them_together() {
    let uses =
        || plain("a", "receivers: {otlp: }\nservice: {pipelines: {logs: {receivers: [otlp], exporters: [otlp]}}}");
    let defines = || plain("b", "exporters: {otlp: }");
    assert_warnings(&[uses(), defines()], &[]);
    assert_warnings(&[only_for("linux", uses()), defines()], &[]);
    assert_warnings(&[uses(), only_for("linux", defines()), only_for("windows", defines())], &[]);
    assert_warnings(&[uses(), RevisionEntry { format: ConfigFormat::Opaque, ..defines() }], &[]);
    assert_warnings(&[uses(), template("b", "exporters: {otlp: {key: {{ values.token }} }}")], &[]);
    assert_warnings(&[only_for("linux", uses()), only_for("windows", defines())], &["uses otlp"]);
    assert_warnings(&[uses(), template("b", "exporters: {kafka: }")], &["uses otlp"]);
    let half = plain("a", "receivers: {otlp: }\nservice: {pipelines: {logs: {receivers: [otlp]}}}");
    assert_warnings(&[half, plain("b", "exporters: {otlp: }\nservice::pipelines::logs::exporters: [otlp]")], &[]);
}

#[test]
fn opaque_files_get_no_warnings() {
    let opaque = |name, body| RevisionEntry { format: ConfigFormat::Opaque, ..plain(name, body) };
    assert_warnings(&[plain("a", COMPLETE), opaque("b", "rules: []"), opaque("c", "["), opaque("d", "text")], &[]);
}

#[test]
fn warns_about_what_a_later_file_takes_from_an_earlier_one() {
    let replaced = "line 1: the list service.pipelines.traces.exporters replaces that of file \"a\" of RemoteConfig a, \
                    and drops kafka;";
    for (later, expected) in [
        ("service: {pipelines: {traces: {exporters: [debug, count]}}}", &[replaced][..]),
        ("service: {pipelines: {traces: {exporters: [debug, count, kafka]}}}", &[]),
        ("service: {extensions: []}", &[]),
        ("processors:", &["uses batch", "line 1: processors has no value, which erases what file \"a\""]),
        ("processors: {batch: }", &["processors.batch has no value"]),
        ("processors: {}\nreceivers: {otlp/2: }", &[]),
        ("", &[]),
    ] {
        // The names of the files decide, not the order of the entries.
        assert_warnings(&[plain("b", later), plain("a", COMPLETE)], expected);
    }
    let actions = |name, key| plain(name, &format!("processors: {{attributes: {{actions: [{{key: {key}}}]}}}}"));
    assert_warnings(&[actions("a", "x"), actions("b", "y")], &["drops 1 of its items"]);
    assert_warnings(&[actions("a", "x"), actions("b", "x")], &[]);
    assert_warnings(&[only_for("linux", actions("a", "x")), only_for("windows", actions("b", "y"))], &[]);
}

#[test]
fn warns_if_an_agent_can_get_an_empty_configuration() {
    let for_linux = || template("a", &format!("{{% if agent.attributes.os == 'linux' %}}{COMPLETE}{{% endif %}}"));
    for entry in [
        plain("a", ""),
        plain("a", "---\n"),
        plain("a", "receivers:"),
        template("a", "{% if false %}a{% endif %}"),
        for_linux(),
    ] {
        assert_warnings(&[entry], &["an empty configuration"]);
    }
    assert_warnings(&[only_for("linux", for_linux())], &[]);
    assert_findings(&check_fleet(&revision(&[for_linux()]), &system("linux")).warnings, &[]);
    assert_findings(&check_alone(for_linux()).warnings, &[]);
    assert_findings(&check_alone(plain("a", "")).warnings, &["an empty configuration"]);
    assert_warnings(&[plain("a", "receivers: {otlp: }\nexporters: {otlp: }")], &["no file has a pipeline"]);
}

#[test]
fn warns_about_settings_that_replace_those_of_the_supervisor() {
    assert_warnings(&[plain("a", "extensions:\n  opamp: {server: }")], &["line 2: the extension opamp collides"]);
    let settings = |spec: Value| -> Option<RevisionConnectionSettings> {
        to_revision_settings("edge", &from_value(spec).unwrap()).ok()
    };
    let readers = revision(&[plain("a", "service: {telemetry: {metrics: {readers: [{pull: {}}]}}}")]);
    for (field, expected) in
        [("ownMetrics", &["readers replaces ownMetrics of ConnectionSettings edge"][..]), ("ownLogs", &[])]
    {
        let revision = Revision { opamp: settings(json!({field: {"endpoint": "https://a"}})), ..readers.clone() };
        assert_findings(&check_fleet(&revision, &AttributeSelector::default()).warnings, expected);
    }
}

#[test]
fn checks_each_branch_of_a_template_and_names_the_line_of_the_source() {
    for condition in [
        "agent.attributes.os == 'linux'",
        "agent.attributes.os != 'linux'",
        "agent.attributes.os in ['a', 'b'] and agent.attributes['host.name'] is startingwith('web')",
        "agent.attributes.gpu is undefined",
        "values.token == 'a'",
        "values.backend == 'kafka'",
        "agent.uid == 'a'",
    ] {
        let branches = format!(
            "{{# two\nlines #}}\n{{%- if {condition} %}}\n      - bacth\n{{%- else %}}\n      - batch\n{{%- endif %}}"
        );
        let result = checked(&[template("a", &COMPLETE.replace("[batch]", &branches))]);
        assert_findings(&result.warnings, &["line 15: service.pipelines.traces.processors uses bacth"]);
    }
}

#[test]
fn conditions_that_depend_on_each_other_cause_no_warning() {
    let body = "receivers: {otlp: }\nexporters:\n\
        {% if agent.attributes.os == 'linux' %}  otlp: {a: 1}{% endif %}\n\
        {% if agent.attributes.os == 'windows' %}  otlp: {a: 2}{% endif %}\n\
        service: {pipelines: {logs: {receivers: [otlp], exporters: [otlp]}}}";
    let result = checked(&[template("a", body)]);
    assert!(result.warnings.is_empty() && result.unchecked.is_empty(), "{result:#?}");
}

#[test]
fn says_which_parts_of_a_template_stayed_unchecked() {
    let depends = "this part depends on an attribute or a Secret";
    let many = "{% if agent.attributes.KEY == 'x' %} {% endif %}";
    let many: String = "abcdef".chars().map(|key| many.replace("KEY", &key.to_string())).collect();
    for (correct, other, expected) in [
        ("1s", "{{ values.token | tojson }}, b: {{ agent.attributes.b }} ", &[][..]),
        ("[kafka, count]", "[{{ values.backend }}, count]", &[]),
        ("[batch]", "[{{ values.token | upper }}]", &[depends]),
        ("[batch]", "\n        {{ values.token | indent(8) }}", &[depends]),
        (
            "{batch: {timeout: 1s}}",
            "\n  {{ agent.attributes.a }}: {}\n  {{ agent.attributes.b }}: {}",
            &[depends, depends],
        ),
        ("[batch]", "\n        - batch\n        {{ values.token }}", &["line 14: a value or an attribute adds whole"]),
        (COMPLETE, "{{ values.token }}", &[depends]),
        ("1s", "{{ values[agent.attributes.tenant] }} ", &["line 1: none of the agents"]),
        (
            "[batch]",
            "[batch]{% if agent.attributes.a ~ 'b' == 'ab' %}\n# a{% endif %}",
            &["line 13: none of the agents"],
        ),
        ("[batch]", &format!("[batch]{many}"), &["too many combinations"]),
    ] {
        let result = checked(&[template("a", &COMPLETE.replacen(correct, other, 1))]);
        assert_findings(&result.warnings, &[]);
        assert_findings(&result.unchecked, expected);
    }
}

#[test]
fn warns_about_templates_that_compile_but_do_not_work() {
    for (other, expected) in [
        (
            "'{{ name }}'",
            "line 2: the template fails: undefined value: `name` is undefined; if {{ is meant for the agent",
        ),
        ("'{{ agent.atributes.os }}'", "line 2: the template fails"),
        ("'{# > 1} {# note #}'", "line 2: the comment that begins here"),
        ("{{ values.token | replace('$', '$$') | tojson }} ", "line 2: the tag escapes $ by hand"),
        (
            "a, {# two\nlines #} timeout: b",
            "line 2: the template renders to invalid YAML: the key \"timeout\" occurs twice",
        ),
    ] {
        assert_warnings(&[template("a", &COMPLETE.replace("1s", other))], &[expected]);
    }
}

#[test]
fn findings_never_quote_secrets() {
    let mistakes = "canary: 1\nreceivers: {canary-1: canary, canary2: {auth: {authenticator: canary}}}\n\
        connectors: {canary: }\nservice: {canary: 1, extensions: [canary3], pipelines: \
        {canary: {canary: 1, receivers: [canary2], processors: [canary, canary], exporters: [canary]}, logs/canary: }}";
    let public = "service: {pipelines: {logs: {receivers: [canery2], exporters: [a]}}}";
    let hidden_list = "service: {pipelines: {logs: {exporters: [canary]}}}";
    let condition = "{% if agent.attributes.a == 'canary' %}{{ canary }}{% endif %}";
    for entries in [
        vec![from_secret(plain("a", mistakes)), from_secret(plain("b", "receivers: {canary2: }"))],
        vec![from_secret(template("a", mistakes)), plain("b", public)],
        vec![from_secret(plain("a", hidden_list)), plain("b", public)],
        vec![from_secret(template("a", condition)), template("b", "{{ agent.attributes.a }}: 1")],
        vec![template("a", "{{ values.token }}: 1\nb: {{ values.token }}")],
    ] {
        let result = checked(&entries);
        let losses = find_lost_exporters(&revision(&entries), &revision(&[plain("a", public)]), &system("a"));
        assert!(!result.warnings.is_empty());
        assert!(!format!("{result:?} {losses:?}").contains("canary"), "{result:#?} {losses:?}");
    }
}

#[test]
fn finds_the_exporters_that_a_change_takes_from_any_agent() {
    let lost = "the pipeline traces loses the exporter kafka";
    let edited = |new| COMPLETE.replace("[kafka, count]", new);
    let addition = "service: {pipelines: {traces: {exporters: [count]}}}";
    for (after, expected) in [
        (vec![plain("a", &edited("[count, debug, kafka]"))], &[][..]),
        (vec![plain("a", &edited("[count]"))], &[lost]),
        (vec![plain("a", &edited("${env:EXPORTERS}"))], &[]),
        (vec![template("a", &edited("[count{{ ', kafka' if agent.attributes.os != 'linux' }}]"))], &[lost]),
        (vec![plain("a", COMPLETE), only_for("linux", plain("b", addition))], &[lost]),
        (vec![plain("a", "")], &["the pipeline metrics/counted goes away", "the pipeline traces goes away"]),
        (vec![], &[]),
    ] {
        let before = revision(&[plain("a", COMPLETE)]);
        assert_eq!(find_lost_exporters(&before, &revision(&after), &AttributeSelector::default()), expected);
    }
}

#[test]
fn hostile_files_cost_a_bounded_amount_at_scale() {
    let list = |item: &str, count| vec![item; count].join(",");
    let numbered =
        |text: &str, count: usize| (0..count).map(|it| text.replace('N', &it.to_string())).collect::<String>();
    let conditions = numbered("{% if agent.attributes.aN == 'x' %} {% endif %}", 40);
    let long = "x".repeat(40);
    for (case, body, files) in [
        ("aliases", format!("a: &a [{}]\nb: [{}]", list("{a}", 50), list("*a", 45)), 64),
        ("refused aliases", format!("a: &a [{}]\nb: [{}]", list("{a}", 100), list("*a", 100)), 64),
        (
            "nested keys",
            format!("a: &a {{{}}}\nb: {{{}}}", numbered("N::a::a::a::a::a::a: 1,", 70), numbered("N: *a,", 60)),
            64,
        ),
        ("deep keys", format!("{}1{}", "{a::a::a::a::a::a::a::a::a: ".repeat(60), "}".repeat(60)), 2),
        ("much output", format!("a: {{{{ 'a'{} }}}}", " | replace('a', 'aaaaaaaa')".repeat(6)), 64),
        ("much fuel", format!("a: {{{{ 'a'{} }}}}", " | replace('a', 'aaaaaaaa')".repeat(15)), 64),
        (
            "typos",
            format!(
                "exporters: {{{}}}\nservice: {{pipelines: {{logs: {{exporters: [{}]}}}}}}",
                numbered(&format!("{long}N: ,"), 1_000),
                numbered(&format!("N{long},"), 1_000)
            ),
            1,
        ),
    ] {
        let entries: Vec<_> =
            (0..files).map(|name| template(&name.to_string(), &format!("{body}\n{conditions}"))).collect();
        // All files together may cost as much as one YAML file.
        let result = input_cost::YAML.check(MAX_TEXT_BYTES, || checked(&entries));
        assert!(!result.unchecked.is_empty(), "{case}");
    }
}

proptest! {
    #[test]
    fn no_template_makes_the_checks_panic(
        source in "(\\{\\{-? |-? \\}\\}|\\{% (if|raw|endraw|endif|else) |%\\}|\\{#|#\\}|values\\.token|agent\\.attributes|service: |pipelines: |::|[äa\0$\\[\\]'|()\n ]){0,30}",
    ) {
        let mut entry = template("a", &source);
        entry.dollar_signs = DollarSigns::Escaped;
        let _ = checked(&[entry, plain("b", &source)]);
    }
}

//! Tests `validate` with files in memory.

#[path = "../../../../tests/integration/rule_table.rs"]
mod rule_table;

use super::*;

const FILES: &str = "\
apiVersion: opamp.dev/v1alpha1
kind: AgentFleet
metadata: {name: edge}
spec:
  selector: {}
  remoteConfigs: [{name: base}]
---
---
apiVersion: opamp.dev/v1alpha1
kind: RemoteConfig
metadata: {name: base}
spec:
  format: OpenTelemetryCollector
  files:
  - name: a.yaml
    body: |
      receivers: {nop: }
      exporters: {}
  - name: b.yaml
    bodyFrom: {secretKeyRef: {name: backend, key: config}}
---
apiVersion: v1
kind: Secret
metadata: {name: backend}
stringData: {config: 'extensions: {canary: }'}
";

fn report(file: &str, text: &str) -> ValidationReport {
    validate(&BTreeMap::from([(file.into(), text.into())]), "default").unwrap()
}

/// The integration tests run the same table against a real API server.
#[test]
fn accepts_and_rejects_the_same_objects_as_the_api_server() {
    let schemas = Schemas::new().unwrap();
    for rule_table::Case { name, mut object, rule, schema } in rule_table::cases() {
        let errors = schemas.check(&mut object);
        assert_eq!(errors.is_empty(), rule.is_none() && schema.is_none(), "{name}: {errors:?}");
    }
}

#[test]
fn samples_and_quick_start_have_no_findings() {
    for path in ["samples", "quickstart.yaml"] {
        let mut files = BTreeMap::new();
        read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config").join(path), &mut files).unwrap();
        let report = validate(&files, "default").unwrap();
        assert!(report.diagnostics.is_empty(), "{}", report.render(ReportFormat::Text));
    }
}

#[test]
fn reports_each_mistake_once_with_its_line() {
    assert!(report("f", FILES).diagnostics.is_empty());
    for (correct, wrong, expected) in [
        ("format:", "fromat:", "13: error: RemoteConfig base: spec.fromat: unknown field"),
        ("name: edge", "name: edge, lables: {}", "3: error: AgentFleet edge: metadata.lables: unknown field"),
        ("name: edge", "name: Edge", "3: error: AgentFleet Edge: metadata.name: must be"),
        ("edge}", "edge, annotations: {opamp.dev/freeze-until: May}}", "3: error: AgentFleet edge: metadata.ann"),
        ("AgentFleet", "Fleet", "2: error: Fleet edge: kind: opamp.dev/v1alpha1 has no such kind"),
        ("selector: {}", "selector: {matchAttributes: {a: yes}}", "5: error: AgentFleet edge: spec.selector.match"),
        ("b.yaml", "../b", "19: error: RemoteConfig base: spec.files[1].name: name: .. is not allowed"),
        ("exporters", "receivers", "18: error: RemoteConfig base: file \"a.yaml\": line 2"),
        ("[{name: base}]", "[{name: bsae}]", "4: error: AgentFleet edge: RemoteConfig bsae does not exist"),
        ("name: edge", "name: edge, namespace: other", "4: error: AgentFleet edge: RemoteConfig base does not"),
        ("key: config", "key: other", "19: error: RemoteConfig base: file \"b.yaml\": Secret backend has no key"),
        ("{canary: }", "{canary: 1, canary: 2}", "19: error: RemoteConfig base: file \"b.yaml\": line 1"),
        ("exporters", "exportres", "18: warning: RemoteConfig base: file \"a.yaml\": line 2: exportres is not a"),
        ("extensions: {", "canary: {", "19: warning: RemoteConfig base: file \"b.yaml\": line 1: [redacted] is not"),
        ("kind: Secret", "kind: SealedSecret", "12: notice: RemoteConfig base: key config of Secret backend"),
        ("kind: Secret", "kind: Secret\nsops: {}", "12: notice: RemoteConfig base: key config of Secret backend"),
        ("}'}", "}']", "25: error: "),
    ] {
        let text = report("f", &FILES.replace(correct, wrong)).render(ReportFormat::Text).to_string();
        assert!(text.starts_with(&format!("f:{expected}")) && text.lines().count() == 2, "{wrong}: {text}");
        assert!(!text.contains("canary"), "{text}");
    }
}

#[test]
fn strict_fails_on_warnings_but_not_on_what_stayed_unchecked() {
    let template = FILES.replace("  files:", "  template: Jinja\n  files:");
    for (case, text, expected) in [
        ("a typo", FILES.replace("exporters", "exportres"), true),
        ("no Secret", FILES.replace("kind: Secret", "kind: SealedSecret"), false),
        ("unchecked", template.replace("exporters: {}", "processors: {{ agent.attributes.all }}"), false),
    ] {
        let mut report = report("f", &text);
        assert!(report.diagnostics.len() == 1 && !report.fails(), "{case}: {}", report.render(ReportFormat::Text));
        report.strictness = report::Strictness::WarningsFail;
        assert_eq!(report.fails(), expected, "{case}");
        assert_eq!(report.render(ReportFormat::Junit).to_string().contains("<failure>"), expected, "{case}");
    }
}

#[test]
fn checks_a_remote_config_that_no_fleet_in_the_files_uses() {
    let (_, alone) = FILES.split_once("---\n---\n").unwrap();
    assert!(report("f", alone).diagnostics.is_empty());
    assert_eq!(report("f", &alone.replace("exporters", "exportres")).diagnostics[0].line, 10);
    let addition = include_str!("../../../../config/samples/40-backend.yaml");
    assert!(report("f", addition).diagnostics.is_empty(), "other RemoteConfigs define its receiver");
}

#[test]
fn file_that_is_not_in_the_repository_may_contain_anything() {
    let uses = "service: {pipelines: {logs: {receivers: [nop], exporters: [otlp]}}}";
    let files = FILES.replace("exporters: {}", uses).replace("kind: Secret", "kind: SealedSecret");
    let [diagnostic] = &report("f", &files).diagnostics[..] else { panic!("only one notice") };
    assert!(diagnostic.message.ends_with("is not in the files, and was not checked"), "{diagnostic}");
}

#[test]
fn checks_packages_even_if_the_secret_of_a_header_is_not_in_the_files() {
    let sample = include_str!("../../../../config/samples/80-package.yaml");
    let header = "    headers: [{name: X-Key, valueFrom: {secretKeyRef: {name: store, key: key}}}]\n";
    assert_eq!(report("f", &format!("{sample}{header}")).errors(), 0);
    assert_eq!(report("f", &format!("{sample}{header}    signature: a\n")).errors(), 1);
}

#[test]
fn checks_the_items_of_a_list() {
    let list =
        "kind: List\nitems:\n- {apiVersion: opamp.dev/v1alpha1, kind: AgentFleet, metadata: {name: a}, spec: {}}";
    let expected = "f:3: error: AgentFleet a: spec.selector: required field is missing";
    assert_eq!(report("f", list).diagnostics[0].to_string(), expected);
}

#[test]
fn fails_if_there_is_nothing_to_check() {
    assert!(validate(&BTreeMap::from([("f".into(), "kind: Pod".into())]), "default").is_err());
}

#[test]
fn escapes_reports_for_ci_systems() {
    let report = report("a,&b", &FILES.replace("AgentFleet", "<5%>"));
    let github = report.render(ReportFormat::Github).to_string();
    assert!(github.starts_with("::error file=a%2C&b,line=2::<5%25> edge: "), "{github}");
    let junit = report.render(ReportFormat::Junit).to_string();
    assert!(junit.contains(r#"tests="1" failures="1""#), "{junit}");
    assert!(junit.contains("<failure>a,&amp;b:2: error: &lt;5%&gt; edge: "), "{junit}");
}

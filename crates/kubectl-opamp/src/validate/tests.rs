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
      receivers: {}
      exporters: {}
  - name: b.yaml
    bodyFrom: {secretKeyRef: {name: backend, key: config}}
---
apiVersion: v1
kind: Secret
metadata: {name: backend}
stringData: {config: 'canary: 1'}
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
fn samples_and_quick_start_have_no_errors() {
    for path in ["samples", "quickstart.yaml"] {
        let mut files = BTreeMap::new();
        read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config").join(path), &mut files).unwrap();
        let report = validate(&files, "default").unwrap();
        assert_eq!(report.errors(), 0, "{}", report.render(ReportFormat::Text));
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
        ("canary: 1", "{canary: 1, canary: 2}", "19: error: RemoteConfig base: file \"b.yaml\": line 1"),
        ("kind: Secret", "kind: SealedSecret", "12: warning: RemoteConfig base: key config of Secret backend"),
        ("kind: Secret", "kind: Secret\nsops: {}", "12: warning: RemoteConfig base: key config of Secret backend"),
        ("1'}", "1']", "25: error: "),
    ] {
        let text = report("f", &FILES.replace(correct, wrong)).render(ReportFormat::Text).to_string();
        assert!(text.starts_with(&format!("f:{expected}")) && text.lines().count() == 2, "{wrong}: {text}");
        assert!(!text.contains("canary"), "{text}");
    }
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

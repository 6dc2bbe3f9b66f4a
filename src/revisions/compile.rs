//! Compiles all inputs of a fleet into a revision, or into findings if an input is invalid.

use std::{collections::BTreeMap, fmt::Display, sync::Arc};

use kube::ResourceExt as _;

use super::{
    frozen_settings::to_revision_settings,
    references::ResolvedReferences,
    validation::{
        collector_config::find_undefined,
        duplicate_files::find_clashes,
        finding::{Finding, Warning},
        remote_config::{Inspection, inspect},
    },
};
use crate::{
    api::{
        agent_fleet::RemoteConfigEntry, connection_settings::ConnectionSettings, reasons::FleetReason,
        remote_config::RemoteConfig,
    },
    revisions::{
        connection_settings::FrozenConnectionSettings,
        revision::{MAX_ENTRIES, Revision, RevisionEntry, SecretContent},
        revision_secret::PackedRevision,
    },
};

/// A snapshot of all inputs of a fleet's revision.
#[derive(Clone, Copy, Debug)]
pub struct Inputs<'a> {
    /// `spec.remoteConfigs` of the fleet.
    pub entries: &'a [RemoteConfigEntry],
    /// The `RemoteConfig`s in the fleet's namespace, by name. Those that the fleet does not reference are ignored.
    pub remote_configs: &'a BTreeMap<String, Arc<RemoteConfig>>,
    /// The results of the references in the `RemoteConfig`s.
    pub bodies: &'a ResolvedReferences,
    /// `spec.connectionSettings` of the fleet.
    pub settings: ReferencedSettings<'a>,
    /// Whether the fleet may offer content that comes from Secrets.
    pub secrets: SecretContent,
}

/// The `ConnectionSettings` that a fleet references.
#[derive(Clone, Copy, Debug)]
pub enum ReferencedSettings<'a> {
    /// The fleet references none.
    None,
    /// The fleet references a `ConnectionSettings` object with this name, which does not exist.
    Missing(&'a str),
    /// The referenced object.
    Found(&'a ConnectionSettings),
}

/// A valid revision.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Compiled {
    /// The revision, ready to be stored in a Secret.
    pub revision: PackedRevision,
    /// The connection settings of the revision. The credentials that they reference must be stored before the revision
    /// is offered.
    pub settings: Option<FrozenConnectionSettings>,
    /// Possible mistakes in the inputs.
    pub warnings: Vec<Warning>,
}

/// Validates the inputs and builds the revision. On failure, returns all findings together.
pub fn compile(inputs: &Inputs<'_>) -> Result<Compiled, Vec<Finding>> {
    let (inspected, mut findings) = inspect_all(inputs);
    let specified = inspected.iter().map(|it| (it.entry, &it.remote_config.spec.files[..])).collect::<Vec<_>>();
    findings.extend(find_clashes(&specified));
    if inputs.entries.len() > MAX_ENTRIES {
        let message =
            format!("the fleet references {} RemoteConfigs, the limit is {MAX_ENTRIES}", inputs.entries.len());
        findings.push(Finding::fleet(FleetReason::TooLarge, message));
    }
    let opamp = frozen_settings(inputs.settings).map_err(|finding| findings.push(finding)).unwrap_or_default();
    if !findings.is_empty() {
        return Err(findings);
    }
    let resolved = inspected.iter().map(|it| (it.entry, &it.inspection.files[..])).collect::<Vec<_>>();
    let warnings = find_undefined(&resolved);
    let entries = inspected.into_iter().map(Inspected::into_entry).collect();
    let revision = Revision { entries, opamp, ..Revision::default() };
    findings.extend(check_secrets_need_tls(&revision, inputs.secrets));
    match revision.pack() {
        Ok(packed) if findings.is_empty() => Ok(Compiled { revision: packed, settings: revision.opamp, warnings }),
        Ok(_) => Err(findings),
        Err(error) => {
            findings.push(Finding::fleet(FleetReason::TooLarge, error.to_string()));
            Err(findings)
        }
    }
}

struct Inspected<'a> {
    entry: &'a RemoteConfigEntry,
    remote_config: &'a RemoteConfig,
    inspection: Inspection,
}

fn inspect_all<'a>(inputs: &Inputs<'a>) -> (Vec<Inspected<'a>>, Vec<Finding>) {
    let mut inspected = Vec::new();
    let mut findings = Vec::new();
    for entry in inputs.entries {
        let Some(remote_config) = inputs.remote_configs.get(&entry.name) else {
            let message = format!("RemoteConfig {} does not exist", entry.name);
            findings.push(Finding::fleet(FleetReason::RemoteConfigNotFound, message));
            continue;
        };
        let inspection = inspect(&remote_config.spec, inputs.bodies);
        findings.extend(inspection.findings().iter().map(|(reason, message)| Finding::RemoteConfig {
            name: entry.name.clone(),
            reason: *reason,
            message: message.clone(),
        }));
        inspected.push(Inspected { entry, remote_config, inspection });
    }
    (inspected, findings)
}

fn frozen_settings(settings: ReferencedSettings<'_>) -> Result<Option<FrozenConnectionSettings>, Finding> {
    match settings {
        ReferencedSettings::None => Ok(None),
        ReferencedSettings::Missing(name) => {
            let message = format!("ConnectionSettings {name} does not exist");
            Err(Finding::fleet(FleetReason::ConnectionSettingsNotFound, message))
        }
        ReferencedSettings::Found(object) => {
            let name = object.name_any();
            to_revision_settings(&name, &object.spec.opamp).map(Some).map_err(|error| {
                Finding::fleet(FleetReason::ConnectionSettingsNotReady, not_ready_message(&name, &error))
            })
        }
    }
}

/// Returns the fleet's condition message for invalid `ConnectionSettings`.
#[must_use]
pub fn not_ready_message(name: &str, why: &dyn Display) -> String {
    format!("ConnectionSettings {name}: {why}")
}

impl Inspected<'_> {
    fn into_entry(self) -> RevisionEntry {
        RevisionEntry {
            name: self.entry.name.clone(),
            selector: self.entry.selector.clone(),
            template: self.remote_config.spec.template,
            format: self.remote_config.spec.format,
            files: self.inspection.files.into_iter().map(|inspected| inspected.file).collect(),
            values: self.inspection.values,
        }
    }
}

fn check_secrets_need_tls(revision: &Revision, secrets: SecretContent) -> Option<Finding> {
    if secrets == SecretContent::Offered {
        return None;
    }
    let file = revision
        .entries
        .iter()
        .find_map(|entry| Some(format!("RemoteConfig {}, {}", entry.name, entry.describe_secret_source()?)));
    let credential = || {
        let settings = revision.opamp.as_ref()?;
        Some(format!("ConnectionSettings {}, {}", settings.name, settings.secret_reference()?))
    };
    let message = format!("{} comes from a Secret, but agents connect without TLS", file.or_else(credential)?);
    Some(Finding::fleet(FleetReason::SecretsNeedTls, message))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        api::{agent_fleet::AgentFleet, reasons::RemoteConfigReason},
        revisions::connection_settings::CredentialReference,
    };

    /// The resources of a namespace that a fleet's revision depends on.
    struct Namespace {
        remote_configs: BTreeMap<String, Arc<RemoteConfig>>,
        bodies: ResolvedReferences,
        settings: Option<ConnectionSettings>,
        secrets: SecretContent,
    }

    impl Namespace {
        fn with(remote_configs: &[(&str, Value)]) -> Self {
            let remote_configs = remote_configs.iter().map(|(name, spec)| {
                let spec = serde_json::from_value(spec.clone()).unwrap();
                ((*name).to_owned(), Arc::new(RemoteConfig::new(name, spec)))
            });
            let token = CredentialReference::secret("s", "token");
            Self {
                remote_configs: remote_configs.collect(),
                bodies: BTreeMap::from([(token, Ok(Bytes::from_static(b"canary")))]),
                settings: None,
                secrets: SecretContent::Offered,
            }
        }

        fn compile(&self, entries: Value) -> Result<Compiled, Vec<Finding>> {
            let entries: Vec<RemoteConfigEntry> = serde_json::from_value(entries).unwrap();
            compile(&Inputs {
                entries: &entries,
                remote_configs: &self.remote_configs,
                bodies: &self.bodies,
                settings: self.settings.as_ref().map_or(ReferencedSettings::None, ReferencedSettings::Found),
                secrets: self.secrets,
            })
        }
    }

    fn collector(name: &str, body: &str) -> Value {
        json!({"format": "OpenTelemetryCollector", "files": [{"name": name, "body": body}]})
    }

    fn words(result: Result<Compiled, Vec<Finding>>) -> Vec<String> {
        let findings = result.err().unwrap_or_default().into_iter();
        findings
            .map(|finding| match finding {
                Finding::Fleet { reason, .. } => format!("fleet {reason:?}"),
                Finding::RemoteConfig { name, reason, .. } => format!("{name} {reason:?}"),
            })
            .collect()
    }

    #[test]
    fn findings_appear_on_the_object_that_needs_the_fix() {
        let namespace = Namespace::with(&[
            ("good", collector("good.yaml", "exporters: {otlp: }")),
            ("broken", collector("broken.yaml", "a: [")),
            ("waiting", json!({"files": [{"name": "w", "bodyFrom": {"configMapKeyRef": {"name": "m", "key": "k"}}}]})),
            ("template", json!({"template": "Jinja", "files": [{"name": "t", "body": "{{"}]})),
            ("same", collector("good.yaml", "")),
            ("unnamed", collector("", "")),
            ("secret", json!({"files": [{"name": "s", "bodyFrom": {"secretKeyRef": {"name": "s", "key": "token"}}}]})),
        ]);
        for (case, entries, expected) in [
            ("all well", json!([{"name": "good"}, {"name": "secret"}]), &[][..]),
            ("nothing at all", json!([]), &[]),
            ("no such RemoteConfig", json!([{"name": "good"}, {"name": "gone"}]), &["fleet RemoteConfigNotFound"]),
            ("no YAML", json!([{"name": "broken"}]), &["broken InvalidYaml"]),
            ("no ConfigMap", json!([{"name": "waiting"}]), &["waiting ReferenceNotFound"]),
            ("no template", json!([{"name": "template"}]), &["template InvalidTemplate"]),
            ("a name twice", json!([{"name": "good"}, {"name": "same"}]), &["fleet FileNameClash"]),
            ("no name beside another", json!([{"name": "good"}, {"name": "unnamed"}]), &["fleet FileNameClash"]),
            (
                "all at once",
                json!([{"name": "gone"}, {"name": "broken"}, {"name": "good"}, {"name": "same"}]),
                &["fleet RemoteConfigNotFound", "broken InvalidYaml", "fleet FileNameClash"],
            ),
        ] {
            assert_eq!(words(namespace.compile(entries)), expected, "{case}");
        }
    }

    #[test]
    fn undefined_component_is_a_warning_on_its_remote_config() {
        let namespace = Namespace::with(&[
            ("pipelines", collector("pipelines.yaml", "service: {pipelines: {logs: {exporters: [otlp]}}}")),
            ("backend", collector("backend.yaml", "exporters: {otlp: }")),
        ]);
        let warned = |entries| {
            let compiled = namespace.compile(entries).expect("the revision is made all the same");
            compiled.warnings.into_iter().map(|warning| warning.remote_config).collect::<Vec<_>>()
        };
        assert_eq!(warned(json!([{"name": "pipelines"}])), ["pipelines"]);
        assert_eq!(warned(json!([{"name": "pipelines"}, {"name": "backend"}])), [""; 0]);
    }

    #[test]
    fn duplicate_file_names_need_mutually_exclusive_selectors() {
        let namespace = Namespace::with(&[("a", collector("x", "")), ("b", collector("x", ""))]);
        let os = |value: &str| json!({"matchAttributes": {"os.type": value}});
        for (case, first, second, expected) in [
            ("different systems", os("linux"), os("windows"), 0),
            ("one system", os("linux"), os("linux"), 1),
            ("all", json!({}), os("linux"), 1),
        ] {
            let entries = json!([{"name": "a", "selector": first}, {"name": "b", "selector": second}]);
            assert_eq!(words(namespace.compile(entries)).len(), expected, "{case}");
        }
    }

    #[test]
    fn files_from_secrets_require_tls() {
        let mut namespace = Namespace::with(&[(
            "secret",
            json!({"files": [{"name": "s", "bodyFrom": {"secretKeyRef": {"name": "s", "key": "token"}}}]}),
        )]);
        assert!(namespace.compile(json!([{"name": "secret"}])).is_ok());
        namespace.secrets = SecretContent::Withheld;
        let result = namespace.compile(json!([{"name": "secret"}]));
        assert!(!format!("{result:?}").contains("canary"));
        assert_eq!(words(result), ["fleet SecretsNeedTls"]);
    }

    #[test]
    fn template_value_changes_the_revision_hash() {
        let value = json!({"name": "token", "valueFrom": {"secretKeyRef": {"name": "s", "key": "token"}}});
        let files = json!([{"name": "a", "body": "{{ values.token }}"}]);
        let spec = json!({"template": "Jinja", "files": files, "values": [value]});
        let mut namespace = Namespace::with(&[("base", spec)]);
        let first = namespace.compile(json!([{"name": "base"}])).unwrap();
        for body in namespace.bodies.values_mut() {
            *body = Ok(Bytes::from_static(b"another"));
        }
        let second = namespace.compile(json!([{"name": "base"}])).unwrap();
        assert_ne!(first.revision.hash(), second.revision.hash());
        namespace.secrets = SecretContent::Withheld;
        assert_eq!(words(namespace.compile(json!([{"name": "base"}]))), ["fleet SecretsNeedTls"]);
    }

    #[test]
    fn reports_too_large_if_the_revision_does_not_fit_into_a_secret() {
        // Each file is within the limit of its RemoteConfig and does not compress.
        let noise = std::iter::successors(Some(7_u64), |state| {
            Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407))
        });
        let body: String = noise.take(800_000).map(|state| char::from(b' ' + state.to_be_bytes()[0] % 90)).collect();
        let file = |name: &str| json!({"files": [{"name": name, "body": body}]});
        let namespace = Namespace::with(&[("a", file("a")), ("b", file("b"))]);
        assert!(namespace.compile(json!([{"name": "a"}])).is_ok());
        assert_eq!(words(namespace.compile(json!([{"name": "a"}, {"name": "b"}]))), ["fleet TooLarge"]);
    }

    #[test]
    fn revision_changes_only_if_its_inputs_change() {
        let compiled = |body: &str| {
            let namespace = Namespace::with(&[("z", collector("z", body)), ("unused", collector("z", "a: ["))]);
            namespace.compile(json!([{"name": "z"}])).unwrap()
        };
        assert_eq!(compiled("a: 1"), compiled("a: 1"));
        assert_ne!(compiled("a: 1").revision.hash(), compiled("a: 2").revision.hash());
    }

    #[test]
    fn compiled_revision_round_trips_through_its_secret() {
        let namespace = Namespace::with(&[("z", collector("z.yaml", "receivers: {otlp: }"))]);
        let compiled = namespace.compile(json!([{"name": "z"}])).unwrap();
        let fleet = AgentFleet::new("edge", serde_json::from_value(json!({"selector": {}})).unwrap());
        let (hash, revision) = Revision::from_secret(&compiled.revision.to_secret(&fleet)).unwrap();
        assert_eq!(hash, compiled.revision.hash());
        assert_eq!(revision.entries[0].files[0].body, "receivers: {otlp: }");
    }

    #[test]
    fn fleet_and_remote_config_report_the_same_finding() {
        let namespace = Namespace::with(&[("broken", collector("b", "a: ["))]);
        let Err(findings) = namespace.compile(json!([{"name": "broken"}])) else { panic!("it is broken") };
        let alone = inspect(&namespace.remote_configs["broken"].spec, &namespace.bodies);
        let [Finding::RemoteConfig { reason, message, .. }] = &findings[..] else { panic!("{findings:?}") };
        assert_eq!((*reason, message.as_str()), (alone.findings()[0].0, alone.findings()[0].1.as_str()));
        assert_eq!(*reason, RemoteConfigReason::InvalidYaml);
    }

    fn settings(endpoint: &str) -> ConnectionSettings {
        let header = json!({"name": "Authorization", "valueFrom": {"secretKeyRef": {"name": "t", "key": "header"}}});
        let spec = json!({"opamp": {"endpoint": endpoint, "headers": [header]}});
        ConnectionSettings::new("edge", serde_json::from_value(spec).unwrap())
    }

    #[test]
    fn revision_contains_connection_settings_with_secret_references() {
        let mut namespace = Namespace::with(&[("z", collector("z", "a: 1"))]);
        let without = namespace.compile(json!([{"name": "z"}])).unwrap();
        namespace.settings = Some(settings("wss://a"));
        let with = namespace.compile(json!([{"name": "z"}])).unwrap();
        assert_ne!(with.revision.hash(), without.revision.hash());
        let references: Vec<_> = with.settings.iter().flat_map(FrozenConnectionSettings::references).collect();
        assert_eq!(references, [CredentialReference::secret("t", "header")]);
        namespace.settings = Some(settings("wss://b"));
        assert_ne!(namespace.compile(json!([{"name": "z"}])).unwrap().revision.hash(), with.revision.hash());
    }

    #[test]
    fn missing_connection_settings_are_a_finding_on_the_fleet() {
        let namespace = Namespace::with(&[]);
        let (remote_configs, bodies, secrets) = (&namespace.remote_configs, &namespace.bodies, namespace.secrets);
        let settings = ReferencedSettings::Missing("edge");
        let made = compile(&Inputs { entries: &[], remote_configs, bodies, settings, secrets });
        assert_eq!(words(made), ["fleet ConnectionSettingsNotFound"]);
    }

    #[test]
    fn connection_settings_with_secret_values_require_tls() {
        let mut namespace = Namespace::with(&[]);
        namespace.settings = Some(settings("ws://a"));
        assert!(namespace.compile(json!([])).is_ok());
        namespace.secrets = SecretContent::Withheld;
        assert_eq!(words(namespace.compile(json!([]))), ["fleet SecretsNeedTls"]);
    }
}

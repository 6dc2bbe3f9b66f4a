//! Compiles all inputs of a fleet into a revision.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Display},
    sync::Arc,
};

use kube_core::{ObjectMeta, Resource, ResourceExt as _};
use opamp::memory::{MemoryAccount, OverBudget};
use opamp_operator_api::{
    agent_fleet::AgentFleetSpec,
    agent_package::AgentPackage,
    connection_settings::ConnectionSettings,
    reasons::FleetReason,
    remote_config::{RemoteConfig, TemplateMode},
};
use serde::de::DeserializeOwned;

use super::{
    connection_settings::{RevisionConnectionSettings, SourceReference, to_revision_settings},
    credentials::{Credentials, texts_to_remember},
    packages::RevisionPackage,
    references::ResolvedReferences,
    revision::{MAX_ENTRIES, Revision, RevisionEntry, SecretContent},
    revision_secret::PackedRevision,
    rotation::content_hash,
    secret_redactor::SecretRedactor,
    validation::{
        collector_config::{CheckResult, Warning, check_fleet},
        credentials::{own_header_value, validate},
        duplicate_files::find_clashes,
        packages::{compile_packages, package_references},
        remote_config::{inspect, references},
    },
};

/// Maximum number of files of a revision that are templates. Each is rendered and parsed for each agent.
const MAX_TEMPLATES: usize = 64;

/// Maximum size of the content from Secrets in a revision, in bytes. Finding the secrets in it takes up to 50 times as
/// much memory.
const MAX_SECRET_BYTES: usize = 1 << 20;

/// A kind of object that fleets name, and that becomes a part of their revisions.
pub trait FleetInput: DeserializeOwned + Resource<DynamicType = ()> {
    /// Returns the names of the objects of this kind that a fleet uses.
    fn named_by(fleet: &AgentFleetSpec) -> Vec<&String>;
    /// Returns the object's references to ConfigMaps and Secrets.
    fn references(&self) -> BTreeSet<SourceReference>;
    /// Checks the object without a fleet.
    fn faults(&self, found: &ResolvedReferences) -> Vec<String>;
}

impl FleetInput for RemoteConfig {
    fn named_by(fleet: &AgentFleetSpec) -> Vec<&String> {
        fleet.remote_configs.iter().map(|entry| &entry.name).collect()
    }

    fn references(&self) -> BTreeSet<SourceReference> {
        references(&self.spec)
    }

    fn faults(&self, found: &ResolvedReferences) -> Vec<String> {
        inspect(&self.spec, found).findings().iter().map(|(_, message)| message.clone()).collect()
    }
}

impl FleetInput for ConnectionSettings {
    fn named_by(fleet: &AgentFleetSpec) -> Vec<&String> {
        fleet.connection_settings.iter().map(|reference| &reference.name).collect()
    }

    fn references(&self) -> BTreeSet<SourceReference> {
        to_revision_settings("", &self.spec).iter().flat_map(RevisionConnectionSettings::references).collect()
    }

    fn faults(&self, found: &ResolvedReferences) -> Vec<String> {
        match to_revision_settings(&self.name_any(), &self.spec) {
            Ok(settings) => validate(&settings, found).into_iter().map(|(_, message)| message).collect(),
            Err(incomplete) => vec![incomplete],
        }
    }
}

impl FleetInput for AgentPackage {
    fn named_by(fleet: &AgentFleetSpec) -> Vec<&String> {
        fleet.packages.iter().map(|reference| &reference.name).collect()
    }

    fn references(&self) -> BTreeSet<SourceReference> {
        package_references(&self.spec)
    }

    fn faults(&self, found: &ResolvedReferences) -> Vec<String> {
        RevisionPackage::new(self, found).err().into_iter().map(|(_, message)| message).collect()
    }
}

/// The objects in the namespace of a fleet, by name. Those that the fleet does not name are ignored.
#[derive(Debug, Default)]
pub struct NamedInputs {
    /// The RemoteConfigs.
    pub remote_configs: BTreeMap<String, Arc<RemoteConfig>>,
    /// The ConnectionSettings.
    pub connection_settings: BTreeMap<String, Arc<ConnectionSettings>>,
    /// The AgentPackages.
    pub packages: BTreeMap<String, Arc<AgentPackage>>,
}

/// Provides objects of any kind that fleets name.
pub trait InputSource {
    /// Returns the objects of one kind by name.
    fn objects<K: FleetInput>(&mut self) -> BTreeMap<String, Arc<K>>;
}

impl NamedInputs {
    /// Reads the objects of all kinds.
    pub fn read(source: &mut impl InputSource) -> Self {
        Self { remote_configs: source.objects(), connection_settings: source.objects(), packages: source.objects() }
    }

    /// Returns the metadata of all objects.
    pub fn metadata(&self) -> impl Iterator<Item = &ObjectMeta> {
        (self.remote_configs.values().map(|it| &it.metadata))
            .chain(self.connection_settings.values().map(|it| &it.metadata))
            .chain(self.packages.values().map(|it| &it.metadata))
    }
}

/// A valid revision.
#[derive(Clone, Eq, PartialEq)]
pub struct Compiled {
    /// The revision, ready to be stored in a Secret.
    pub revision: PackedRevision,
    /// A short hash that stays the same if only the values of Secrets change.
    pub content: String,
    /// All parts except the files. The credentials that they refer to must be stored before the revision is offered.
    pub without_files: Revision,
    /// The texts from Secrets that the fleet redacts even after this revision is gone.
    pub secrets: Vec<String>,
    /// Possible mistakes in the inputs.
    pub warnings: Vec<Warning>,
    /// The parts of the files that could not be checked for mistakes.
    pub unchecked: Vec<Warning>,
}

impl fmt::Debug for Compiled {
    /// Omits the secrets.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Compiled")
            .field("revision", &self.revision)
            .field("warnings", &self.warnings)
            .finish_non_exhaustive()
    }
}

impl Compiled {
    /// Makes an account pay for the result as long as it exists.
    pub fn paid_by(self, account: &MemoryAccount) -> Result<Self, OverBudget> {
        let secrets: usize = self.secrets.iter().map(|text| SecretRedactor::pattern_bytes(text)).sum();
        let findings: usize = self.warnings.iter().chain(&self.unchecked).map(|it| it.message.len()).sum();
        let bytes = self.revision.size() + self.without_files.memory_bytes() + secrets + findings;
        Ok(Self { revision: self.revision.paid_by(account.reserve(bytes)?), ..self })
    }
}

/// A fault in the inputs, as the reason and message of a condition. The message never quotes content from a Secret.
pub type FleetFault = (FleetReason, String);

/// The revision, or the faults of its inputs: those of the fleet itself, then the first one of each RemoteConfig.
pub type CompilationResult = Result<Compiled, Vec<FleetFault>>;

/// Validates the inputs and builds the revision. `stored` has the last valid values of credentials.
pub fn compile(
    fleet: &AgentFleetSpec,
    named: &NamedInputs,
    references: &ResolvedReferences,
    stored: Option<&Credentials>,
    secrets: SecretContent,
) -> CompilationResult {
    let mut faults = Vec::new();
    let entries = compile_files(fleet, named, references, &mut faults);
    let mut opamp = named_settings(fleet, named).map_err(|fault| faults.push(fault)).unwrap_or_default();
    if let Some(settings) = &mut opamp {
        // One invalid header must not block the edits of everything else.
        let last_valid = |reference: &_| String::from_utf8(stored?.get(reference)?.to_vec()).ok();
        settings
            .copy_own_headers(|reference| own_header_value(reference, references).or_else(|| last_valid(reference)));
    }
    let packages = compile_packages(&fleet.packages, &named.packages, references);
    let packages = packages.map_err(|fault| faults.push(fault)).unwrap_or_default();
    if !faults.is_empty() {
        faults.sort_by_key(|(reason, _)| *reason == FleetReason::RemoteConfigNotReady);
        return Err(faults);
    }
    let revision = Revision { entries, opamp, packages, ..Revision::default() };
    if let Some(fault) = check_secrets_need_tls(&revision, secrets) {
        return Err(vec![fault]);
    }
    let CheckResult { warnings, unchecked } = check_fleet(&revision, &fleet.selector);
    Ok(Compiled { unchecked, ..seal(revision, warnings)? })
}

/// Checks the size of a revision, and prepares it for storage.
pub fn seal(revision: Revision, warnings: Vec<Warning>) -> CompilationResult {
    if let Some(fault) = check_size(&revision) {
        return Err(vec![fault]);
    }
    let packed = revision.pack().map_err(|error| vec![(FleetReason::TooLarge, error.to_string())])?;
    let secrets = texts_to_remember(&SecretRedactor::of(&revision));
    let content = content_hash(&revision);
    let without_files = Revision { entries: Vec::new(), ..revision };
    Ok(Compiled { revision: packed, content, without_files, secrets, warnings, unchecked: Vec::new() })
}

fn compile_files(
    fleet: &AgentFleetSpec,
    named: &NamedInputs,
    references: &ResolvedReferences,
    faults: &mut Vec<FleetFault>,
) -> Vec<RevisionEntry> {
    let (mut entries, mut specified) = (Vec::new(), Vec::new());
    for entry in &fleet.remote_configs {
        let (name, selector) = (entry.name.clone(), entry.selector.clone());
        let Some(RemoteConfig { spec, .. }) = named.remote_configs.get(&name).map(AsRef::as_ref) else {
            faults.push((FleetReason::RemoteConfigNotFound, format!("RemoteConfig {name} does not exist")));
            continue;
        };
        specified.push((entry, &spec.files[..]));
        let inspection = inspect(spec, references);
        if let Some((_, message)) = inspection.findings().first() {
            faults.push((FleetReason::RemoteConfigNotReady, format!("RemoteConfig {name}: {message}")));
            // Drop the files and values now, because they may exceed the size limit.
            continue;
        }
        entries.push(RevisionEntry { selector, ..inspection.into_entry(&name, spec) });
    }
    faults.extend(find_clashes(&specified).into_iter().map(|message| (FleetReason::FileNameClash, message)));
    if entries.len() > MAX_ENTRIES {
        let message = format!("the fleet references {} RemoteConfigs, the limit is {MAX_ENTRIES}", entries.len());
        faults.push((FleetReason::TooLarge, message));
    }
    entries
}

/// Returns the ConnectionSettings of a fleet, without the values that they refer to.
pub fn named_settings(
    fleet: &AgentFleetSpec,
    named: &NamedInputs,
) -> Result<Option<RevisionConnectionSettings>, FleetFault> {
    let Some(name) = ConnectionSettings::named_by(fleet).pop() else { return Ok(None) };
    let missing = || (FleetReason::ConnectionSettingsNotFound, format!("ConnectionSettings {name} does not exist"));
    let settings = to_revision_settings(name, &named.connection_settings.get(name).ok_or_else(missing)?.spec);
    settings.map(Some).map_err(|error| (FleetReason::ConnectionSettingsNotReady, not_ready_message(name, &error)))
}

/// Returns the fleet's condition message for invalid `ConnectionSettings`.
#[must_use]
pub fn not_ready_message(name: &str, why: &dyn Display) -> String {
    format!("ConnectionSettings {name}: {why}")
}

/// Checks the parts of a revision that cost more than their size.
fn check_size(revision: &Revision) -> Option<FleetFault> {
    let entries = revision.entries.iter();
    let templates: usize = entries.filter(|it| it.template == TemplateMode::Jinja).map(|it| it.files.len()).sum();
    if templates > MAX_TEMPLATES {
        return Some((
            FleetReason::TooLarge,
            format!("the fleet has {templates} templates, the limit is {MAX_TEMPLATES}"),
        ));
    }
    let bytes = revision.secret_bytes();
    let message =
        || format!("the fleet has {bytes} bytes of files and values from Secrets, the limit is {MAX_SECRET_BYTES}");
    (bytes > MAX_SECRET_BYTES).then(|| (FleetReason::TooLarge, message()))
}

fn check_secrets_need_tls(revision: &Revision, secrets: SecretContent) -> Option<FleetFault> {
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
    let header = |it: &RevisionPackage| {
        Some(format!("AgentPackage {}, {}", it.name, it.credential_uses().next()?.references().pop()?))
    };
    let source = file.or_else(credential).or_else(|| revision.packages.iter().find_map(header))?;
    let message = format!("{source} comes from a Secret, but agents connect without TLS");
    Some((FleetReason::SecretsNeedTls, message))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use opamp::{InstanceUid, reports::Attributes};
    use opamp_operator_api::{agent_fleet::AgentFleet, reasons::RemoteConfigReason};
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        fleets::LoadedRevision,
        revisions::{credentials::Credential, rotation::rotated},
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
            let token = SourceReference::secret("s", "token");
            Self {
                remote_configs: remote_configs.collect(),
                bodies: BTreeMap::from([(token, Ok(Credential::new(Bytes::from_static(b"canary"), None)))]),
                settings: None,
                secrets: SecretContent::Offered,
            }
        }

        fn compile(&self, entries: Value) -> CompilationResult {
            let reference = self.settings.as_ref().map(|_| json!({"name": "edge"}));
            let mut fleet = json!({"selector": {}, "connectionSettings": reference});
            fleet["remoteConfigs"] = entries;
            let connection_settings = self.settings.iter().map(|it| ("edge".into(), Arc::new(it.clone()))).collect();
            let named = NamedInputs {
                remote_configs: self.remote_configs.clone(),
                connection_settings,
                ..NamedInputs::default()
            };
            compile(&serde_json::from_value(fleet).unwrap(), &named, &self.bodies, None, self.secrets)
        }
    }

    fn collector(name: &str, body: &str) -> Value {
        json!({"format": "OpenTelemetryCollector", "files": [{"name": name, "body": body}]})
    }

    /// Returns the reason of each fault of the fleet, and the name of each invalid RemoteConfig.
    fn faults(result: CompilationResult) -> Vec<String> {
        let describe = |(reason, message): FleetFault| {
            if reason == FleetReason::RemoteConfigNotReady {
                message.split(':').next().unwrap().to_owned()
            } else {
                format!("fleet {reason:?}")
            }
        };
        result.err().unwrap_or_default().into_iter().map(describe).collect()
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
            ("valid", json!([{"name": "good"}, {"name": "secret"}]), &[][..]),
            ("nothing at all", json!([]), &[]),
            ("no such RemoteConfig", json!([{"name": "good"}, {"name": "gone"}]), &["fleet RemoteConfigNotFound"]),
            ("no YAML", json!([{"name": "broken"}]), &["RemoteConfig broken"]),
            ("no ConfigMap", json!([{"name": "waiting"}]), &["RemoteConfig waiting"]),
            ("no template", json!([{"name": "template"}]), &["RemoteConfig template"]),
            ("a name twice", json!([{"name": "good"}, {"name": "same"}]), &["fleet FileNameClash"]),
            ("no name beside another", json!([{"name": "good"}, {"name": "unnamed"}]), &["fleet FileNameClash"]),
            (
                "all at once",
                json!([{"name": "gone"}, {"name": "broken"}, {"name": "good"}, {"name": "same"}]),
                &["fleet RemoteConfigNotFound", "fleet FileNameClash", "RemoteConfig broken"],
            ),
        ] {
            assert_eq!(faults(namespace.compile(entries)), expected, "{case}");
        }
    }

    #[test]
    fn undefined_component_is_a_warning_on_its_remote_config() {
        let namespace = Namespace::with(&[
            (
                "pipelines",
                collector(
                    "pipelines.yaml",
                    "service: {pipelines: {logs: {receivers: [nop], exporters: [otlp]}}}\nreceivers: {nop: }",
                ),
            ),
            ("backend", collector("backend.yaml", "exporters: {otlp: }")),
        ]);
        let warned = |entries| {
            let compiled = namespace.compile(entries).expect("a warning does not prevent the revision");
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
            assert_eq!(faults(namespace.compile(entries)).len(), expected, "{case}");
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
        assert_eq!(faults(result), ["fleet SecretsNeedTls"]);
    }

    #[test]
    fn template_value_changes_the_revision_hash() {
        let value = json!({"name": "token", "valueFrom": {"secretKeyRef": {"name": "s", "key": "token"}}});
        let files = json!([{"name": "a", "body": "{{ values.token }}"}]);
        let spec = json!({"template": "Jinja", "files": files, "values": [value]});
        let mut namespace = Namespace::with(&[("base", spec)]);
        let first = namespace.compile(json!([{"name": "base"}])).unwrap();
        for body in namespace.bodies.values_mut() {
            *body = Ok(Credential::new(Bytes::from_static(b"another"), None));
        }
        let second = namespace.compile(json!([{"name": "base"}])).unwrap();
        assert_ne!(first.revision.hash(), second.revision.hash());
        namespace.secrets = SecretContent::Withheld;
        assert_eq!(faults(namespace.compile(json!([{"name": "base"}]))), ["fleet SecretsNeedTls"]);
    }

    #[test]
    fn dollar_in_a_value_is_escaped_only_for_collectors_and_only_in_new_revisions() {
        let value = json!({"name": "token", "valueFrom": {"secretKeyRef": {"name": "s", "key": "token"}}});
        let files = json!([{"name": "a", "body": "a: {{ values.token }}"}]);
        let compile = |format: &str, token: &'static str| {
            let spec = json!({"template": "Jinja", "format": format, "files": files, "values": [value]});
            let mut namespace = Namespace::with(&[("base", spec)]);
            namespace.bodies.insert(SourceReference::secret("s", "token"), Ok(Credential::new(token.into(), None)));
            let compiled = namespace.compile(json!([{"name": "base"}])).unwrap();
            let fleet = AgentFleet::new("edge", serde_json::from_value(json!({"selector": {}})).unwrap());
            let (_, revision) = Revision::from_secret(&compiled.revision.to_secret(&fleet)).unwrap();
            (revision, compiled.content, namespace.bodies)
        };
        let load = |revision: &Revision| LoadedRevision::new(revision.hash(), revision.clone());
        let offers = |revision: &Revision, text: &str| {
            let uid = InstanceUid::from_wire(&[1; 16]).unwrap();
            let offer = load(revision).offer(&uid, &Attributes::default(), SecretContent::Offered).unwrap().unwrap();
            String::from_utf8_lossy(&offer.encoded).contains(text)
        };
        let (escaped, content, bodies) = compile("OpenTelemetryCollector", "b$c");
        assert!(offers(&escaped, "a: b$$c"));
        assert!(offers(&compile("Opaque", "b$c").0, "a: b$c"));

        let stored_earlier = String::from_utf8(escaped.canonical()).unwrap().replace(r#","dollarSigns":"Escaped""#, "");
        assert!(offers(&Revision::from_canonical(stored_earlier.as_bytes()).unwrap(), "a: b$c"));

        let (plain, plain_content, _) = compile("OpenTelemetryCollector", "bc");
        assert!(!String::from_utf8(plain.canonical()).unwrap().contains("dollarSigns"), "its hash stays");
        assert_eq!(rotated(&load(&plain), &bodies), escaped);
        assert_eq!(plain_content, content, "a rotation is no edit");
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
        assert_eq!(faults(namespace.compile(json!([{"name": "a"}, {"name": "b"}]))), ["fleet TooLarge"]);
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
    fn fleet_reports_the_first_finding_of_a_remote_config() {
        let files = json!([{"name": "a", "body": "a: ["}, {"name": "b", "body": "b: ["}]);
        let namespace = Namespace::with(&[("broken", json!({"format": "OpenTelemetryCollector", "files": files}))]);
        let Err(findings) = namespace.compile(json!([{"name": "broken"}])) else { panic!("it is broken") };
        let alone = inspect(&namespace.remote_configs["broken"].spec, &namespace.bodies);
        let [(RemoteConfigReason::InvalidYaml, first), _] = alone.findings() else { panic!("{alone:?}") };
        assert_eq!(findings, [(FleetReason::RemoteConfigNotReady, format!("RemoteConfig broken: {first}"))]);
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
        let references: Vec<_> = with.without_files.references().collect();
        assert_eq!(references, [SourceReference::secret("t", "header")]);
        namespace.settings = Some(settings("wss://b"));
        assert_ne!(namespace.compile(json!([{"name": "z"}])).unwrap().revision.hash(), with.revision.hash());
    }

    #[test]
    fn missing_connection_settings_are_a_finding_on_the_fleet() {
        let fleet = serde_json::from_value(json!({"selector": {}, "connectionSettings": {"name": "edge"}})).unwrap();
        let made = compile(&fleet, &NamedInputs::default(), &ResolvedReferences::new(), None, SecretContent::Offered);
        assert_eq!(faults(made), ["fleet ConnectionSettingsNotFound"]);
    }

    #[test]
    fn connection_settings_with_secret_values_require_tls() {
        let mut namespace = Namespace::with(&[]);
        namespace.settings = Some(settings("ws://a"));
        assert!(namespace.compile(json!([])).is_ok());
        namespace.secrets = SecretContent::Withheld;
        assert_eq!(faults(namespace.compile(json!([]))), ["fleet SecretsNeedTls"]);
    }
}

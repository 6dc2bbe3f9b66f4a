//! Runs the operator's checks on the objects of one namespace.
//!
//! Repositories rarely contain Secrets, so a missing Secret or ConfigMap is only a notice.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use kube::{Resource, ResourceExt as _};
use opamp_operator_api::{agent_fleet::AgentFleet, freeze::Freeze, remote_config::RemoteConfig, secrets::check_secret};
use opamp_operator_core::revisions::{
    compile::{FleetInput, InputSource, NamedInputs, compile},
    credentials::Credential,
    inspect,
    references::{ResolvedReferences, SourceKind, SourceReference, UnresolvedReference},
    revision::SecretContent,
    validation::collector_config::{CheckResult, PLACEHOLDER, check_alone},
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    manifest::Manifest,
    report::DiagnosticLevel::{Error, Notice, Warning},
};

/// Checks the objects that fleets can name. Returns them, and the values that they refer to.
pub(crate) fn read(manifests: &mut [Manifest<'_>]) -> (NamedInputs, ResolvedReferences) {
    let mut references = ResolvedReferences::new();
    let named = NamedInputs::read(&mut CheckedManifests { manifests, references: &mut references });
    (named, references)
}

pub(crate) fn check(manifests: &mut [Manifest<'_>]) {
    let (named, references) = read(manifests);
    let invalid: Vec<_> = manifests.iter().filter(|it| it.has_errors()).map(Manifest::title).collect();
    let is_reported = |message: &str| {
        invalid.iter().any(|title| message.strip_prefix(title).is_some_and(|rest| rest.starts_with([' ', ':'])))
    };
    let references = with_placeholders(&references);
    let mut results = Vec::new();
    let mut in_fleets = BTreeSet::new();
    for manifest in &mut *manifests {
        let Some(fleet) = decode::<AgentFleet>(manifest) else { continue };
        if let Some(freeze @ Freeze::Invalid) = Freeze::of(&fleet, Timestamp::MAX) {
            manifest.reject("metadata.annotations", &freeze.to_string());
        }
        let line = manifest.line("spec");
        match compile(&fleet.spec, &named, &references, None, SecretContent::Offered) {
            Ok(compiled) => {
                results.push(CheckResult { warnings: compiled.warnings, unchecked: compiled.unchecked });
                in_fleets.extend(fleet.spec.remote_configs.into_iter().map(|entry| entry.name));
            }
            Err(faults) => {
                for (_, message) in faults.iter().filter(|(_, message)| !is_reported(message)) {
                    manifest.add(Error, line, message);
                }
            }
        }
    }
    let without_fleet = named.remote_configs.iter().filter(|(name, _)| !in_fleets.contains(*name));
    results.extend(without_fleet.map(|(_, config)| check_without_fleet(config, &references)));
    results.iter().for_each(|result| report_in_files(result, manifests));
}

fn check_without_fleet(config: &RemoteConfig, references: &ResolvedReferences) -> CheckResult {
    let inspection = inspect(&config.spec, references);
    if !inspection.findings().is_empty() {
        return CheckResult::default();
    }
    check_alone(inspection.into_entry(&config.name_any(), &config.spec))
}

/// Reports each finding at its line in its RemoteConfig.
fn report_in_files(result: &CheckResult, manifests: &mut [Manifest<'_>]) {
    for (level, findings) in [(Warning, &result.warnings), (Notice, &result.unchecked)] {
        for finding in findings {
            let title = format!("RemoteConfig {}", finding.remote_config);
            let Some(manifest) = manifests.iter_mut().rfind(|manifest| manifest.title() == title) else { continue };
            let mut files = manifest.object["spec"]["files"].as_array().into_iter().flatten();
            let index = files.position(|file| file["name"] == *finding.file).unwrap_or_default();
            let line =
                manifest.line_within(&format!("spec.files[{index}].body"), finding.line.unwrap_or_default() as u64);
            manifest.add(level, line, &finding.message);
        }
    }
}

/// Checks each object that it provides, and collects the references.
struct CheckedManifests<'a, 'b> {
    manifests: &'a mut [Manifest<'b>],
    references: &'a mut ResolvedReferences,
}

impl InputSource for CheckedManifests<'_, '_> {
    fn objects<K: FleetInput>(&mut self) -> BTreeMap<String, Arc<K>> {
        let Self { manifests, references } = self;
        let mut objects = BTreeMap::new();
        for index in 0..manifests.len() {
            let Some(object) = decode::<K>(&mut manifests[index]) else { continue };
            let found: ResolvedReferences =
                object.references().into_iter().map(|it| (it.clone(), resolve(&it, manifests))).collect();
            let manifest = &mut manifests[index];
            for reference in missing(&found) {
                manifest.add(
                    Notice,
                    manifest.line("spec"),
                    &format!("{reference} is not in the files, and was not checked"),
                );
            }
            let is_about_placeholder = |fault: &String| missing(&found).any(|it| fault.contains(&format!("{it} ")));
            for fault in object.faults(&with_placeholders(&found)).iter().filter(|fault| !is_about_placeholder(fault)) {
                report(fault, manifest);
            }
            references.extend(found);
            objects.insert(object.name_any(), Arc::new(object));
        }
        objects
    }
}

/// Returns the object if it has this kind and the API server would accept it.
fn decode<K: DeserializeOwned + Resource<DynamicType = ()>>(manifest: &mut Manifest<'_>) -> Option<K> {
    if !manifest.is_opamp_resource() || manifest.object["kind"] != *K::kind(&()) || manifest.has_errors() {
        return None;
    }
    serde_json::from_value(manifest.object.clone()).map_err(|error| manifest.reject("", &error.to_string())).ok()
}

fn resolve(reference: &SourceReference, manifests: &[Manifest<'_>]) -> Result<Credential, UnresolvedReference> {
    let SourceReference { kind, name, key } = reference;
    let source = manifests.iter().rfind(|manifest| manifest.title() == format!("{kind} {name}"));
    if *kind == SourceKind::Secret {
        check_secret(name, source.and_then(|it| it.object["type"].as_str()))?;
    }
    // SOPS encrypts the values.
    let source = &source.filter(|it| it.object.get("sops").is_none()).ok_or(UnresolvedReference::Object)?.object;
    let (plain, encoded) = match kind {
        SourceKind::ConfigMap => ("data", "binaryData"),
        SourceKind::Secret => ("stringData", "data"),
    };
    let value = match (&source[plain][key], &source[encoded][key]) {
        (Value::Null, Value::Null) => return Err(UnresolvedReference::Key),
        (Value::String(text), _) => Ok(text.clone().into_bytes()),
        (_, Value::String(text)) => STANDARD.decode(text.replace(['\r', '\n'], "")).map_err(|_| "base64"),
        _ => Err("a string"),
    };
    let value = value.map_err(|expected| UnresolvedReference::Unreadable(format!("key {key} is not {expected}")))?;
    Ok(Credential::new(value.into(), source["type"].as_str()))
}

fn missing(references: &ResolvedReferences) -> impl Iterator<Item = &SourceReference> {
    references.iter().filter(|(_, value)| **value == Err(UnresolvedReference::Object)).map(|(reference, _)| reference)
}

/// Gives missing objects a value that is both an empty YAML file and a valid header, so that the remaining checks run.
/// The checks of a collector's configuration know that it stands for anything.
pub(crate) fn with_placeholders(references: &ResolvedReferences) -> ResolvedReferences {
    let mut completed = references.clone();
    completed.extend(missing(references).map(|it| (it.clone(), Ok(placeholder(&format!("#{PLACEHOLDER}"), it)))));
    completed
}

/// Returns a stand-in for a value that we cannot read. It differs for each reference, so that a plan notices when a
/// file refers to another Secret or key. The name of an object cannot contain `_`.
pub(crate) fn placeholder(prefix: &str, reference: &SourceReference) -> Credential {
    Credential::new(format!("{prefix}_{}_{}", reference.name, reference.key).into(), None)
}

/// Reports a fault at the spec, or at its line in one of the object's files.
fn report(message: &str, manifest: &mut Manifest<'_>) {
    let Some(files) = manifest.object["spec"]["files"].as_array() else { return manifest.reject("spec", message) };
    let line = files.iter().enumerate().find_map(|(index, file)| {
        let fault = message.strip_prefix(&format!("file {:?}: ", file["name"].as_str().unwrap_or_default()))?;
        let offset = fault.strip_prefix("line ").and_then(|rest| rest.split([',', ':']).next()?.parse().ok());
        Some(manifest.line_within(&format!("spec.files[{index}].body"), offset.unwrap_or_default()))
    });
    manifest.add(Error, line.unwrap_or_else(|| manifest.line("spec")), message);
}

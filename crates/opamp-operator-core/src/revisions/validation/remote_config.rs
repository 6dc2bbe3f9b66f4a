//! Validates a single `RemoteConfig`: whether its files and values exist and have the declared format.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use opamp::offers::OfferHash;
use opamp_operator_api::{
    reasons::RemoteConfigReason,
    remote_config::{
        BodySource, ConfigFile, ConfigFileStatus, ConfigFormat, MAX_BODIES_SIZE, RemoteConfigSpec, TemplateMode,
    },
};
use serde_json::Value;

use crate::revisions::{
    references::{ResolvedReferences, SourceKind, SourceReference, UnresolvedReference, lookup},
    revision::{ContentOrigin, RevisionEntry, RevisionFile, RevisionValue, quoting},
    template::Template,
    yaml::{self, Quoting},
};

/// The reason and the message of a condition.
type FileFault = (RemoteConfigReason, String);

/// The validation result of a `RemoteConfig`.
#[derive(Clone, Debug)]
pub struct Inspection {
    /// The valid files, in the order of the spec.
    pub files: Vec<RevisionFile>,
    /// The values that could be resolved, by name.
    pub values: BTreeMap<String, RevisionValue>,
    findings: Vec<FileFault>,
}

/// Resolves and validates all files and values of a `RemoteConfig`.
#[must_use]
pub fn inspect(spec: &RemoteConfigSpec, bodies: &ResolvedReferences) -> Inspection {
    let mut inspection = Inspection { files: Vec::new(), values: BTreeMap::new(), findings: Vec::new() };
    for value in &spec.values {
        match resolve_value(&value.value_from, bodies) {
            Ok(found) => drop(inspection.values.insert(value.name.clone(), found)),
            Err((reason, why)) => inspection.findings.push((reason, format!("value {:?}: {why}", value.name))),
        }
    }
    for file in &spec.files {
        if let Err((reason, why)) = inspection.add_file(file, spec, bodies) {
            inspection.findings.push((reason, format!("file {:?}: {why}", file.name)));
        }
    }
    let size = inspection.bytes();
    if size > MAX_BODIES_SIZE {
        let message = format!("the files and values have {size} bytes in total, the limit is {MAX_BODIES_SIZE}");
        inspection.findings.push((RemoteConfigReason::TooLarge, message));
    }
    inspection
}

/// Returns all references in the files and values of a `RemoteConfig`.
pub fn references(spec: &RemoteConfigSpec) -> BTreeSet<SourceReference> {
    let bodies = spec.files.iter().filter_map(|file| file.body_from.as_ref());
    bodies.chain(spec.values.iter().map(|value| &value.value_from)).filter_map(reference).collect()
}

/// Returns the references of the template values of a `RemoteConfig`.
pub fn value_references(spec: &RemoteConfigSpec) -> impl Iterator<Item = SourceReference> {
    spec.values.iter().filter_map(|value| reference(&value.value_from))
}

fn reference(source: &BodySource) -> Option<SourceReference> {
    SourceReference::of(source.config_map_key_ref.as_ref(), source.secret_key_ref.as_ref())
}

fn resolve(reference: &SourceReference, bodies: &ResolvedReferences) -> Result<(ContentOrigin, Bytes), FileFault> {
    match (lookup(reference, bodies), reference.kind) {
        (Ok(found), SourceKind::ConfigMap) => Ok((ContentOrigin::ConfigMap, found.value)),
        (Ok(found), SourceKind::Secret) => Ok((ContentOrigin::Secret, found.value)),
        (Err(error @ UnresolvedReference::Unreadable(_)), _) => {
            Err((RemoteConfigReason::ReferenceNotReadable, error.describe(reference)))
        }
        (Err(error), _) => Err((RemoteConfigReason::ReferenceNotFound, error.describe(reference))),
    }
}

fn resolve_value(source: &BodySource, bodies: &ResolvedReferences) -> Result<RevisionValue, FileFault> {
    let incomplete = "valueFrom has neither configMapKeyRef nor secretKeyRef";
    let reference = reference(source).ok_or_else(|| (RemoteConfigReason::ReferenceNotFound, incomplete.into()))?;
    let (origin, text) = resolve(&reference, bodies)?;
    let not_text = |_| (RemoteConfigReason::NotText, format!("{reference} is not valid UTF-8"));
    let text = String::from_utf8(text.into()).map_err(not_text)?;
    Ok(RevisionValue { origin, text, secret: (origin == ContentOrigin::Secret).then_some(reference) })
}

impl Inspection {
    fn add_file(
        &mut self,
        file: &ConfigFile,
        spec: &RemoteConfigSpec,
        bodies: &ResolvedReferences,
    ) -> Result<(), FileFault> {
        let (origin, body) = match (file.body_from.as_ref().and_then(reference), &file.body) {
            (Some(reference), _) => resolve(&reference, bodies)?,
            (None, Some(body)) => (ContentOrigin::Inline, body.clone().into()),
            (None, None) => return Err((RemoteConfigReason::ReferenceNotFound, "it has no body or bodyFrom".into())),
        };
        // Above the limit, the result is the same whatever the files contain, so they are not parsed.
        let is_too_large = self.bytes() + body.len() > MAX_BODIES_SIZE;
        if !is_too_large {
            check(spec, &body, quoting(origin))?;
        }
        let content_type = file.content_type.clone().unwrap_or_default();
        let role = file.role.clone().unwrap_or_default();
        self.files.push(RevisionFile { name: file.name.clone(), content_type, role, origin, body });
        Ok(())
    }

    /// Returns the entry for a revision, without a selector. `spec` is what has been inspected.
    #[must_use]
    pub fn into_entry(self, name: &str, spec: &RemoteConfigSpec) -> RevisionEntry {
        let mut entry = RevisionEntry {
            name: name.into(),
            template: spec.template,
            format: spec.format,
            files: self.files,
            values: self.values,
            ..RevisionEntry::default()
        };
        entry.choose_dollar_signs();
        entry
    }

    /// Returns the reasons and messages of all faults: those of values first, then those of files in the order of the
    /// spec. Empty if the `RemoteConfig` is valid.
    #[must_use]
    pub fn findings(&self) -> &[FileFault] {
        &self.findings
    }

    /// Returns the reasons and messages for the conditions. If there are no findings, the only reason is `Valid`.
    #[must_use]
    pub fn reasons(&self) -> Vec<FileFault> {
        if self.findings.is_empty() { vec![(RemoteConfigReason::Valid, String::new())] } else { self.findings.clone() }
    }

    /// Returns the hash over all files and values, or `None` if one of them is invalid. It is computed like the hash in
    /// an offer: an agent that receives exactly these files, none of them a template, is offered the same hash.
    #[must_use]
    pub fn hash(&self) -> Option<OfferHash> {
        if !self.findings.is_empty() {
            return None;
        }
        let mut files: Vec<&RevisionFile> = self.files.iter().collect();
        files.sort_by(|a, b| a.name.cmp(&b.name));
        let files = files.into_iter().map(|file| ((&*file.name, &*file.content_type, &*file.body), &*file.role));
        let values = self.values.iter().map(|(name, value)| ((&**name, "value", value.text.as_bytes()), ""));
        Some(OfferHash::of_files_with_roles(files.chain(values)))
    }

    /// Returns the total size of the resolved files and values in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let files = self.files.iter().map(|file| file.body.len());
        files.chain(self.values.values().map(|value| value.text.len())).sum()
    }

    /// Returns the resolved files for the status of the `RemoteConfig`.
    #[must_use]
    pub fn file_statuses(&self) -> Vec<ConfigFileStatus> {
        let status = |file: &RevisionFile| ConfigFileStatus {
            name: file.name.clone(),
            size: i64::try_from(file.body.len()).unwrap_or(i64::MAX),
            hash: match file.origin {
                ContentOrigin::Inline | ContentOrigin::ConfigMap => Some(OfferHash::of(&file.body).to_string()),
                ContentOrigin::Secret => None,
            },
        };
        self.files.iter().map(status).collect()
    }
}

/// Validates the body of a file.
fn check(spec: &RemoteConfigSpec, body: &[u8], quoting: Quoting) -> Result<(), FileFault> {
    let text = std::str::from_utf8(body)
        .map_err(|error| (RemoteConfigReason::NotText, format!("invalid UTF-8 at byte {}", error.valid_up_to())));
    match (spec.template, spec.format) {
        (TemplateMode::Jinja, _) => {
            check_template(spec, text?, quoting).map_err(|fault| (RemoteConfigReason::InvalidTemplate, fault))
        }
        (TemplateMode::Disabled, ConfigFormat::OpenTelemetryCollector) => match yaml::read(text?, quoting) {
            Ok(None | Some(Value::Null | Value::Object(_))) => Ok(()),
            Ok(Some(_)) => {
                Err((RemoteConfigReason::InvalidYaml, "line 1: a collector configuration must be a map".into()))
            }
            Err(error) => Err((RemoteConfigReason::InvalidYaml, error.to_string())),
        },
        (TemplateMode::Disabled, ConfigFormat::Opaque) => Ok(()),
    }
}

/// Compiles the template and checks that `spec.values` defines every value that it uses. An undefined value would fail
/// for every agent.
fn check_template(spec: &RemoteConfigSpec, source: &str, quoting: Quoting) -> Result<(), String> {
    let template = Template::compile(source, quoting).map_err(|error| error.to_string())?;
    let is_defined = |name: &String| spec.values.iter().any(|value| value.name == *name);
    match (template.value_names().iter().find(|name| !is_defined(name)), quoting) {
        (None, _) => Ok(()),
        (Some(name), Quoting::Allowed) => Err(format!("it uses values.{name}, which spec.values does not define")),
        (Some(_), Quoting::Forbidden) => Err("it uses a value that spec.values does not define".into()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::revisions::credentials::Credential;

    fn spec(template: &str, format: &str, files: &Value) -> RemoteConfigSpec {
        serde_json::from_value(json!({"template": template, "format": format, "files": files})).unwrap()
    }

    fn secret(key: &str) -> SourceReference {
        SourceReference { kind: SourceKind::Secret, name: "credentials".into(), key: key.into() }
    }

    fn from_secret() -> Value {
        json!([{"name": "a", "bodyFrom": {"secretKeyRef": {"name": "credentials", "key": "a"}}}])
    }

    fn assert_finding(inspection: &Inspection, reason: RemoteConfigReason, message: &str) {
        let [(found, text)] = inspection.findings() else { panic!("{message}: {:?}", inspection.findings()) };
        assert_eq!(*found, reason, "{text}");
        assert!(text.starts_with(message), "{message}: {text}");
    }

    #[test]
    fn findings_in_inline_files_have_a_reason_and_a_location() {
        use RemoteConfigReason::{InvalidTemplate, InvalidYaml, TooLarge};
        let (collector, large) = ("OpenTelemetryCollector", "a".repeat(900_001));
        let no_map = "file \"a\": line 1: a collector configuration must be a map";
        for (template, format, body, reason, message) in [
            ("Disabled", collector, "a:\n  b: 1\n c: 2", InvalidYaml, "file \"a\": line 3, column "),
            ("Disabled", collector, "- a", InvalidYaml, no_map),
            ("Disabled", collector, "text", InvalidYaml, no_map),
            ("Jinja", collector, "a: 1\nb: {{ x", InvalidTemplate, "file \"a\": line 2: syntax error"),
            ("Jinja", "Opaque", "{% if %}", InvalidTemplate, "file \"a\": line 1: "),
            ("Disabled", "Opaque", large.as_str(), TooLarge, "the files and values have 900001 bytes in total"),
        ] {
            let spec = spec(template, format, &json!([{"name": "a", "body": body}]));
            assert_finding(&inspect(&spec, &BTreeMap::new()), reason, message);
        }
    }

    #[test]
    fn findings_in_referenced_files_have_a_reason_and_a_location() {
        use RemoteConfigReason::{NotText, ReferenceNotFound};
        let found =
            |body: &'static [u8]| BTreeMap::from([(secret("a"), Ok(Credential::new(Bytes::from_static(body), None)))]);
        let lost = |missing| BTreeMap::from([(secret("a"), Err(missing))]);
        let missing = "Secret credentials does not exist";
        for (template, format, bodies, reason, message) in [
            ("Disabled", "Opaque", BTreeMap::new(), ReferenceNotFound, missing),
            ("Disabled", "Opaque", lost(UnresolvedReference::Object), ReferenceNotFound, missing),
            (
                "Disabled",
                "Opaque",
                lost(UnresolvedReference::Key),
                ReferenceNotFound,
                "Secret credentials has no key a",
            ),
            ("Disabled", "OpenTelemetryCollector", found(b"a: \xff"), NotText, "invalid UTF-8 at byte 3"),
            ("Jinja", "Opaque", found(b"\xff"), NotText, "invalid UTF-8 at byte 0"),
        ] {
            let inspection = inspect(&spec(template, format, &from_secret()), &bodies);
            assert_finding(&inspection, reason, &format!("file \"a\": {message}"));
        }
    }

    #[test]
    fn reports_missing_binary_and_undefined_template_values() {
        use RemoteConfigReason::{InvalidTemplate, NotText, ReferenceNotFound, Valid};
        let found = |value: &'static [u8]| Ok(Credential::new(Bytes::from_static(value), None));
        let value = "value \"token\": ";
        for (case, body, source, reason, message) in [
            ("good", "a: {{ values.token }}", found(b"canary"), Valid, String::new()),
            (
                "no object",
                "a",
                Err(UnresolvedReference::Object),
                ReferenceNotFound,
                format!("{value}Secret credentials does not exist"),
            ),
            (
                "no key",
                "a",
                Err(UnresolvedReference::Key),
                ReferenceNotFound,
                format!("{value}Secret credentials has no key a"),
            ),
            ("bytes", "a", found(b"\xff"), NotText, format!("{value}key a of Secret credentials is not valid UTF-8")),
            (
                "another name",
                "a: {{ values.tokn }}",
                found(b"canary"),
                InvalidTemplate,
                "file \"a\": it uses values.tokn, which spec.values does not define".into(),
            ),
        ] {
            let mut spec = spec("Jinja", "OpenTelemetryCollector", &json!([{"name": "a", "body": body}]));
            let value = json!({"name": "token", "valueFrom": {"secretKeyRef": {"name": "credentials", "key": "a"}}});
            spec.values = vec![serde_json::from_value(value).unwrap()];
            assert_eq!(references(&spec), [secret("a")].into());
            let inspection = inspect(&spec, &BTreeMap::from([(secret("a"), source)]));
            assert_eq!(inspection.reasons(), [(reason, message)], "{case}");
        }
    }

    #[test]
    fn changed_template_value_changes_the_config_hash() {
        let spec: RemoteConfigSpec = serde_json::from_value(json!({
            "template": "Jinja", "files": [{"name": "a", "body": "{{ values.token }}"}],
            "values": [{"name": "token", "valueFrom": {"secretKeyRef": {"name": "credentials", "key": "a"}}}],
        }))
        .unwrap();
        let with = |value| {
            inspect(&spec, &BTreeMap::from([(secret("a"), Ok(Credential::new(Bytes::from_static(value), None)))]))
        };
        assert_ne!(with(b"one").hash(), with(b"two").hash());
        assert_eq!(with(b"one").bytes(), "{{ values.token }}one".len());
    }

    #[test]
    fn accepts_valid_remote_configs() {
        let bytes = BTreeMap::from([(secret("a"), Ok(Credential::new(Bytes::from_static(b"\xff\0"), None)))]);
        let inline = |body: &str| json!([{"name": "a", "body": body}]);
        for (case, spec) in [
            ("bytes of any kind", spec("Disabled", "Opaque", &from_secret())),
            ("text that is no YAML", spec("Disabled", "Opaque", &inline("a: ["))),
            (
                "a template that is no YAML before it is rendered",
                spec("Jinja", "OpenTelemetryCollector", &inline("{% if true %}\n{{ agent.uid }}: [{% endif %}")),
            ),
            ("a collector's configuration", spec("Disabled", "OpenTelemetryCollector", &inline("receivers: {otlp: }"))),
            ("an empty configuration", spec("Disabled", "OpenTelemetryCollector", &inline(""))),
        ] {
            assert_eq!(inspect(&spec, &bytes).reasons(), [(RemoteConfigReason::Valid, String::new())], "{case}");
        }
    }

    #[test]
    fn reports_sizes_and_hashes_but_no_total_hash_if_a_body_is_missing() {
        let files = json!([{"name": "b", "body": "abc"}, {"name": "a", "contentType": "text/yaml", "body": ""}]);
        let inspection = inspect(&spec("Disabled", "Opaque", &files), &BTreeMap::new());
        assert_eq!(inspection.bytes(), 3);
        let statuses = inspection.file_statuses();
        assert_eq!((statuses[0].name.as_str(), statuses[0].size), ("b", 3));
        // SHA-256 of "abc": FIPS 180-2, appendix B.1
        let digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(statuses[0].hash.as_deref(), Some(digest));
        let in_order_of_names = [("a", "text/yaml", &b""[..]), ("b", "", b"abc")];
        assert_eq!(inspection.hash(), Some(OfferHash::of_files(in_order_of_names.into_iter())));
        assert_eq!(inspect(&spec("Disabled", "Opaque", &from_secret()), &BTreeMap::new()).hash(), None);
    }

    #[test]
    fn status_omits_the_hash_of_a_file_from_a_secret() {
        let bodies = BTreeMap::from([(secret("a"), Ok(Credential::new(Bytes::from_static(b"hunter2"), None)))]);
        let inspection = inspect(&spec("Disabled", "Opaque", &from_secret()), &bodies);
        let statuses = inspection.file_statuses();
        assert_eq!((statuses[0].size, &statuses[0].hash), (7, &None));
        assert!(inspection.hash().is_some(), "of all files together it is what agents report, too");
    }

    #[test]
    fn lists_each_reference_once() {
        let reference = |key| json!({"secretKeyRef": {"name": "credentials", "key": key}});
        let files = json!([{"name": "a", "bodyFrom": reference("a")}, {"name": "b", "bodyFrom": reference("a")},
            {"name": "c", "body": ""}, {"name": "d", "bodyFrom": reference("d")}]);
        let found = references(&spec("Disabled", "Opaque", &files));
        assert_eq!(found.into_iter().collect::<Vec<_>>(), [secret("a"), secret("d")]);
    }

    #[test]
    fn remote_config_findings_never_quote_secrets() {
        for (template, format) in [("Jinja", "Opaque"), ("Disabled", "OpenTelemetryCollector")] {
            for body in [
                &b"canary: 1\ncanary: 2"[..],
                b"{{ canary canary",
                b"{% canary %}",
                b"a: *canary",
                b"- canary",
                b"a: \"canary",
                b"{{ values.canary }}",
                b"canary\xff",
            ] {
                let bodies = BTreeMap::from([(secret("a"), Ok(Credential::new(Bytes::from_static(body), None)))]);
                let inspection = inspect(&spec(template, format, &from_secret()), &bodies);
                assert!(!format!("{:?}", inspection.findings()).contains("canary"), "{:?}", inspection.findings());
            }
        }
    }
}

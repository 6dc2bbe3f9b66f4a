//! An immutable revision of what a fleet offers, identified by the hash of its content. It contains everything that is
//! needed to compute the files of an agent from its attributes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bytes::Bytes;
use opamp::memory::decoded_json_bytes;
use opamp_operator_api::{
    remote_config::{ConfigFormat, TemplateMode},
    selector::AttributeSelector,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{
    base64_text,
    connection_settings::{CredentialUse, RevisionConnectionSettings, RevisionHeader, SourceReference},
    packages::{RevisionPackage, artifact_for, has_new_packages},
    template::dollar_signs::DollarSigns,
    yaml::Quoting,
};

/// Whether content that comes from Secrets may be offered.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum SecretContent {
    /// Agents connect over TLS or loopback, or an admin allowed secrets over plain text.
    Offered,
    /// Agents connect over plain text, so secrets would be readable on the network.
    #[default]
    Withheld,
}

/// Returns whether errors may quote a file or value of this origin.
#[must_use]
pub fn quoting(origin: ContentOrigin) -> Quoting {
    match origin {
        ContentOrigin::Inline | ContentOrigin::ConfigMap => Quoting::Allowed,
        ContentOrigin::Secret => Quoting::Forbidden,
    }
}

/// Maximum number of entries in a revision. `spec.remoteConfigs` of a fleet has the same limit.
pub const MAX_ENTRIES: usize = 64;

/// The version of the canonical form. A format that produces different bytes for the same revision needs a new version.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum CanonicalVersion {
    /// The only version.
    #[default]
    #[serde(rename = "opamp.dev/revision/v1")]
    V1,
}

/// What a fleet offers to its agents. Never changes after it is built. Its fields are declared in the order of the
/// canonical form.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Revision {
    /// The version of the canonical form.
    pub version: CanonicalVersion,
    /// One entry for each `RemoteConfig` of the fleet, in the order of the fleet's spec.
    pub entries: Vec<RevisionEntry>,
    /// The connection settings for the agents. `None` leaves their connection unchanged. Omitted if `None`, so
    /// that revisions without settings keep their hashes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub opamp: Option<RevisionConnectionSettings>,
    /// The packages. Omitted if empty, so that revisions without packages keep their hashes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<RevisionPackage>,
}

/// The files of one `RemoteConfig`, and the agents that receive them.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RevisionEntry {
    /// The name of the `RemoteConfig`.
    pub name: String,
    /// Selects the agents that receive the files. `None` selects all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<AttributeSelector>,
    /// Whether the files are templates.
    pub template: TemplateMode,
    /// The format that the files must have after rendering.
    pub format: ConfigFormat,
    /// The files, in the order of the `RemoteConfig`'s spec.
    pub files: Vec<RevisionFile>,
    /// The template variables under `values`, by name. Omitted if empty, so that revisions without values keep their
    /// hashes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub values: BTreeMap<String, RevisionValue>,
    /// What the templates print for a `$` in a value. It is a part of the revision, so that stored revisions keep their
    /// bytes after an upgrade. Omitted if no value needs an escape, so that such revisions keep their hashes.
    #[serde(default, skip_serializing_if = "DollarSigns::is_unchanged")]
    pub dollar_signs: DollarSigns,
}

impl RevisionEntry {
    /// Sets `dollar_signs` for the present values. Only a collector gives `$` a meaning.
    pub fn choose_dollar_signs(&mut self) {
        let has_dollar = self.values.values().any(|value| value.text.contains('$'));
        self.dollar_signs = match self.format {
            ConfigFormat::OpenTelemetryCollector if has_dollar => DollarSigns::Escaped,
            ConfigFormat::OpenTelemetryCollector | ConfigFormat::Opaque => DollarSigns::Unchanged,
        };
    }

    /// Describes the first file or value that comes from a Secret, if any.
    #[must_use]
    pub fn describe_secret_source(&self) -> Option<String> {
        let file = self.files.iter().find(|file| file.origin == ContentOrigin::Secret);
        let value = || self.values.iter().find(|(_, value)| value.origin == ContentOrigin::Secret);
        let file = file.map(|file| format!("file {:?}", file.name));
        file.or_else(|| value().map(|(name, _)| format!("value {name:?}")))
    }
}

/// The value of a template variable.
#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RevisionValue {
    /// The source of the text.
    pub origin: ContentOrigin,
    /// The text itself.
    pub text: String,
    /// The key of the Secret that the text comes from, so that the leader notices a new value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<SourceReference>,
}

impl fmt::Debug for RevisionValue {
    /// Omits the text because it may come from a Secret.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RevisionValue").field("origin", &self.origin).finish_non_exhaustive()
    }
}

/// One file of a revision.
#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RevisionFile {
    /// The name of the file: its key in `AgentConfigMap`.
    pub name: String,
    /// The MIME type that is sent to the agent. Empty if none is set.
    pub content_type: String,
    /// The role that is sent to the agent. Omitted if empty, so that revisions without roles keep their hashes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub role: String,
    /// The source of the body.
    pub origin: ContentOrigin,
    /// The content of the file, or its template.
    #[serde(with = "base64_text")]
    pub body: Bytes,
}

impl fmt::Debug for RevisionFile {
    /// Omits the body because it may come from a Secret.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RevisionFile").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The source of a file body or a template value.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum ContentOrigin {
    /// The `RemoteConfig` itself.
    Inline,
    /// A key of a ConfigMap.
    ConfigMap,
    /// A key of a Secret. Messages never quote it, and it is offered only if [`SecretContent`] allows it.
    Secret,
}

/// The content of one RemoteConfig, ConnectionSettings or AgentPackage. It is the same in all fleets that name the object.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct InputVersion {
    /// The kind and the name of the object, such as `RemoteConfig base`.
    pub object: String,
    digest: [u8; 32],
}

impl InputVersion {
    /// Identifies an object with this content.
    #[must_use]
    pub fn new(kind: &str, name: &str, content: &impl Serialize) -> Self {
        // Strings, lists and maps with string keys are always JSON.
        let json = serde_json::to_vec(content).unwrap_or_default();
        Self { object: format!("{kind} {name}"), digest: Sha256::digest(json).into() }
    }
}

/// The SHA-256 hash of a revision's canonical form.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct RevisionHash([u8; 32]);

impl RevisionHash {
    /// Hashes a canonical form.
    #[must_use]
    pub fn of(canonical: &[u8]) -> Self {
        Self(Sha256::digest(canonical).into())
    }

    /// Returns the first 10 hexadecimal digits. Printer columns, statuses and object names use this short form.
    #[must_use]
    pub fn short(&self) -> String {
        hex::encode(&self.0[..5])
    }
}

impl fmt::Display for RevisionHash {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for RevisionHash {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

/// Error returned when bytes cannot be decoded into a revision.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum CanonicalError {
    /// The bytes are not JSON or have a different structure. Omits the parser's message because it may quote content.
    #[error("it is not a revision, or comes from a newer version of the operator: line {line}, column {column}")]
    Malformed {
        /// Starts at 1.
        line: usize,
        /// Starts at 1.
        column: usize,
    },
    /// The revision has more entries than a fleet can reference.
    #[error("it has {0} entries, the limit is {MAX_ENTRIES}")]
    TooManyEntries(usize),
}

impl Revision {
    /// Returns the canonical form: JSON without whitespace, with fields in declaration order, map keys in sorted order
    /// and bodies in base64. Equal revisions produce equal bytes on every replica.
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "serialization cannot fail")]
    pub fn canonical(&self) -> Vec<u8> {
        #[expect(clippy::expect_used, reason = "strings, lists and maps with string keys are always JSON")]
        serde_json::to_vec(self).expect("a revision is JSON")
    }

    /// Returns the hash of the canonical form. This serializes the whole revision, so store the result if you need it
    /// twice.
    #[must_use]
    pub fn hash(&self) -> RevisionHash {
        RevisionHash::of(&self.canonical())
    }

    /// Parses the canonical form.
    pub fn from_canonical(canonical: &[u8]) -> Result<Self, CanonicalError> {
        let revision: Self = serde_json::from_slice(canonical)
            .map_err(|error| CanonicalError::Malformed { line: error.line(), column: error.column() })?;
        if revision.entries.len() > MAX_ENTRIES {
            return Err(CanonicalError::TooManyEntries(revision.entries.len()));
        }
        Ok(revision)
    }

    /// Returns all parts of the revision that refer to credentials.
    pub fn credential_uses(&self) -> impl Iterator<Item = CredentialUse<'_>> {
        let of_settings = self.opamp.iter().flat_map(RevisionConnectionSettings::credential_uses);
        of_settings.chain(self.packages.iter().flat_map(RevisionPackage::credential_uses))
    }

    /// Returns all references to credentials.
    pub fn references(&self) -> impl Iterator<Item = SourceReference> {
        self.credential_uses().flat_map(|it| it.references())
    }

    /// Returns the references to those credentials that agents get without a new revision.
    pub fn live_references(&self) -> impl Iterator<Item = SourceReference> {
        let copied: Vec<_> = self.own_headers().filter_map(RevisionHeader::reference).collect();
        self.references().filter(move |reference| !copied.contains(&reference))
    }

    /// Returns the headers of the connections for own telemetry.
    pub fn own_headers(&self) -> impl Iterator<Item = &RevisionHeader> {
        self.opamp.iter().flat_map(RevisionConnectionSettings::own_headers)
    }

    /// Returns the versions of the objects that the revision is made of. This serializes the whole revision.
    #[must_use]
    pub fn input_versions(&self) -> BTreeSet<InputVersion> {
        let mut versions = BTreeSet::new();
        for entry in &self.entries {
            // The selector belongs to the fleet.
            let content = RevisionEntry { selector: None, ..entry.clone() };
            versions.insert(InputVersion::new("RemoteConfig", &entry.name, &content));
        }
        versions.extend(self.opamp.iter().map(|it| InputVersion::new("ConnectionSettings", &it.name, it)));
        versions.extend(self.packages.iter().map(|it| InputVersion::new("AgentPackage", &it.name, it)));
        versions
    }

    /// Returns whether this revision has other packages for an agent than the previous one.
    pub fn has_new_packages<'a>(&self, previous: Option<&Self>, attribute: impl Fn(&str) -> Option<&'a str>) -> bool {
        has_new_packages(previous.map_or(&[], |it| &it.packages), &self.packages, attribute)
    }

    /// Returns why the agent with these attributes cannot get its prerequisites.
    pub fn prerequisite_fault<'a>(&self, attribute: impl Fn(&str) -> Option<&'a str>) -> Option<String> {
        self.packages.iter().find_map(|package| Some(artifact_for(package, &attribute).err()?.to_string()))
    }

    /// Returns the total size of all file bodies in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.entries.iter().flat_map(|entry| &entry.files).map(|file| file.body.len()).sum()
    }

    /// Returns the total size of the files and values from Secrets in bytes.
    #[must_use]
    pub fn secret_bytes(&self) -> usize {
        let files = self.entries.iter().flat_map(|entry| &entry.files).map(|file| (file.origin, file.body.len()));
        let values = self.entries.iter().flat_map(|entry| entry.values.values()).map(|it| (it.origin, it.text.len()));
        let from_secrets = files.chain(values).filter(|(origin, _)| *origin == ContentOrigin::Secret);
        let headers = self.own_headers().filter_map(|header| header.copy.as_ref());
        from_secrets.map(|(_, bytes)| bytes).chain(headers.map(|copy| copy.text.len())).sum()
    }

    /// Returns an upper bound of the memory of the revision in bytes. This serializes the whole revision.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        decoded_json_bytes(&self.canonical())
    }
}

#[cfg(test)]
mod tests {
    use opamp_operator_api::{
        connection_settings::SystemCas,
        selector::{AttributeOperator, AttributeRequirement},
    };

    use super::*;
    use crate::revisions::connection_settings::{
        HeaderValue, RevisionCertificate, RevisionConnection, RevisionHeader, RevisionProxy, RevisionTls,
        RevisionVerification, SourceReference,
    };

    fn file(name: &str, body: &'static [u8]) -> RevisionFile {
        RevisionFile {
            name: name.into(),
            content_type: "text/yaml".into(),
            role: String::new(),
            origin: ContentOrigin::Secret,
            body: Bytes::from_static(body),
        }
    }

    fn revision(attributes: &[(&str, &str)]) -> Revision {
        let selector = AttributeSelector {
            match_attributes: attributes.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
            match_expressions: vec![AttributeRequirement {
                key: "os.type".into(),
                operator: AttributeOperator::In,
                values: vec!["linux".into()],
            }],
        };
        Revision {
            entries: vec![RevisionEntry {
                name: "base".into(),
                selector: Some(selector),
                template: TemplateMode::Disabled,
                format: ConfigFormat::OpenTelemetryCollector,
                files: vec![file("collector.yaml", b"a: 1")],
                ..RevisionEntry::default()
            }],
            ..Revision::default()
        }
    }

    #[test]
    fn canonical_form_never_changes() {
        let canonical = String::from_utf8(revision(&[("b", "2"), ("a", "1")]).canonical()).unwrap();
        assert_eq!(
            canonical,
            concat!(
                r#"{"version":"opamp.dev/revision/v1","entries":[{"name":"base","selector":{"matchAttributes":{"#,
                r#""a":"1","b":"2"},"matchExpressions":[{"key":"os.type","operator":"In","values":["linux"]}]},"#,
                r#""template":"Disabled","format":"OpenTelemetryCollector","files":[{"name":"collector.yaml","#,
                r#""contentType":"text/yaml","origin":"Secret","body":"YTogMQ=="}]}]}"#,
            )
        );
    }

    #[test]
    fn canonical_form_contains_template_values_only_if_present() {
        let mut with = revision(&[]);
        let without = String::from_utf8(with.canonical()).unwrap();
        let value = RevisionValue { origin: ContentOrigin::Secret, text: "canary".into(), secret: None };
        with.entries[0].values.insert("token".into(), value);
        let canonical = String::from_utf8(with.canonical()).unwrap();
        let values = r#"],"values":{"token":{"origin":"Secret","text":"canary"}}}]}"#;
        assert_eq!(canonical, without.strip_suffix("]}]}").unwrap().to_owned() + values);
        assert_eq!(Revision::from_canonical(canonical.as_bytes()).as_ref(), Ok(&with));
        assert!(!format!("{with:?}").contains("canary"));
    }

    #[test]
    fn canonical_form_contains_connection_settings_only_if_present() {
        let mut with = revision(&[]);
        let before = with.canonical();
        with.opamp = Some(settings());
        let canonical = String::from_utf8(with.canonical()).unwrap();
        let entries = String::from_utf8(before).unwrap();
        let opamp = concat!(
            r#","opamp":{"name":"edge","endpoint":"wss://a","headers":[{"name":"X","literal":"1"},"#,
            r#"{"name":"Authorization","reference":{"kind":"Secret","name":"edge-token","key":"header"}}],"#,
            r#""certificate":{"secret":"client"},"tls":{"systemAuthorities":"Trusted","verification":"Required"},"#,
            r#""proxy":{"url":"127.0.0.1:8443"},"heartbeatSeconds":30}}"#,
        );
        assert_eq!(canonical, entries.trim_end_matches('}').to_owned() + opamp);
        assert_eq!(Revision::from_canonical(canonical.as_bytes()), Ok(with));
    }

    /// Settings with one field of each kind.
    fn settings() -> RevisionConnectionSettings {
        let secret = |name: &str, key: &str| SourceReference::secret(name, key);
        let header = |name: &str, value| RevisionHeader { name: name.into(), value, copy: None };
        RevisionConnectionSettings {
            name: "edge".into(),
            opamp: Some(RevisionConnection {
                endpoint: "wss://a".into(),
                headers: vec![
                    header("X", HeaderValue::Literal("1".into())),
                    header("Authorization", HeaderValue::Reference(secret("edge-token", "header"))),
                ],
                certificate: RevisionCertificate::Secret("client".into()),
                tls: Some(RevisionTls {
                    authorities: None,
                    system_authorities: SystemCas::Trusted,
                    min_version: None,
                    max_version: None,
                    cipher_suites: Vec::new(),
                    verification: RevisionVerification::Required,
                }),
                proxy: Some(RevisionProxy { url: "127.0.0.1:8443".into(), connect_headers: Vec::new() }),
            }),
            heartbeat_seconds: 30,
            ..RevisionConnectionSettings::default()
        }
    }

    #[test]
    fn map_insertion_order_does_not_change_the_revision_hash() {
        assert_eq!(revision(&[("a", "1"), ("b", "2")]).hash(), revision(&[("b", "2"), ("a", "1")]).hash());
    }

    #[test]
    fn any_change_visible_to_agents_changes_the_revision_hash() {
        type Change = fn(&mut RevisionEntry);
        let original = revision(&[("a", "1")]);
        let changes: [(&str, Change); 7] = [
            ("name", |entry| entry.name = "other".into()),
            ("selector", |entry| entry.selector = None),
            ("template", |entry| entry.template = TemplateMode::Jinja),
            ("format", |entry| entry.format = ConfigFormat::Opaque),
            ("file name", |entry| entry.files[0].name = String::new()),
            ("content type", |entry| entry.files[0].content_type = String::new()),
            ("body", |entry| entry.files[0].body = Bytes::from_static(b"a: 2")),
        ];
        for (case, change) in changes {
            let mut other = original.clone();
            change(&mut other.entries[0]);
            assert_ne!(other.hash(), original.hash(), "{case}");
        }
    }

    #[test]
    fn revision_round_trips_through_its_canonical_form() {
        let original = revision(&[("a", "1")]);
        assert_eq!(Revision::from_canonical(&original.canonical()), Ok(original));
    }

    #[test]
    fn rejects_an_invalid_canonical_form_without_quoting_it() {
        for bytes in [&b"canary"[..], br#"{"version":"canary","entries":[]}"#] {
            let error = Revision::from_canonical(bytes).unwrap_err();
            assert!(matches!(error, CanonicalError::Malformed { line: 1, .. }), "{error}");
            assert!(!format!("{error} {error:?}").contains("canary"), "{error}");
        }
        let many = Revision { entries: vec![revision(&[]).entries.remove(0); MAX_ENTRIES + 1], ..Revision::default() };
        assert_eq!(Revision::from_canonical(&many.canonical()), Err(CanonicalError::TooManyEntries(65)));
    }

    #[test]
    fn short_revision_hash_has_ten_digits() {
        assert_eq!(RevisionHash::of(b"").short(), "e3b0c44298");
    }

    #[test]
    fn debug_output_hides_file_bodies() {
        let shown = format!(
            "{:?}",
            Revision {
                entries: vec![RevisionEntry {
                    files: vec![file("token", b"canary")],
                    ..revision(&[]).entries[0].clone()
                }],
                ..Revision::default()
            }
        );
        assert!(!shown.contains("canary") && !shown.contains("99, 97"), "{shown}");
    }
}

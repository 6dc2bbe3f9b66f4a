//! Converts an effective configuration into an immutable Secret that is named after its redacted content and owned by
//! the fleet.
//!
//! Each file has its own key and is stored as plain text, so that users can read it with `kubectl get secret -o yaml`
//! or `kubectl describe`.

use std::collections::BTreeMap;

use k8s_openapi::{
    ByteString,
    api::core::v1::Secret,
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use kube::{Resource, ResourceExt, core::PartialObjectMeta};
use opamp::{offers::OfferHash, reports::EffectiveConfigText};
use opamp_operator_api::{FLEET_LABEL, ObjectKey, agent::NotStored, agent_fleet::AgentFleet};
use opamp_operator_core::{
    fleets::FleetEntry,
    revisions::{
        revision_secret::{MANAGED_BY, MANAGED_BY_LABEL},
        secret_redactor::{self, SecretRedactor},
    },
};

use super::redaction::redact;

/// The type of the Secrets that hold effective configurations.
pub const EFFECTIVE_CONFIG_TYPE: &str = "opamp.dev/effective-config";
/// Annotation with the full hash of the content, for clients that watch only metadata.
pub const HASH_ANNOTATION: &str = "opamp.dev/effective-config-hash";
/// Annotation with the original names of files whose names are not valid keys: a JSON object that maps keys to names.
pub const FILES_ANNOTATION: &str = "opamp.dev/file-names";

/// Maximum size of a text that is stored, in bytes as the agent reports it.
pub const MAX_BYTES: usize = 256 << 10;
/// Maximum size after redaction in bytes. Redaction marks can be longer than the secrets that they replace. A text that
/// grows beyond this limit was crafted to do so.
const MAX_REDACTED: usize = 2 * MAX_BYTES;
/// Maximum number of files in a text.
const MAX_FILES: usize = 64;
/// Maximum total length of all file names in bytes. The names go into an annotation.
const MAX_NAMES: usize = 16 << 10;
/// Maximum length of a key. The API server allows 253 characters; the difference is for characters that make keys
/// unique.
const MAX_KEY_CHARS: usize = 180;

/// A redacted text, ready to be stored. Does not implement `Debug`, because the content may contain secrets that were
/// not recognized.
#[derive(Clone, PartialEq)]
pub struct RedactedConfig {
    /// The namespace and name of the Secret.
    pub(super) key: ObjectKey,
    /// The hash of the redacted content as 64 hexadecimal digits.
    pub(super) hash: String,
    /// The Secret to write.
    pub(super) secret: Secret,
    /// The total size of the redacted files in bytes.
    pub(super) size: usize,
}

impl RedactedConfig {
    /// Redacts a configuration that an agent of `fleet` reports. `secrets` are those that may occur in it.
    pub fn of(text: &EffectiveConfigText, fleet: &FleetEntry, secrets: &[&SecretRedactor]) -> Result<Self, NotStored> {
        let size: usize = text.files.values().map(|file| file.body.len()).sum();
        let names: usize = text.files.keys().map(String::len).sum();
        if size > MAX_BYTES || text.files.len() > MAX_FILES || names > MAX_NAMES {
            return Err(NotStored::TooLarge);
        }
        let mut files = BTreeMap::new();
        let mut size = 0;
        for (name, file) in &text.files {
            let body = std::str::from_utf8(&file.body).map_err(|_| NotStored::NotYaml)?;
            let body = redact(body, secrets, MAX_REDACTED - size)?;
            size += body.len();
            files.insert(secret_redactor::redact(secrets, name).into_owned(), body);
        }
        Ok(Self::new(files, fleet, size))
    }

    fn new(files: BTreeMap<String, String>, fleet: &FleetEntry, size: usize) -> Self {
        let parts = files.iter().map(|(name, body)| (name.as_str(), "", body.as_bytes()));
        let hash = OfferHash::of_files(parts).to_string();
        let name = format!("{}{}", name_prefix(&fleet.uid), &hash[..10]);
        let mut data = BTreeMap::new();
        let mut renamed = BTreeMap::new();
        for (name, body) in files {
            let mut key = valid_key(&name);
            while data.contains_key(&key) {
                key.push('_');
            }
            if key != name {
                renamed.insert(key.clone(), name);
            }
            data.insert(key, ByteString(body.into_bytes()));
        }
        let mut annotations = BTreeMap::from([(HASH_ANNOTATION.to_owned(), hash.clone())]);
        if !renamed.is_empty() {
            annotations.insert(FILES_ANNOTATION.into(), serde_json::json!(renamed).to_string());
        }
        let secret = Secret {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                namespace: Some(fleet.namespace.clone()),
                labels: Some(BTreeMap::from([
                    (FLEET_LABEL.into(), fleet.name.clone()),
                    (MANAGED_BY_LABEL.into(), MANAGED_BY.into()),
                ])),
                annotations: Some(annotations),
                owner_references: Some(vec![owner(fleet)]),
                ..ObjectMeta::default()
            },
            type_: Some(EFFECTIVE_CONFIG_TYPE.into()),
            immutable: Some(true),
            data: Some(data),
            ..Secret::default()
        };
        Self { key: ObjectKey::new(&fleet.namespace, name), hash, secret, size }
    }
}

#[cfg(test)]
impl RedactedConfig {
    /// Returns the same text with the name that it has in a fleet with another UID.
    pub(super) fn of_another_fleet(&self, fleet_uid: &str) -> Self {
        let name = format!("{}{}", name_prefix(fleet_uid), &self.hash[..10]);
        let mut config = self.clone();
        config.key.name.clone_from(&name);
        config.secret.metadata.name = Some(name);
        config
    }
}

/// Returns the name prefix of a fleet's Secrets.
#[must_use]
pub fn name_prefix(fleet_uid: &str) -> String {
    let fleet: String = fleet_uid.chars().filter(|character| *character != '-').take(8).collect();
    format!("opamp-effective-{fleet}-")
}

/// Returns the part of a Secret's name that all Secrets of the same fleet share.
#[must_use]
pub fn fleet_prefix(name: &str) -> &str {
    name.rfind('-').map_or(name, |end| &name[..=end])
}

fn owner(fleet: &FleetEntry) -> OwnerReference {
    OwnerReference {
        api_version: AgentFleet::api_version(&()).into_owned(),
        kind: AgentFleet::kind(&()).into_owned(),
        name: fleet.name.clone(),
        uid: fleet.uid.clone(),
        controller: Some(true),
        block_owner_deletion: None,
    }
}

/// Returns a valid key for a file name. Valid characters are letters, digits, `-`, `_` and `.`.
fn valid_key(name: &str) -> String {
    let is_valid = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    let letters = name.chars().take(MAX_KEY_CHARS);
    let key: String = letters.map(|letter| if is_valid(letter) { letter } else { '_' }).collect();
    match key.as_str() {
        "" => "config".into(),
        dots if dots == "." || dots.starts_with("..") => format!("_{dots}"),
        _ => key,
    }
}

/// The metadata of a Secret that holds an effective configuration.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EffectiveConfigSecret {
    /// The namespace and name of the Secret.
    pub key: ObjectKey,
    /// The `resourceVersion` of the Secret, a precondition for its deletion.
    pub version: String,
    /// The full hash of the content, according to the annotation.
    pub hash: String,
}

impl EffectiveConfigSecret {
    /// Reads the metadata of a Secret. The hash is empty if the Secret was not created from a [`RedactedConfig`].
    #[must_use]
    pub fn of(secret: &PartialObjectMeta<Secret>) -> Self {
        Self {
            key: ObjectKey::of(secret),
            version: secret.resource_version().unwrap_or_default(),
            hash: secret.annotations().get(HASH_ANNOTATION).cloned().unwrap_or_default(),
        }
    }
}

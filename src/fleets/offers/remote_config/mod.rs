//! Computes the encoded offers of a revision. Agents that receive the same files share one offer.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use minijinja::Value;
use opamp::{
    InstanceUid,
    messages::{AgentConfigFile, AgentConfigMap, AgentRemoteConfig, ServerToAgent},
    offers::{EncodedOffer, OfferHash},
    reports::Attributes,
};
use prost::Message;

use super::cache::{OfferCache, OfferInputs, hash_agent};
use crate::{
    api::{
        remote_config::{ConfigFormat, TemplateMode},
        selector::AttributeSelector,
    },
    revisions::{
        connection_settings::RevisionConnectionSettings,
        revision::{MAX_ENTRIES, Revision, RevisionEntry, RevisionFile, RevisionHash, SecretContent, quoting},
        secret_redactor::SecretRedactor,
        template::{Template, TemplateError, agent_value},
        validation::collector_config::RequiredComponent,
        yaml::{self, Quoting},
    },
};

const _: () = assert!(MAX_ENTRIES <= 64, "`OfferInputs::entries` has one bit for each entry of a revision");

/// Maximum size of the files of one agent in bytes: half of the 64 MiB that OpAMP 0.19 allows for a message. A revision
/// is smaller, so only templates can exceed it.
const SIZE_LIMIT: usize = 32 << 20;

/// Error returned when an agent cannot be offered its files. The agent keeps its current configuration; other agents
/// are not affected.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum OfferError {
    /// A template fails for the agent's attributes, or renders to invalid YAML. Contains the file, the error and its
    /// location.
    #[error("{0}")]
    Template(String),
    /// The agent would receive two files with the same name, or a file with an empty name next to another file.
    #[error("the file name {0:?} is not unique, or another file has an empty name")]
    FileNameClash(String),
    /// This file or value comes from a Secret, but agents connect without TLS.
    #[error("the {0} comes from a Secret, but agents connect without TLS")]
    SecretsNeedTls(String),
}

/// The offer of a revision for one agent, or `Ok(None)` if the revision has no files for it.
pub type OfferResult = Result<Option<Arc<EncodedOffer>>, OfferError>;

/// A revision with compiled templates and the offers that agents currently have.
pub struct LoadedRevision {
    hash: RevisionHash,
    entries: Vec<LoadedEntry>,
    settings: Option<Arc<RevisionConnectionSettings>>,
    without_files: Revision,
    secrets: SecretRedactor,
    offers: OfferCache,
}

struct LoadedEntry {
    entry: RevisionEntry,
    /// The compiled files, in the order of the entry. Empty if the files are not templates.
    templates: Vec<Result<Template, TemplateError>>,
    values: Value,
    /// The components that the files need, unless they are templates.
    components: OnceLock<Vec<RequiredComponent>>,
    /// Whether errors may quote the template values.
    quoting: Quoting,
}

impl fmt::Debug for LoadedRevision {
    /// Omits the content because it may come from Secrets.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("LoadedRevision").field("hash", &self.hash).finish_non_exhaustive()
    }
}

impl PartialEq for LoadedRevision {
    /// Compares only the hashes, because they cover the whole content.
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash
    }
}

impl LoadedRevision {
    /// Compiles the templates of a revision. `hash` must be the revision's own hash.
    #[must_use]
    pub fn new(hash: RevisionHash, revision: Revision) -> Self {
        let secrets = SecretRedactor::of(&revision);
        Self {
            hash,
            entries: revision.entries.into_iter().map(LoadedEntry::new).collect(),
            settings: revision.opamp.clone().map(Arc::new),
            without_files: Revision { entries: Vec::new(), ..revision },
            secrets,
            offers: OfferCache::default(),
        }
    }

    /// Returns the hash of the revision.
    #[must_use]
    pub fn hash(&self) -> RevisionHash {
        self.hash
    }

    /// Returns the RemoteConfigs of the revision.
    pub fn entries(&self) -> impl Iterator<Item = &RevisionEntry> {
        self.entries.iter().map(|loaded| &loaded.entry)
    }

    /// Returns the OpAMP connection settings. With `None`, agents keep their current connection.
    #[must_use]
    pub fn settings(&self) -> Option<&Arc<RevisionConnectionSettings>> {
        self.settings.as_ref()
    }

    /// Returns all parts of the revision except its files.
    #[must_use]
    pub fn without_files(&self) -> &Revision {
        &self.without_files
    }

    /// Returns the components that the collector configurations of one agent need.
    pub fn required_components(&self, uid: &InstanceUid, attributes: &Attributes) -> Vec<RequiredComponent> {
        let entries = self.entries.iter().filter(|loaded| loaded.entry.format == ConfigFormat::OpenTelemetryCollector);
        entries
            .filter(|loaded| loaded.selects(attributes))
            .flat_map(|loaded| loaded.components(uid, attributes))
            .collect()
    }

    /// Returns a redactor for the revision's content that comes from Secrets.
    #[must_use]
    pub fn secrets(&self) -> &SecretRedactor {
        &self.secrets
    }

    /// Returns the offer for one agent. Equal attributes produce equal bytes on every replica.
    pub fn offer(&self, uid: &InstanceUid, attributes: &Attributes, secrets: SecretContent) -> OfferResult {
        let (mut selected, mut entries) = (0_u64, Vec::new());
        for (index, loaded) in (0_u32..).zip(&self.entries) {
            if loaded.selects(attributes) {
                selected |= 1_u64.checked_shl(index).unwrap_or_default();
                entries.push(loaded);
            }
        }
        if secrets == SecretContent::Withheld
            && let Some(source) = entries.iter().find_map(|loaded| loaded.entry.describe_secret_source())
        {
            return Err(OfferError::SecretsNeedTls(source));
        }
        let has_templates = entries.iter().any(|loaded| !loaded.templates.is_empty());
        let inputs = OfferInputs { entries: selected, agent: has_templates.then(|| hash_agent(uid, attributes)) };
        self.offers.get_or_compute(inputs, || encode(&entries, uid, attributes))
    }
}

impl LoadedEntry {
    fn new(entry: RevisionEntry) -> Self {
        let compile =
            |file: &RevisionFile| Template::compile(&String::from_utf8_lossy(&file.body), quoting(file.origin));
        let values = entry.values.iter().map(|(name, value)| (name.clone(), value.text.clone()));
        Self {
            templates: match entry.template {
                TemplateMode::Disabled => Vec::new(),
                TemplateMode::Jinja => entry.files.iter().map(compile).collect(),
            },
            values: values.collect::<BTreeMap<_, _>>().into(),
            quoting: entry.values.values().map(|value| quoting(value.origin)).max().unwrap_or(Quoting::Allowed),
            components: OnceLock::new(),
            entry,
        }
    }

    fn selects(&self, attributes: &Attributes) -> bool {
        let matches = |selector: &AttributeSelector| selector.matches(|key| attributes.get(key));
        self.entry.selector.as_ref().is_none_or(matches)
    }

    fn components(&self, uid: &InstanceUid, attributes: &Attributes) -> Vec<RequiredComponent> {
        let of_file = |(index, file): (usize, &RevisionFile)| {
            let body = self.render(index, file, uid, attributes).unwrap_or_default();
            RequiredComponent::all_in(&body, quoting(file.origin).max(self.quoting))
        };
        let parse = || self.entry.files.iter().enumerate().flat_map(of_file).collect();
        if self.templates.is_empty() { self.components.get_or_init(parse).clone() } else { parse() }
    }

    /// Returns the body of a file for one agent. `index` is the position of the file in the entry.
    fn render(
        &self,
        index: usize,
        file: &RevisionFile,
        uid: &InstanceUid,
        attributes: &Attributes,
    ) -> Result<Bytes, OfferError> {
        let Some(template) = self.templates.get(index) else { return Ok(file.body.clone()) };
        let failed = |fault: String| {
            OfferError::Template(format!("RemoteConfig {}, file {:?}{fault}", self.entry.name, file.name))
        };
        let rendered = template
            .as_ref()
            .map_err(Clone::clone)
            .and_then(|template| template.render(&agent_value(uid, attributes), &self.values, self.quoting))
            .map_err(|error| failed(format!(": {error}")))?;
        if self.entry.format == ConfigFormat::OpenTelemetryCollector {
            yaml::read(&rendered, quoting(file.origin).max(self.quoting))
                .map_err(|error| failed(format!(" as rendered for this agent: {error}")))?;
        }
        Ok(rendered.into())
    }
}

fn encode(
    entries: &[&LoadedEntry],
    uid: &InstanceUid,
    attributes: &Attributes,
) -> Result<Option<EncodedOffer>, OfferError> {
    let (mut config_map, mut size) = (BTreeMap::new(), 0);
    for loaded in entries {
        for (index, file) in loaded.entry.files.iter().enumerate() {
            let body = loaded.render(index, file, uid, attributes)?;
            size += body.len();
            if size > SIZE_LIMIT {
                return Err(OfferError::Template(format!("the rendered files have more than {SIZE_LIMIT} bytes")));
            }
            let content = AgentConfigFile { body, content_type: file.content_type.clone(), role: file.role.clone() };
            if config_map.insert(file.name.clone(), content).is_some() {
                return Err(OfferError::FileNameClash(file.name.clone()));
            }
        }
    }
    if config_map.is_empty() {
        // Never send an empty map, because it makes a supervisor stop its collector.
        return Ok(None);
    }
    if config_map.len() > 1 && config_map.contains_key("") {
        return Err(OfferError::FileNameClash(String::new()));
    }
    let hash = OfferHash::of_files_with_roles(
        config_map.iter().map(|(name, file)| ((&**name, &*file.content_type, &*file.body), &*file.role)),
    );
    let remote_config = AgentRemoteConfig {
        config: Some(AgentConfigMap { config_map }),
        config_hash: Bytes::copy_from_slice(hash.as_bytes()),
    };
    let message = ServerToAgent { remote_config: Some(remote_config), ..ServerToAgent::default() };
    Ok(Some(EncodedOffer { hash, encoded: message.encode_to_vec().into(), heartbeat: None }))
}

#[cfg(test)]
mod tests;

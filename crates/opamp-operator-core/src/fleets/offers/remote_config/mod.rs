//! Computes the encoded offers of a revision. Agents that receive the same files share one offer.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, mem,
    sync::Arc,
};

use bytes::Bytes;
use minijinja::Value;
use opamp::{
    InstanceUid,
    memory::{MemoryAccount, OverBudget, Reservation},
    messages::{AgentConfigFile, AgentConfigMap, AgentRemoteConfig, ServerToAgent},
    offers::{EncodedOffer, OfferHash},
    reports::Attributes,
};
use opamp_operator_api::{
    remote_config::{ConfigFormat, TemplateMode},
    selector::AttributeSelector,
};
use prost::Message;
use sha2::{Digest as _, Sha256};

use super::cache::{SharedOffers, WeakMap};
use crate::revisions::{
    connection_settings::RevisionConnectionSettings,
    revision::{
        InputVersion, MAX_ENTRIES, Revision, RevisionEntry, RevisionFile, RevisionHash, SecretContent, quoting,
    },
    secret_redactor::SecretRedactor,
    template::{MAX_RENDERED, Template, TemplateError, agent_value, texts_value},
    validation::collector_config::RequiredComponent,
    yaml::{self, Quoting},
};

const _: () = assert!(MAX_ENTRIES <= 64, "`FilesKey::entries` has one bit for each entry of a revision");

/// The memory of one required component in bytes.
const COMPONENT_BYTES: usize = 128;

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
    /// The credential of the agent has too much memory already.
    #[error("the files for this agent do not fit, because its credential has too many: {0}")]
    OverBudget(OverBudget),
}

/// The offer of a revision for one agent, or `Ok(None)` if the revision has no files for it.
pub type OfferResult = Result<Option<Arc<EncodedOffer>>, OfferError>;

/// What a revision has for one agent. Its assignment keeps it, so that nothing is rendered twice.
#[derive(Debug)]
pub struct AgentFiles {
    key: FilesKey,
    /// The offer, or why there is none.
    pub offer: OfferResult,
    /// The components that the collector configurations need.
    pub components: Vec<RequiredComponent>,
    /// Pays for `components`. The offer has its own reservation.
    _reservation: Reservation,
}

impl AgentFiles {
    /// Returns the hash of the offer, if there is one.
    #[must_use]
    pub fn offer_hash(&self) -> Option<OfferHash> {
        Some(self.offer.as_ref().ok()?.as_ref()?.hash)
    }
}

/// Everything that determines the files of an agent.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct FilesKey {
    revision: RevisionHash,
    /// The entries of the revision that select the agent, as a bit set.
    entries: u64,
    /// The result of [`hash_agent`]. `None` if the entries have no templates.
    agent: Option<[u8; 32]>,
}

/// A revision with compiled templates and the offers that agents currently have.
pub struct LoadedRevision {
    hash: RevisionHash,
    entries: Vec<LoadedEntry>,
    settings: Option<Arc<RevisionConnectionSettings>>,
    without_files: Revision,
    inputs: BTreeSet<InputVersion>,
    secrets: SecretRedactor,
    /// The files without templates, which many agents have in common.
    common_files: WeakMap<FilesKey, AgentFiles>,
    /// Templates often produce the same files for many agents. All these agents share one offer.
    offers: SharedOffers,
    reservation: Reservation,
}

struct LoadedEntry {
    entry: RevisionEntry,
    /// The compiled files, in the order of the entry. Empty if the files are not templates.
    templates: Vec<Result<Template, TemplateError>>,
    values: Value,
    /// The components that the files need, unless they are templates.
    components: Vec<RequiredComponent>,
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
    /// Like [`Self::load`], without a limit on memory.
    #[must_use]
    #[expect(clippy::expect_used, clippy::missing_panics_doc, reason = "an unlimited budget refuses nothing")]
    pub fn new(hash: RevisionHash, revision: Revision) -> Self {
        Self::load(hash, revision, MemoryAccount::unlimited().empty()).expect("memory")
    }

    /// Compiles the templates of a revision, which can take seconds. `hash` must be the revision's own hash. `reservation`
    /// has paid for the revision itself, and grows by what is derived from it.
    pub fn load(hash: RevisionHash, mut revision: Revision, reservation: Reservation) -> Result<Self, OverBudget> {
        let secrets = SecretRedactor::of(&revision);
        let inputs = revision.input_versions();
        let entries = mem::take(&mut revision.entries);
        let mut loaded = Self {
            hash,
            entries: Vec::new(),
            settings: revision.opamp.clone().map(Arc::new),
            without_files: revision,
            inputs,
            secrets,
            common_files: WeakMap::default(),
            offers: SharedOffers::default(),
            reservation,
        };
        loaded.reservation.grow(loaded.secrets.memory_bytes() + loaded.without_files.memory_bytes())?;
        for entry in entries.into_iter().map(LoadedEntry::new) {
            loaded.reservation.grow(entry.derived_bytes())?;
            loaded.entries.push(entry);
        }
        Ok(loaded)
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

    /// Returns the whole revision. The files share their bytes with this one.
    #[must_use]
    pub fn to_revision(&self) -> Revision {
        Revision { entries: self.entries().cloned().collect(), ..self.without_files.clone() }
    }

    /// Returns the versions of the objects that the revision is made of.
    #[must_use]
    pub fn inputs(&self) -> &BTreeSet<InputVersion> {
        &self.inputs
    }

    /// Returns a redactor for the revision's content that comes from Secrets.
    #[must_use]
    pub fn secrets(&self) -> &SecretRedactor {
        &self.secrets
    }

    /// Returns the offer for one agent, without a limit on memory.
    pub fn offer(&self, uid: &InstanceUid, attributes: &Attributes, secrets: SecretContent) -> OfferResult {
        self.render(uid, attributes, secrets, &MemoryAccount::unlimited()).offer
    }

    /// Returns the files of an agent if no work is needed: `known` are the right ones, or another agent has them.
    #[must_use]
    pub fn known_files<'a>(
        &self,
        uid: &InstanceUid,
        attributes: &Attributes,
        mut known: impl Iterator<Item = &'a Arc<AgentFiles>>,
    ) -> Option<Arc<AgentFiles>> {
        let key = self.key(uid, attributes);
        known.find(|files| files.key == key).cloned().or_else(|| self.common_files.get(&key))
    }

    /// Returns whether [`Self::files`] takes less than a millisecond for this agent.
    #[must_use]
    pub fn is_quick(&self, attributes: &Attributes) -> bool {
        const QUICK_BYTES: usize = 64 << 10;
        let files = self.selected(attributes).flat_map(|loaded| &loaded.entry.files);
        !self.has_templates(attributes) && files.map(|file| file.body.len()).sum::<usize>() <= QUICK_BYTES
    }

    /// Creates the files of an agent, and shares them with other agents. `account` pays for what is new.
    #[must_use]
    pub fn files(
        &self,
        uid: &InstanceUid,
        attributes: &Attributes,
        secrets: SecretContent,
        account: &MemoryAccount,
    ) -> Arc<AgentFiles> {
        let files = Arc::new(self.render_into(&self.offers, (uid, attributes), secrets, account));
        if files.key.agent.is_none() && files.offer.is_ok() {
            self.common_files.insert(files.key, &files);
        }
        files
    }

    /// Creates the files of an agent for the caller alone. Equal attributes produce equal bytes on every replica.
    #[must_use]
    pub fn render(
        &self,
        uid: &InstanceUid,
        attributes: &Attributes,
        secrets: SecretContent,
        account: &MemoryAccount,
    ) -> AgentFiles {
        self.render_into(&SharedOffers::default(), (uid, attributes), secrets, account)
    }

    fn render_into(
        &self,
        offers: &SharedOffers,
        (uid, attributes): (&InstanceUid, &Attributes),
        secrets: SecretContent,
        account: &MemoryAccount,
    ) -> AgentFiles {
        let key = self.key(uid, attributes);
        // A client that has used up its share can still get what its agents have in common.
        let reserve =
            |bytes| if key.agent.is_some() { account.reserve(bytes) } else { account.reserve_in_transit(bytes) };
        let paid = self.collect_files(uid, attributes, secrets).and_then(|rendered| {
            let offer = encode(rendered.files)?.map(|offer| offers.share(offer, reserve));
            let offer = offer.transpose().map_err(OfferError::OverBudget)?;
            let reservation = reserve(COMPONENT_BYTES * rendered.components.len()).map_err(OfferError::OverBudget)?;
            Ok(AgentFiles { key, offer: Ok(offer), components: rendered.components, _reservation: reservation })
        });
        paid.unwrap_or_else(|error| AgentFiles {
            key,
            offer: Err(error),
            components: Vec::new(),
            _reservation: account.empty(),
        })
    }

    fn collect_files(
        &self,
        uid: &InstanceUid,
        attributes: &Attributes,
        secrets: SecretContent,
    ) -> Result<RenderedFiles, OfferError> {
        if secrets == SecretContent::Withheld
            && let Some(source) = self.selected(attributes).find_map(|loaded| loaded.entry.describe_secret_source())
        {
            return Err(OfferError::SecretsNeedTls(source));
        }
        let agent = agent_value(uid, attributes);
        let mut rendered = RenderedFiles::default();
        for loaded in self.selected(attributes) {
            loaded.add_files(&agent, &mut rendered)?;
        }
        rendered.components.shrink_to_fit();
        Ok(rendered)
    }

    fn selected(&self, attributes: &Attributes) -> impl Iterator<Item = &LoadedEntry> {
        self.entries.iter().filter(|loaded| loaded.selects(attributes))
    }

    fn has_templates(&self, attributes: &Attributes) -> bool {
        self.selected(attributes).any(|loaded| !loaded.templates.is_empty())
    }

    fn key(&self, uid: &InstanceUid, attributes: &Attributes) -> FilesKey {
        let selected = (0_u32..).zip(&self.entries).filter(|(_, loaded)| loaded.selects(attributes));
        let entries = selected.fold(0, |bits, (index, _)| bits | 1_u64.checked_shl(index).unwrap_or_default());
        FilesKey {
            revision: self.hash,
            entries,
            agent: self.has_templates(attributes).then(|| hash_agent(uid, attributes)),
        }
    }
}

/// Hashes everything that templates can use: the agent's UID and its attributes.
fn hash_agent(uid: &InstanceUid, attributes: &Attributes) -> [u8; 32] {
    let mut digest = Sha256::new_with_prefix(uid.as_bytes());
    for map in [&attributes.identifying, &attributes.non_identifying] {
        digest.update(map.pairs().len().to_be_bytes());
        for text in map.pairs().flat_map(|(key, value)| [key, value]) {
            digest.update(text.len().to_be_bytes());
            digest.update(text);
        }
    }
    digest.finalize().into()
}

/// The files of one agent so far.
#[derive(Default)]
struct RenderedFiles {
    files: BTreeMap<String, AgentConfigFile>,
    components: Vec<RequiredComponent>,
    /// The size of those files that come from templates.
    template_bytes: usize,
}

impl LoadedEntry {
    fn new(entry: RevisionEntry) -> Self {
        let compile = |file: &RevisionFile| {
            Template::compile_with(&String::from_utf8_lossy(&file.body), quoting(file.origin), entry.dollar_signs)
        };
        let components_of = |file: &RevisionFile| {
            let config = yaml::read(&String::from_utf8_lossy(&file.body), Quoting::Forbidden).ok().flatten();
            RequiredComponent::all_in(&config.unwrap_or_default(), quoting(file.origin))
        };
        let (templates, components) = match (entry.template, entry.format) {
            (TemplateMode::Jinja, _) => (entry.files.iter().map(compile).collect(), Vec::new()),
            (TemplateMode::Disabled, ConfigFormat::Opaque) => (Vec::new(), Vec::new()),
            (TemplateMode::Disabled, ConfigFormat::OpenTelemetryCollector) => {
                (Vec::new(), entry.files.iter().flat_map(components_of).collect())
            }
        };
        Self {
            templates,
            values: texts_value(entry.values.iter().map(|(name, value)| (name.clone(), value.text.clone()))),
            quoting: entry.values.values().map(|value| quoting(value.origin)).max().unwrap_or(Quoting::Allowed),
            components,
            entry,
        }
    }

    /// Returns the memory of all fields but the entry itself, in bytes.
    fn derived_bytes(&self) -> usize {
        let templates: usize = self.templates.iter().flatten().map(Template::memory_bytes).sum();
        let values: usize = self.entry.values.values().map(|value| value.text.len()).sum();
        templates + values + COMPONENT_BYTES * self.components.len()
    }

    fn selects(&self, attributes: &Attributes) -> bool {
        let matches = |selector: &AttributeSelector| selector.matches(|key| attributes.get(key));
        self.entry.selector.as_ref().is_none_or(matches)
    }

    fn add_files(&self, agent: &Value, rendered: &mut RenderedFiles) -> Result<(), OfferError> {
        rendered.components.extend_from_slice(&self.components);
        for (index, file) in self.entry.files.iter().enumerate() {
            let body = match self.templates.get(index) {
                Some(template) => self.render(template, file, agent, rendered)?,
                None => file.body.clone(),
            };
            let content = AgentConfigFile { body, content_type: file.content_type.clone(), role: file.role.clone() };
            if rendered.files.insert(file.name.clone(), content).is_some() {
                return Err(OfferError::FileNameClash(file.name.clone()));
            }
        }
        Ok(())
    }

    /// Returns the body of a template for one agent, and adds its size and its components to `rendered`.
    fn render(
        &self,
        template: &Result<Template, TemplateError>,
        file: &RevisionFile,
        agent: &Value,
        rendered: &mut RenderedFiles,
    ) -> Result<Bytes, OfferError> {
        let failed = |fault: String| {
            OfferError::Template(format!("RemoteConfig {}, file {:?}{fault}", self.entry.name, file.name))
        };
        let text = template
            .as_ref()
            .map_err(Clone::clone)
            .and_then(|template| template.render(agent, &self.values, self.quoting))
            .map_err(|error| failed(format!(": {error}")))?;
        rendered.template_bytes += text.len();
        if rendered.template_bytes > MAX_RENDERED {
            return Err(failed(format!(
                ": together with the other templates, it renders to more than {MAX_RENDERED} bytes"
            )));
        }
        if self.entry.format == ConfigFormat::OpenTelemetryCollector {
            let quoting = quoting(file.origin).max(self.quoting);
            let config =
                yaml::read(&text, quoting).map_err(|error| failed(format!(" as rendered for this agent: {error}")))?;
            rendered.components.extend(RequiredComponent::all_in(&config.unwrap_or_default(), quoting));
        }
        Ok(text.into())
    }
}

fn encode(config_map: BTreeMap<String, AgentConfigFile>) -> Result<Option<EncodedOffer>, OfferError> {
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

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
        packages::RevisionPackage,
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
    packages: Vec<RevisionPackage>,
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
            settings: revision.opamp.map(Arc::new),
            packages: revision.packages,
            secrets,
            offers: OfferCache::default(),
        }
    }

    /// Returns the hash of the revision.
    #[must_use]
    pub fn hash(&self) -> RevisionHash {
        self.hash
    }

    /// Returns the OpAMP connection settings. With `None`, agents keep their current connection.
    #[must_use]
    pub fn settings(&self) -> Option<&Arc<RevisionConnectionSettings>> {
        self.settings.as_ref()
    }

    /// Returns the packages. Without any, agents keep the packages that they have.
    #[must_use]
    pub fn packages(&self) -> &[RevisionPackage] {
        &self.packages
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
mod tests {
    use opamp::reports::AttributeMap;
    use sha2::{Digest, Sha256};

    use super::*;
    use crate::revisions::revision::{ContentOrigin, RevisionValue};

    fn file(name: &str, body: &str) -> RevisionFile {
        RevisionFile {
            name: name.into(),
            content_type: "text/yaml".into(),
            role: String::new(),
            origin: ContentOrigin::Inline,
            body: body.to_owned().into(),
        }
    }

    fn entry(name: &str, selects: &str, files: Vec<RevisionFile>) -> RevisionEntry {
        let selector = (!selects.is_empty()).then(|| AttributeSelector {
            match_attributes: BTreeMap::from([("os.type".into(), selects.into())]),
            ..AttributeSelector::default()
        });
        RevisionEntry {
            name: name.into(),
            selector,
            template: TemplateMode::Disabled,
            format: ConfigFormat::Opaque,
            files,
            ..RevisionEntry::default()
        }
    }

    fn jinja(name: &str, body: &str) -> RevisionEntry {
        RevisionEntry {
            template: TemplateMode::Jinja,
            format: ConfigFormat::OpenTelemetryCollector,
            ..entry(name, "", vec![file("collector.yaml", body)])
        }
    }

    fn loaded(entries: Vec<RevisionEntry>) -> LoadedRevision {
        let revision = Revision { entries, ..Revision::default() };
        LoadedRevision::new(revision.hash(), revision)
    }

    fn attributes(os: &str, host: &str) -> Attributes {
        Attributes {
            identifying: AttributeMap::default(),
            non_identifying: AttributeMap::from_iter([
                ("os.type".into(), os.into()),
                ("host.name".into(), host.into()),
            ]),
        }
    }

    fn offer(revision: &LoadedRevision, os: &str, host: &str) -> OfferResult {
        let uid = InstanceUid::from_wire(&[3; 16]).unwrap();
        revision.offer(&uid, &attributes(os, host), SecretContent::Offered)
    }

    fn files(offer: &EncodedOffer) -> Vec<(String, String)> {
        let message = ServerToAgent::decode(offer.encoded.clone()).unwrap();
        let remote_config = message.remote_config.unwrap();
        assert_eq!(&remote_config.config_hash[..], offer.hash.as_bytes());
        let map = remote_config.config.unwrap().config_map;
        map.into_iter().map(|(name, file)| (name, String::from_utf8(file.body.to_vec()).unwrap())).collect()
    }

    #[test]
    fn offer_contains_the_role_and_its_hash_covers_it() {
        let hashes = ["", "main", "rules"].map(|role| {
            let revision = loaded(vec![entry("a", "", vec![RevisionFile { role: role.into(), ..file("a", "b") }])]);
            let offer = revision.offer(&InstanceUid::generate(), &Attributes::default(), SecretContent::Offered);
            let config = ServerToAgent::decode(&*offer.unwrap().unwrap().encoded).unwrap().remote_config.unwrap();
            assert_eq!(config.config.unwrap().config_map["a"].role, role);
            config.config_hash
        });
        assert!(hashes[0] != hashes[1] && hashes[1] != hashes[2]);
    }

    #[test]
    fn templates_cannot_produce_more_than_32_mib() {
        let files = (0..34).map(|name| file(&name.to_string(), "{{ 'x' * 1000000 }}")).collect();
        let revision = loaded(vec![RevisionEntry { template: TemplateMode::Jinja, ..entry("a", "", files) }]);
        let offer = revision.offer(&InstanceUid::generate(), &Attributes::default(), SecretContent::Offered);
        assert_eq!(offer.unwrap_err().to_string(), "the rendered files have more than 33554432 bytes");
    }

    #[test]
    fn agent_gets_the_files_of_all_entries_that_select_it() {
        let revision = loaded(vec![
            entry("base", "", vec![file("b", "base")]),
            entry("linux", "linux", vec![file("a", "linux"), file("c", "more")]),
            entry("windows", "windows", vec![file("a", "windows")]),
        ]);
        for (os, expected) in [
            ("linux", vec![("a", "linux"), ("b", "base"), ("c", "more")]),
            ("windows", vec![("a", "windows"), ("b", "base")]),
            ("darwin", vec![("b", "base")]),
        ] {
            let expected: Vec<_> = expected.into_iter().map(|(n, b)| (n.to_owned(), b.to_owned())).collect();
            assert_eq!(files(&offer(&revision, os, "").unwrap().unwrap()), expected, "{os}");
        }
    }

    #[test]
    fn revision_without_matching_files_creates_no_offer() {
        let revision = loaded(vec![entry("linux", "linux", vec![file("a", "")])]);
        assert!(offer(&revision, "windows", "").unwrap().is_none());
        assert!(offer(&loaded(vec![]), "windows", "").unwrap().is_none());
    }

    #[test]
    fn encoded_offer_contains_only_the_remote_config_field() {
        let revision = loaded(vec![entry("base", "", vec![file("", "body")])]);
        let encoded = offer(&revision, "linux", "").unwrap().unwrap().encoded.clone();
        assert_eq!(encoded[0], 3 << 3 | 2, "field 3, length-delimited");
        assert_eq!(usize::from(encoded[1]), encoded.len() - 2);
    }

    #[test]
    fn config_hash_covers_lengths_names_content_types_and_bodies() {
        let mut expected = Sha256::new();
        for part in ["a.yaml", "text/yaml", "x: 1"] {
            expected.update((part.len() as u64).to_be_bytes());
            expected.update(part);
        }
        let revision = loaded(vec![entry("base", "", vec![file("a.yaml", "x: 1")])]);
        let expected = OfferHash::from_digest(expected.finalize().into());
        assert_eq!(offer(&revision, "linux", "").unwrap().unwrap().hash, expected);
    }

    #[test]
    fn agents_with_the_same_files_share_one_encoded_offer() {
        let revision =
            loaded(vec![entry("base", "", vec![file("a", "1")]), entry("w", "windows", vec![file("b", "2")])]);
        let first = offer(&revision, "linux", "one").unwrap().unwrap();
        assert!(Arc::ptr_eq(&first, &offer(&revision, "darwin", "two").unwrap().unwrap()));
        assert_ne!(first.hash, offer(&revision, "windows", "one").unwrap().unwrap().hash);
    }

    #[test]
    fn change_for_other_agents_keeps_the_encoded_offer() {
        let with = |body| {
            loaded(vec![entry("l", "linux", vec![file("a", "1")]), entry("w", "windows", vec![file("a", body)])])
        };
        let (before, after) = (with("2"), with("3"));
        assert_ne!(before.hash(), after.hash());
        let wire = |revision, os| offer(revision, os, "").unwrap().unwrap();
        assert_eq!(wire(&before, "linux").encoded, wire(&after, "linux").encoded);
        assert_ne!(wire(&before, "windows").hash, wire(&after, "windows").hash);
    }

    #[test]
    fn renders_templates_per_agent_and_caches_the_offer() {
        let revision = loaded(vec![jinja("base", "host: {{ agent.attributes['host.name'] }}")]);
        let one = offer(&revision, "linux", "one").unwrap().unwrap();
        assert_eq!(files(&one)[0].1, "host: one");
        assert_eq!(files(&offer(&revision, "linux", "two").unwrap().unwrap())[0].1, "host: two");
        assert!(Arc::ptr_eq(&one, &offer(&revision, "linux", "one").unwrap().unwrap()));
    }

    #[test]
    fn agents_with_equal_rendered_templates_share_one_offer() {
        let revision = loaded(vec![jinja("base", "os: {{ agent.attributes['os.type'] }}")]);
        let one = offer(&revision, "linux", "one").unwrap().unwrap();
        assert!(Arc::ptr_eq(&one, &offer(&revision, "linux", "two").unwrap().unwrap()));
        assert_ne!(one.hash, offer(&revision, "windows", "one").unwrap().unwrap().hash);
    }

    #[test]
    fn template_error_names_the_remote_config_file_and_line() {
        for (case, body, expected) in [
            (
                "undefined",
                "a: 1\nb: {{ agent.attributes['gpu'] }}",
                "RemoteConfig base, file \"collector.yaml\": line 2: undefined value",
            ),
            (
                "no YAML for this agent",
                "a: 1\nb: {{ agent.attributes['host.name'] }}",
                "RemoteConfig base, file \"collector.yaml\" as rendered for this agent: line 2, column ",
            ),
            ("does not compile", "{{", "RemoteConfig base, file \"collector.yaml\": line 1: syntax error"),
        ] {
            let revision = loaded(vec![jinja("base", body)]);
            let message = offer(&revision, "linux", "[").unwrap_err().to_string();
            assert!(message.starts_with(expected), "{case}: {message}");
        }
    }

    #[test]
    fn withholds_secret_files_without_tls_and_never_quotes_them() {
        let secret = RevisionFile { origin: ContentOrigin::Secret, ..file("token", "canary: {{ agent.canary }}: [") };
        let plain = loaded(vec![entry("l", "linux", vec![secret.clone()])]);
        let uid = InstanceUid::generate();
        let offer_to = |os| plain.offer(&uid, &attributes(os, ""), SecretContent::Withheld);
        assert_eq!(offer_to("linux").unwrap_err(), OfferError::SecretsNeedTls(r#"file "token""#.into()));
        assert!(offer_to("windows").unwrap().is_none(), "has no file from a Secret");
        let templated = RevisionEntry { files: vec![secret], ..jinja("base", "") };
        let error = offer(&loaded(vec![templated]), "linux", "").unwrap_err();
        assert!(!format!("{error} {error:?}").contains("canary"), "{error}");
    }

    #[test]
    fn templates_use_secret_values_but_errors_never_quote_them() {
        let with_value = |body: &str, origin, text: &str| {
            let value = RevisionValue { origin, text: text.into() };
            loaded(vec![RevisionEntry { values: [("token".into(), value)].into(), ..jinja("base", body) }])
        };
        let header = "Authorization: \"Bearer {{ values.token }}\"";
        let offered = offer(&with_value(header, ContentOrigin::Secret, "canary"), "linux", "").unwrap().unwrap();
        assert_eq!(files(&offered)[0].1, "Authorization: \"Bearer canary\"");
        for body in [
            "a: {{ values.token }}: [",
            "{{ values.token }}: 1\n{{ values.token }}: 2",
            "{{ 1 + values.token }}",
            "{{ values[values.token] }}",
        ] {
            let error = offer(&with_value(body, ContentOrigin::Secret, "canary"), "linux", "").unwrap_err();
            assert!(!format!("{error} {error:?}").contains("canary"), "{body}: {error}");
        }
        let error = offer(&with_value("{{ agent.attributes['gpu'] }}", ContentOrigin::Secret, "canary"), "linux", "");
        let error = error.unwrap_err().to_string();
        assert!(error.contains("agent.attributes['gpu']"), "what is undefined is named: {error}");
        let duplicate = with_value("{{ values.token }}: 1\n{{ values.token }}: 2", ContentOrigin::ConfigMap, "public");
        assert!(offer(&duplicate, "linux", "").unwrap_err().to_string().contains("public"));
    }

    #[test]
    fn withholds_template_values_from_secrets_without_tls() {
        let value = RevisionValue { origin: ContentOrigin::Secret, text: "canary".into() };
        let entry = RevisionEntry { values: [("token".into(), value)].into(), ..jinja("base", "a: 1") };
        let offered = loaded(vec![entry]).offer(&InstanceUid::generate(), &attributes("", ""), SecretContent::Withheld);
        let message = "the value \"token\" comes from a Secret, but agents connect without TLS";
        assert_eq!(offered.unwrap_err().to_string(), message);
    }

    #[test]
    fn offer_preserves_file_bodies_and_content_types() {
        // CFG-14
        let long = "x".repeat(500_000);
        for body in [&b"\0\xff\xfe\r\n"[..], b"", long.as_bytes()] {
            let opaque =
                RevisionFile { body: Bytes::copy_from_slice(body), content_type: String::new(), ..file("", "") };
            let written = Revision { entries: vec![entry("base", "", vec![opaque])], ..Revision::default() };
            let read = Revision::from_canonical(&written.canonical()).unwrap();
            let offered = offer(&LoadedRevision::new(read.hash(), read), "linux", "").unwrap().unwrap();
            let message = ServerToAgent::decode(offered.encoded.clone()).unwrap();
            let map = message.remote_config.unwrap().config.unwrap().config_map;
            assert_eq!((map.len(), &map[""].body[..], map[""].content_type.as_str()), (1, body, ""));
        }
    }

    #[test]
    fn duplicate_file_names_cause_an_offer_error() {
        for (case, first, second) in [("same name", "a", "a"), ("no name beside another", "", "a")] {
            let revision =
                loaded(vec![entry("x", "", vec![file(first, "1")]), entry("y", "linux", vec![file(second, "2")])]);
            assert!(matches!(offer(&revision, "linux", ""), Err(OfferError::FileNameClash(_))), "{case}");
            assert!(offer(&revision, "windows", "").unwrap().is_some(), "{case}");
        }
    }
}

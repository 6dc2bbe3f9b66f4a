//! Turns a release into the files that the agent reads.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use opamp::{
    messages::{AgentConfigFile, AgentConfigMap},
    text::shorten,
};
use prost::Message as _;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::{
    collector::{
        self, ShapeError,
        destinations::{self, DestinationError, SideFiles},
        logs::{self, HiddenLevels},
        readers::AddedReaders,
    },
    policy::{Machine, PolicyViolation},
    release::Release,
    settings::{AgentKind, ConfigSource, Settings},
    storage,
    yaml::{self, YamlError},
};

/// Maximum number of remote files.
const FILES_LIMIT: usize = 256;

/// Maximum size of the remote files together, in bytes. Each kept release has them in memory, and so do its copies.
const BYTES_LIMIT: usize = 8 << 20;

/// Maximum size of the rest of a release in bytes: the names and types of the files, destinations, and the package.
const METADATA_LIMIT: usize = 1 << 20;

/// Maximum size of a collector's remote files together, in bytes, and the maximum of their [`yaml::weight`]. Large
/// real configurations have some tens of kilobytes.
const COLLECTOR_BYTES_LIMIT: usize = 2 << 20;
const COLLECTOR_WEIGHT_LIMIT: usize = 10 << 20;

/// The files of one release.
pub struct Rendition {
    /// The name of their directory. Equal files have the same one.
    pub id: String,
    pub files: BTreeMap<String, Bytes>,
    /// What the server may know: the local and remote files, without the credentials of destinations.
    pub effective: AgentConfigMap,
    pub hidden_levels: HiddenLevels,
}

/// Why a release has no files. The server gets the text.
#[derive(Debug, thiserror::Error)]
pub enum RenderError {
    #[error("the configuration has no file")]
    NoFile,
    #[error("the configuration has more than {FILES_LIMIT} files")]
    TooManyFiles,
    #[error("the configuration has more than {limit} bytes")]
    TooLarge { limit: usize },
    #[error(
        "the names and types of the files, the destinations and the package's description have more than {METADATA_LIMIT} bytes"
    )]
    TooMuchMetadata,
    #[error("the configuration has too many values, or its aliases expand to too much")]
    TooHeavy,
    #[error("the file name {0:?} is not allowed; use a plain name without a directory")]
    FileName(String),
    #[error("none of the files has the name {0} of agent.config_name")]
    NoMainFile(String),
    #[error("{reason} (in the file {file:?})")]
    Syntax { file: String, reason: YamlError },
    #[error("the file {0:?} is not a map of YAML in UTF-8")]
    NotAMap(String),
    #[error(transparent)]
    Policy(#[from] PolicyViolation),
    #[error(transparent)]
    Destination(#[from] DestinationError),
    #[error(transparent)]
    Shape(#[from] ShapeError),
}

/// Returns the files of a release, or `None` if the agent has no configuration at all. `identity` has the attributes
/// for the agent's own telemetry.
pub fn render(
    release: &Release,
    settings: &Settings,
    identity: &BTreeMap<String, String>,
    readers: AddedReaders,
) -> Result<Option<Rendition>, RenderError> {
    let no_files = BTreeMap::new();
    let remote = release.config.as_ref().and_then(|offer| offer.config.as_ref()).map_or(&no_files, |it| &it.config_map);
    check_size(release, remote, settings)?;
    if release.config.is_none() && !settings.agent.has_local_config() {
        // Destinations that cannot be used would fail each configuration that comes later.
        if settings.agent.kind == AgentKind::Collector {
            render_collector(&BTreeMap::new(), release, settings, identity, readers)?;
        }
        return Ok(None);
    }
    match settings.agent.kind {
        AgentKind::Collector => render_collector(remote, release, settings, identity, readers).map(Some),
        AgentKind::Generic => render_generic(remote, settings).map(Some),
    }
}

fn check_size(
    release: &Release,
    remote: &BTreeMap<String, AgentConfigFile>,
    settings: &Settings,
) -> Result<(), RenderError> {
    if remote.len() > FILES_LIMIT {
        return Err(RenderError::TooManyFiles);
    }
    let limit = if settings.agent.kind == AgentKind::Collector { COLLECTOR_BYTES_LIMIT } else { BYTES_LIMIT };
    let bytes = remote.values().map(|file| file.body.len()).sum::<usize>();
    if bytes > limit {
        return Err(RenderError::TooLarge { limit });
    }
    if release.encoded_len() > bytes + METADATA_LIMIT {
        return Err(RenderError::TooMuchMetadata);
    }
    Ok(())
}

/// Returns whether a name stays in its directory.
pub fn is_plain_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && name.len() <= 255 && !name.contains(['/', '\0'])
}

/// Remote files replace the local one. They reach the agent byte for byte.
fn render_generic(remote: &BTreeMap<String, AgentConfigFile>, settings: &Settings) -> Result<Rendition, RenderError> {
    let main_name = &settings.agent.config_name;
    let mut effective = remote.clone();
    for source in &settings.agent.sources {
        if let ConfigSource::Local(content) = source
            && remote.is_empty()
        {
            effective.insert(main_name.clone(), AgentConfigFile { body: content.clone().into(), ..<_>::default() });
        }
    }
    if effective.is_empty() {
        return Err(RenderError::NoFile);
    }
    let mut files = BTreeMap::new();
    for (name, file) in &effective {
        let name = if effective.len() == 1 || name.is_empty() { main_name } else { name };
        if !is_plain_name(name) || files.insert(name.clone(), file.body.clone()).is_some() {
            return Err(RenderError::FileName(shorten(name, 100)));
        }
    }
    if !files.contains_key(main_name) {
        return Err(RenderError::NoMainFile(main_name.clone()));
    }
    let effective = AgentConfigMap { config_map: effective };
    Ok(Rendition { id: id_of(&files), files, effective, hidden_levels: HiddenLevels::default() })
}

fn render_collector(
    remote: &BTreeMap<String, AgentConfigFile>,
    release: &Release,
    settings: &Settings,
    identity: &BTreeMap<String, String>,
    readers: AddedReaders,
) -> Result<Rendition, RenderError> {
    let variable = |name: &str| settings.agent.variable(name);
    let machine = Machine { variable: &variable, storage: &settings.storage };
    let Merged { written, confined: mut config } = merge_sources(remote, settings, &machine)?;
    let body = serde_saphyr::to_string(&written).unwrap_or_else(|_| written.to_string()).into();
    drop(written);
    let effective = AgentConfigFile { body, content_type: "text/yaml".into(), role: String::new() };

    let hidden_levels = logs::reveal(&mut config, variable)?;
    let destinations = release.destinations.clone().unwrap_or_default();
    for (name, connection) in &destinations.other_connections {
        let mut offered = json!({"exporters": {name: destinations::exporter_settings(connection)?}});
        settings.policy.confine_values(&mut offered, &machine)?;
        // A configuration that has this exporter may come later.
        if let Some(exporter) = config.get_mut("exporters").and_then(|exporters| exporters.get_mut(name)) {
            yaml::merge(exporter, offered["exporters"][name].take());
        }
    }

    // The configuration names files in its own directory, whose name depends on the content.
    let files_in = |directory: &Path| -> Result<_, RenderError> {
        let (mut config, mut files) = (config.clone(), BTreeMap::new());
        let mut side_files = SideFiles { directory, files: &mut files };
        destinations::add_own_telemetry(&mut config, &destinations, readers, identity, &mut side_files)?;
        // The counters are not worth a failure: a configuration whose readers are a reference runs without them.
        if let Err(error) = readers.add_counters(&mut config) {
            tracing::debug!("The collector serves no counters: {error}");
        }
        files.insert(settings.agent.config_name.clone(), yaml::write_unambiguously(&config).into());
        Ok(files)
    };
    let id = id_of(&files_in(&settings.storage)?);
    let files = files_in(&storage::rendition_directory(&settings.storage, &id))?;
    let effective = AgentConfigMap { config_map: [(String::new(), effective)].into() };
    Ok(Rendition { id, files, effective, hidden_levels })
}

/// A collector's local and remote files in one.
struct Merged {
    /// With all references, which is what the server may see.
    written: Value,
    /// As the policy has left it.
    confined: Value,
}

fn merge_sources(
    remote: &BTreeMap<String, AgentConfigFile>,
    settings: &Settings,
    machine: &Machine<'_>,
) -> Result<Merged, RenderError> {
    let mut merged = Merged { written: json!({}), confined: json!({}) };
    let mut add = |written, confined| {
        collector::merge_file(&mut merged.written, written);
        collector::merge_file(&mut merged.confined, confined);
    };
    let mut weight = 0;
    for source in &settings.agent.sources {
        if let ConfigSource::Local(content) = source {
            let document = parse_local(content)?;
            add(document.clone(), document);
            continue;
        }
        let locals = settings.agent.local_configs().map(parse_local).collect::<Result<Vec<_>, _>>()?;
        for (name, file) in remote {
            let written = parse(name, &file.body)?;
            let mut confined = written.clone();
            settings.policy.confine(&mut confined, machine)?;
            let (written, confined) = (nest_keys(name, written)?, nest_keys(name, confined)?);
            locals.iter().try_for_each(|local| settings.policy.check_overlap(&written, local))?;
            weight += yaml::weight(&written).max(yaml::weight(&confined));
            if weight > COLLECTOR_WEIGHT_LIMIT {
                return Err(RenderError::TooHeavy);
            }
            add(written, confined);
        }
    }
    Ok(merged)
}

fn parse_local(content: &str) -> Result<Value, RenderError> {
    nest_keys("local", parse("local", content.as_bytes())?)
}

fn nest_keys(name: &str, document: Value) -> Result<Value, RenderError> {
    yaml::nest_keys(document).map_err(|reason| RenderError::Syntax { file: shorten(name, 100), reason })
}

fn parse(name: &str, body: &[u8]) -> Result<Value, RenderError> {
    let file = shorten(name, 100);
    let Ok(text) = std::str::from_utf8(body) else { return Err(RenderError::NotAMap(file)) };
    match yaml::read(text) {
        Ok(document @ (Value::Null | Value::Object(_))) => Ok(document),
        Ok(_) => Err(RenderError::NotAMap(file)),
        Err(reason) => Err(RenderError::Syntax { file, reason }),
    }
}

fn id_of(files: &BTreeMap<String, Bytes>) -> String {
    let mut hash = Sha256::new();
    for (name, content) in files {
        hash.update(format!("{name}\0{}\0", content.len()));
        hash.update(content);
    }
    hex::encode(&hash.finalize()[..16])
}

#[cfg(test)]
mod tests {
    use opamp::messages::{AgentRemoteConfig, ConnectionSettingsOffers, OtherConnectionSettings};

    use super::*;

    fn release(files: &[(&str, &'static str)]) -> Release {
        let file = |(name, body): &(&str, &'static str)| {
            ((*name).to_owned(), AgentConfigFile { body: (*body).into(), ..<_>::default() })
        };
        let config = Some(AgentConfigMap { config_map: files.iter().map(file).collect() });
        Release { config: Some(AgentRemoteConfig { config, config_hash: "hash".into() }), ..Release::default() }
    }

    fn render_with(settings: &str, release: &Release) -> Result<Rendition, String> {
        render(release, &Settings::with(settings), &BTreeMap::new(), AddedReaders::default())
            .map(Option::unwrap)
            .map_err(|error| error.to_string())
    }

    fn config_of(rendition: &Rendition) -> Value {
        serde_json::from_slice(&rendition.files["config.yaml"]).unwrap()
    }

    #[test]
    fn remote_files_follow_the_local_ones_in_the_order_of_their_names() {
        let local = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&local, "{a: local, b: local, c: local}").unwrap();
        let release = release(&[("2", "c: second"), ("1", "{b: first, c: first}"), ("3", "")]);
        for (order, expected) in [
            ("LOCAL", json!({"a": "local", "b": "first", "c": "second"})),
            ("$REMOTE_CONFIG, LOCAL", json!({"a": "local", "b": "local", "c": "local"})),
        ] {
            let settings = format!("  config_files: [{}]", order.replace("LOCAL", local.path().to_str().unwrap()));
            assert_eq!(config_of(&render_with(&settings, &release).unwrap()), expected);
        }
    }

    #[test]
    fn many_small_files_cannot_add_up_to_a_bomb() {
        let list = |item: &str| [item; 20].join(",");
        let file = format!("{{a: &a [{}], b: &b [{}], c: [{}]}}", list("x"), list("*a"), list("*b")).leak();
        let names: Vec<_> = (0..FILES_LIMIT).map(|number| number.to_string()).collect();
        let files: Vec<_> = names.iter().map(|name| (name.as_str(), &*file)).collect();
        assert!(render_with("", &release(&files[..1])).is_ok());
        assert_eq!(render_with("", &release(&files)).err(), Some(RenderError::TooHeavy.to_string()));
    }

    #[test]
    fn deep_text_with_many_lines_cannot_blow_up_the_effective_configuration() {
        let file = format!("{}\"{}\"{}", "{a: ".repeat(55), "a\\n".repeat(600_000), "}".repeat(55)).leak();
        assert_eq!(render_with("", &release(&[("a", file)])).err(), Some(RenderError::TooHeavy.to_string()));
    }

    #[test]
    fn no_field_of_a_release_escapes_the_limits() {
        let large = "a".repeat(METADATA_LIMIT);
        let mut with_type = release(&[("a", "a: 1")]);
        let files = &mut with_type.config.as_mut().unwrap().config.as_mut().unwrap().config_map;
        files.get_mut("a").unwrap().content_type.clone_from(&large);
        let other_connections = [(large, OtherConnectionSettings::default())].into();
        let destinations = Some(ConnectionSettingsOffers { other_connections, ..<_>::default() });
        for release in [with_type, Release { destinations, ..Release::default() }] {
            assert_eq!(render_with("", &release).err(), Some(RenderError::TooMuchMetadata.to_string()));
        }
    }

    #[test]
    fn local_keys_with_two_colons_merge_and_are_protected_like_nested_ones() {
        let local = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&local, "exporters::otlp::key: s3cret\nservice::telemetry::logs::level: warn").unwrap();
        let settings = format!("  config_files: [{}]\npolicy: {{environment: []}}", local.path().display());
        let config = config_of(&render_with(&settings, &release(&[("a", "exporters: {debug: {}}")])).unwrap());
        let exporters = json!({"debug": {}, "otlp": {"key": "s3cret"}});
        assert_eq!(config, json!({"exporters": exporters, "service": {"telemetry": {"logs": {"level": "info"}}}}));
        let error = render_with(&settings, &release(&[("a", "exporters: {otlp: {endpoint: server}}")])).err().unwrap();
        assert!(error.starts_with("a local file already defines this component"), "{error}");
    }

    #[test]
    fn comment_changes_no_file() {
        let id = |body| render_with("", &release(&[("a", body)])).unwrap().id;
        assert_eq!(id("a: 1"), id("# a comment\na: 1"));
        assert_ne!(id("a: 1"), id("a: 2"));
    }

    #[test]
    fn other_connection_changes_its_exporter_and_stays_out_of_the_effective_configuration() {
        let connection = OtherConnectionSettings { destination_endpoint: "s3cret".into(), ..<_>::default() };
        let other_connections = [("otlp/a".into(), connection.clone()), ("absent".into(), connection)].into();
        let destinations = Some(ConnectionSettingsOffers { other_connections, ..<_>::default() });
        let release =
            Release { destinations, ..release(&[("a", "exporters: {otlp/a: {endpoint: old, timeout: 1s}}")]) };
        let rendition = render_with("", &release).unwrap();
        assert_eq!(config_of(&rendition), json!({"exporters": {"otlp/a": {"endpoint": "s3cret", "timeout": "1s"}}}));
        assert!(!String::from_utf8_lossy(&rendition.effective.config_map[""].body).contains("s3cret"));
    }

    #[test]
    fn content_of_an_allowed_file_stays_out_of_the_effective_configuration() {
        let directory = tempfile::tempdir().unwrap();
        let token = directory.path().join("token");
        std::fs::write(&token, "s3cret").unwrap();
        let policy = format!("policy: {{directories: [{}]}}", directory.path().display());
        let file = format!("key: ${{file:{}}}", token.display()).leak();
        let rendition = render_with(&policy, &release(&[("a", file)])).unwrap();
        assert_eq!(config_of(&rendition), json!({"key": "s3cret"}));
        assert!(!String::from_utf8_lossy(&rendition.effective.config_map[""].body).contains("s3cret"));
    }

    #[test]
    fn other_connection_cannot_exceed_the_policy() {
        let other_settings = [("path".into(), "/etc/cron.d/job".into())].into();
        let other_connections = [("file".into(), OtherConnectionSettings { other_settings, ..<_>::default() })].into();
        let destinations = Some(ConnectionSettingsOffers { other_connections, ..<_>::default() });
        let error =
            render_with("policy: {directories: []}", &Release { destinations, ..Release::default() }).err().unwrap();
        assert!(error.starts_with("the path /etc/cron.d/job is not inside policy.directories"), "{error}");
    }

    #[test]
    fn files_of_another_program_stay_in_their_directory() {
        for (files, expected) in [
            (&[("../any", "a")][..], Ok(vec!["config.yaml"])),
            (&[("", "a"), ("rules.yaml", "b")], Ok(vec!["config.yaml", "rules.yaml"])),
            (&[("config.yaml", "a"), ("../escape", "b")], Err("the file name \"../escape\" is not allowed")),
            (&[("a", "a"), ("b", "b")], Err("none of the files has the name config.yaml")),
            (&[], Err("the configuration has no file")),
        ] {
            match (render_with("  kind: Generic", &release(files)), expected) {
                (Ok(rendition), Ok(names)) => assert_eq!(rendition.files.keys().collect::<Vec<_>>(), names),
                (Err(error), Err(start)) => assert!(error.starts_with(start), "{error}"),
                (result, _) => panic!("{files:?}: {:?}", result.err()),
            }
        }
    }
}

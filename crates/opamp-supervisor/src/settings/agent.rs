//! The section `agent`.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use opamp::InstanceUid;
use reqwest::Url;
use rustix::{fs::Access, process::Signal};
use serde::Deserialize;
use serde_json::Value;

use super::{
    Fault,
    file::{AgentSection, Scalar, WrittenDuration},
    read_text,
};
use crate::{collector, rendition::is_plain_name, yaml};

/// How to run the agent.
pub struct AgentSettings {
    pub kind: AgentKind,
    pub executable: PathBuf,
    /// All arguments. They may contain `{config}`.
    pub arguments: Vec<String>,
    pub environment: BTreeMap<String, String>,
    /// The parts of the configuration, in their order. Exactly one is [`ConfigSource::Remote`].
    pub sources: Vec<ConfigSource>,
    /// The name of the file that `{config}` stands for.
    pub config_name: String,
    /// A program and its arguments, or nothing. They may contain `{config}` and `{executable}`.
    pub validate: Vec<String>,
    pub reload: Reload,
    pub readiness: Readiness,
    pub stop_grace_period: Duration,
    pub first_instance_uid: Option<InstanceUid>,
    pub identifying_attributes: BTreeMap<String, String>,
    pub non_identifying_attributes: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq)]
pub enum AgentKind {
    /// An OpenTelemetry Collector, whose files the supervisor understands.
    #[default]
    Collector,
    /// Any other program.
    Generic,
}

/// A part of the agent's configuration.
pub enum ConfigSource {
    /// The content of a local file.
    Local(String),
    /// The files from the server.
    Remote,
}

/// How the agent gets a new configuration.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq)]
pub enum Reload {
    Restart,
    #[serde(rename = "SIGHUP")]
    Hangup,
    #[serde(rename = "SIGUSR1")]
    User1,
    #[serde(rename = "SIGUSR2")]
    User2,
}

impl Reload {
    pub fn signal(self) -> Option<Signal> {
        match self {
            Self::Restart => None,
            Self::Hangup => Some(Signal::HUP),
            Self::User1 => Some(Signal::USR1),
            Self::User2 => Some(Signal::USR2),
        }
    }
}

/// The evidence that the agent runs its configuration.
#[derive(Clone)]
pub struct Readiness {
    pub probe: Option<Url>,
    pub ready_output: Option<String>,
    pub failure_output: Vec<String>,
    pub settle_time: Duration,
    pub start_timeout: Duration,
}

impl AgentSettings {
    pub(super) fn new(section: AgentSection) -> Result<Self, Fault> {
        if section.executable.as_os_str().is_empty() {
            return Err(Fault::new("agent.executable", "it is required"));
        }
        let own_arguments = texts(section.args);
        let (arguments, validate, ready_output) = match section.kind {
            AgentKind::Collector => (
                collector::arguments(&own_arguments),
                collector::validate_command(&own_arguments),
                Some(collector::READY_OUTPUT.into()),
            ),
            AgentKind::Generic => (own_arguments, Vec::new(), None),
        };
        let config_name = section.config_name.unwrap_or_else(|| "config.yaml".into());
        if !is_plain_name(&config_name) {
            return Err(Fault::new("agent.config_name", "it must be the name of a file, without a directory"));
        }
        let default_reload = if section.use_hup_config_reload { Reload::Hangup } else { Reload::Restart };
        let failure_output = section.failure_output.unwrap_or_else(|| match section.kind {
            // It exits if it cannot reload, and its output can contain any text of the data.
            AgentKind::Collector => Vec::new(),
            AgentKind::Generic => vec!["Error reloading config".into()],
        });
        if failure_output.iter().any(String::is_empty) {
            return Err(Fault::new("agent.failure_output", "an empty text would match every line"));
        }
        Ok(Self {
            kind: section.kind,
            executable: section.executable,
            arguments,
            environment: text_map(section.env),
            sources: sources(&section.config_files, section.kind)?,
            config_name,
            validate: section.validate.map_or(validate, texts),
            reload: section.reload.unwrap_or(default_reload),
            readiness: Readiness {
                probe: section.ready.as_deref().map(probe).transpose()?,
                ready_output: section.ready_output.or(ready_output).filter(|text| !text.is_empty()),
                failure_output,
                settle_time: duration_or(section.settle_time, 3),
                start_timeout: duration_or(section.start_timeout, 10 * 60),
            },
            stop_grace_period: duration_or(section.stop_grace_period, 10),
            first_instance_uid: section.instance_id.as_deref().map(instance_uid).transpose()?,
            identifying_attributes: text_map(section.description.identifying_attributes),
            non_identifying_attributes: text_map(section.description.non_identifying_attributes),
        })
    }

    /// Returns whether a path, or a name in the agent's `PATH`, is a program.
    pub fn can_run(&self, program: &Path) -> bool {
        let is_executable = |path: &Path| path.is_file() && rustix::fs::access(path, Access::EXEC_OK).is_ok();
        if program.components().count() > 1 {
            return is_executable(program);
        }
        let search_path = self.variable("PATH").unwrap_or_default();
        std::env::split_paths(&search_path).any(|directory| is_executable(&directory.join(program)))
    }

    pub(super) fn check_executable(&self) -> Result<(), Fault> {
        if self.can_run(&self.executable) {
            return Ok(());
        }
        Err(Fault::new("agent.executable", format!("{} does not exist, or cannot be run", self.executable.display())))
    }

    /// Returns the value that the agent sees for an environment variable.
    pub fn variable(&self, name: &str) -> Option<String> {
        self.environment.get(name).cloned().or_else(|| std::env::var(name).ok())
    }

    /// Returns whether the agent has a configuration without the server.
    pub fn has_local_config(&self) -> bool {
        self.local_configs().next().is_some()
    }

    pub fn local_configs(&self) -> impl Iterator<Item = &str> {
        self.sources.iter().filter_map(|source| match source {
            ConfigSource::Local(content) => Some(content.as_str()),
            ConfigSource::Remote => None,
        })
    }
}

fn sources(files: &[String], kind: AgentKind) -> Result<Vec<ConfigSource>, Fault> {
    const KEY: &str = "agent.config_files";
    let mut sources = Vec::new();
    for file in files {
        match file.as_str() {
            "$REMOTE_CONFIG" => sources.push(ConfigSource::Remote),
            // The official supervisor lets these be replaced. Here, own telemetry is added to all files.
            "$OWN_TELEMETRY_CONFIG" | "$OPAMP_EXTENSION_CONFIG" => {}
            path => {
                let content = read_text(KEY, Path::new(path))?;
                if kind == AgentKind::Collector {
                    yaml::read::<Value>(&content).map_err(|error| Fault::new(KEY, format!("{path}: {error}")))?;
                }
                sources.push(ConfigSource::Local(content));
            }
        }
    }
    match sources.iter().filter(|source| matches!(source, ConfigSource::Remote)).count() {
        0 => sources.push(ConfigSource::Remote),
        1 => {}
        _ => return Err(Fault::new(KEY, "$REMOTE_CONFIG occurs twice")),
    }
    if kind == AgentKind::Generic && sources.len() > 2 {
        return Err(Fault::new(KEY, "a Generic agent has at most one file"));
    }
    Ok(sources)
}

fn probe(url: &str) -> Result<Url, Fault> {
    let url = Url::parse(url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| Fault::new("agent.ready", "it must be a URL such as http://127.0.0.1:9090/-/ready"))
}

fn instance_uid(text: &str) -> Result<InstanceUid, Fault> {
    InstanceUid::from_name(text).ok_or_else(|| Fault::new("agent.instance_id", "it must be a UUID"))
}

fn duration_or(written: Option<WrittenDuration>, seconds: u64) -> Duration {
    written.map_or_else(|| Duration::from_secs(seconds), |written| written.0)
}

fn texts(scalars: Vec<Scalar>) -> Vec<String> {
    scalars.into_iter().map(|scalar| scalar.0).collect()
}

fn text_map(scalars: BTreeMap<String, Scalar>) -> BTreeMap<String, String> {
    scalars.into_iter().map(|(key, scalar)| (key, scalar.0)).collect()
}

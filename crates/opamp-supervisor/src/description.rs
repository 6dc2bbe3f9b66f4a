//! Who the agent is: what its executable says about itself, and what the machine and the file add.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use opamp::{
    InstanceUid,
    messages::{AgentCapabilities as Capability, AgentDescription, AvailableComponents, KeyValue},
};
use tokio::time::timeout;

use crate::{
    agent::{Invocation, Process},
    collector::components,
    host::Host,
    release::InstalledPackage,
    settings::{AgentKind, AgentSettings},
};

/// The agent starts only after it has been asked, so a program that does not know the question must not take long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// What is known about an executable.
pub struct Build {
    pub executable: PathBuf,
    name: String,
    version: Option<String>,
    pub components: Option<AvailableComponents>,
}

impl Build {
    /// Asks a collector. Another program is not run, because it may not know `--version` and start to work.
    pub async fn of(package: Option<&InstalledPackage>, host: Host<'_>) -> Self {
        let Host { settings, reaper, .. } = host;
        let executable = host.executable(package);
        let name = settings.agent.executable.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let version = package.map(|package| package.version.clone());
        let mut build = Self { executable: executable.clone(), name, version, components: None };
        if settings.agent.kind == AgentKind::Generic {
            return build;
        }
        let ask = async |arguments| {
            let invocation =
                Invocation { program: executable.clone().into(), arguments, environment: &settings.agent.environment };
            let finished = timeout(ANSWER_TIMEOUT, Process::run(&invocation, "the collector", reaper)).await;
            finished.map(|finished| finished.lines).unwrap_or_default()
        };
        let version_lines = ask(vec!["--version".into()]).await;
        let Some((name, version)) = version_lines.iter().find_map(|line| line.split_once(" version ")) else {
            tracing::warn!("The agent has not answered --version like a collector; is agent.kind right?");
            return build;
        };
        build.name = name.into();
        build.version = Some(version.into());
        if settings.capabilities.has(Capability::ReportsAvailableComponents) {
            build.components = components::parse(&ask(components::arguments()).await);
        }
        build
    }

    pub fn describe(&self, uid: InstanceUid, agent: &AgentSettings) -> AgentDescription {
        let mut identifying = BTreeMap::from([("service.name".to_owned(), self.name.clone())]);
        identifying.extend(self.version.clone().map(|version| ("service.version".to_owned(), version)));
        identifying.extend(identity(uid, agent));
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let found =
            [("host.arch", architecture().into()), ("host.name", host), ("os.type", std::env::consts::OS.into())];
        let mut non_identifying: BTreeMap<_, _> =
            found.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        non_identifying.extend(agent.non_identifying_attributes.clone());
        // The file can move an attribute from one list to the other.
        identifying.retain(|key, _| !agent.non_identifying_attributes.contains_key(key));
        non_identifying.retain(|key, _| !identifying.contains_key(key));
        let list =
            |map: BTreeMap<String, String>| map.into_iter().map(|(key, value)| KeyValue::text(key, value)).collect();
        AgentDescription {
            identifying_attributes: list(identifying),
            non_identifying_attributes: list(non_identifying),
        }
    }
}

/// Returns the identifying attributes that the agent does not know itself (STS-09).
pub fn identity(uid: InstanceUid, agent: &AgentSettings) -> BTreeMap<String, String> {
    let mut attributes = BTreeMap::from([("service.instance.id".to_owned(), uid.to_string())]);
    attributes.extend(agent.identifying_attributes.clone());
    attributes
}

/// Returns the name that OpenTelemetry's conventions have for `host.arch`.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "arm" => "arm32",
        "powerpc64" => "ppc64",
        same => same,
    }
}

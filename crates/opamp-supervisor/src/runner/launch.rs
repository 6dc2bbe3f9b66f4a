//! Puts a release on the disk, and starts or reloads the agent with it.

use std::{
    io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use opamp::{InstanceUid, messages::AgentConfigMap};

use crate::{
    agent::{Forward, Invocation, Process, Watch},
    collector::{
        logs::HiddenLevels,
        readers::{AddedReaders, PORT_VARIABLE},
    },
    description,
    host::Host,
    release::Release,
    rendition::{self, RenderError},
};

/// What a process of the agent runs. Equal launches need no restart.
#[derive(Clone, PartialEq)]
pub struct Launch {
    pub executable: PathBuf,
    pub rendition: String,
    pub hidden_levels: HiddenLevels,
}

/// A release that is ready to start.
pub struct Prepared {
    pub launch: Launch,
    pub effective: AgentConfigMap,
}

/// Why a release cannot start. The server gets the text.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    #[error(transparent)]
    Render(#[from] RenderError),
    #[error("{0}, so the supervisor cannot store the configuration")]
    Storage(io::Error),
}

/// A process of the agent.
pub struct RunningAgent {
    pub launch: Launch,
    pub process: Process,
    pub watch: Watch,
    pub started_at: SystemTime,
    pub phase: AgentPhase,
    /// Whether it reads its configuration through the link that a reload changes.
    uses_link: bool,
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub enum AgentPhase {
    /// It has never been ready. It may not have a handler for the signal to reload yet.
    Starting,
    /// It has got the signal to reload, and may still be reading its files.
    Reloading,
    Ready,
    /// It has been ready, but now fails its probe.
    Troubled,
    /// It has refused to reload, and runs other files than those of its launch.
    Refusing,
}

impl Host<'_> {
    /// Checks the policy, and writes the files. Returns `None` if the agent has no configuration.
    pub fn prepare(
        &self,
        release: &Release,
        uid: InstanceUid,
        readers: AddedReaders,
    ) -> Result<Option<Prepared>, PrepareError> {
        let identity = description::identity(uid, &self.settings.agent);
        let Some(rendition) = rendition::render(release, self.settings, &identity, readers)? else { return Ok(None) };
        self.storage.write_rendition(&rendition.id, &rendition.files).map_err(PrepareError::Storage)?;
        let executable = self.executable(release.package());
        let launch = Launch { executable, rendition: rendition.id, hidden_levels: rendition.hidden_levels };
        Ok(Some(Prepared { launch, effective: rendition.effective }))
    }

    /// Returns the launch with the files that a release has last run with, if they are still there.
    pub fn last_launch(&self, release: &Release) -> Option<Launch> {
        let is_on_disk = release.has_run() && self.storage.rendition(&release.rendition).is_dir();
        is_on_disk.then(|| Launch {
            executable: self.executable(release.package()),
            rendition: release.rendition.clone(),
            hidden_levels: HiddenLevels::default(),
        })
    }

    /// Lets the agent's own tool check the files. An error has its words.
    pub async fn validate(&self, launch: &Launch) -> Result<(), String> {
        let directory = self.storage.rendition(&launch.rendition);
        let mut command = self.fill_in(&self.settings.agent.validate, launch, &directory).into_iter();
        let Some(program) = command.next() else { return Ok(()) };
        let environment = &self.settings.agent.environment;
        let invocation = Invocation { program: program.into(), arguments: command.collect(), environment };
        Process::run(&invocation, "the validation", self.reaper).await.result
    }

    /// Starts the agent. A collector serves its counters on `counters_port`.
    pub fn start(&self, launch: Launch, counters_port: Option<u16>) -> io::Result<RunningAgent> {
        let agent = &self.settings.agent;
        let mut environment = agent.environment.clone();
        environment.extend(counters_port.map(|port| (PORT_VARIABLE.into(), port.to_string())));
        // Without space for the link, the agent still starts. The next change then restarts it.
        let link = agent.reload.signal().and_then(|_| self.storage.link_rendition(&launch.rendition).ok());
        let uses_link = link.is_some();
        let directory = link.unwrap_or_else(|| self.storage.rendition(&launch.rendition));
        let invocation = Invocation {
            program: launch.executable.clone().into(),
            arguments: self.fill_in(&agent.arguments, &launch, &directory),
            environment: &environment,
        };
        let forward =
            Forward::Agent { hidden_levels: launch.hidden_levels, readiness: Box::new(agent.readiness.clone()) };
        let process = Process::start(&invocation, &forward, self.reaper)?;
        let watch = Watch::start(process.view(), &agent.readiness);
        Ok(RunningAgent {
            launch,
            process,
            watch,
            started_at: SystemTime::now(),
            phase: AgentPhase::Starting,
            uses_link,
        })
    }

    /// Lets the agent read other files. Returns `false` if it needs a restart for that.
    pub fn reload(&self, agent: &mut RunningAgent, launch: &Launch) -> bool {
        let Some(signal) = self.settings.agent.reload.signal() else { return false };
        let differs_only_in_files = *launch == Launch { rendition: launch.rendition.clone(), ..agent.launch.clone() };
        // The answer to an earlier signal must not count as the answer to this one.
        let is_listening = match agent.phase {
            AgentPhase::Starting => false,
            AgentPhase::Reloading => agent.watch.has_answered(),
            AgentPhase::Ready | AgentPhase::Troubled | AgentPhase::Refusing => true,
        };
        if agent.process.has_exited() || !(agent.uses_link && is_listening && differs_only_in_files) {
            return false;
        }
        if self.storage.link_rendition(&launch.rendition).is_err() {
            return false;
        }
        agent.watch = Watch::reload(agent.process.view(), &self.settings.agent.readiness);
        agent.process.signal(signal);
        agent.launch = launch.clone();
        agent.phase = AgentPhase::Reloading;
        true
    }

    fn fill_in(&self, words: &[String], launch: &Launch, directory: &Path) -> Vec<String> {
        let config = directory.join(&self.settings.agent.config_name);
        let fill = |word: &String| {
            word.replace("{config}", &config.to_string_lossy())
                .replace("{executable}", &launch.executable.to_string_lossy())
        };
        words.iter().map(fill).collect()
    }
}

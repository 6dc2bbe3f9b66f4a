//! Keeps a working release running, and tries one change at a time.
//!
//! A release is stored only after it has run, so the stored one is always one that has worked. Whatever fails, and
//! whenever the power is cut, the way back is to start that one.

mod health;
mod launch;

use std::{collections::BTreeMap, future::pending, path::PathBuf, time::Duration};

use opamp::{
    messages::{AgentCapabilities as Capability, AgentConfigMap, EffectiveConfig},
    time::retry_delay,
};
use opamp_client::{Client, Outcome};
use tokio::time::{Instant, sleep_until};

pub use self::launch::Host;
use self::{
    health::Health,
    launch::{AgentPhase, Launch, PrepareError, Prepared, RunningAgent},
};
use crate::{
    agent::AgentEvent,
    description::Build,
    release::{Change, ChangeKind, Release, Releases},
};

/// The delay before an agent that has failed starts again, and its maximum.
const FIRST_RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);

/// A release that is not proven is given up after this many failures. One can be an accident.
const FAILURES_TO_REVERT: u32 = 3;

/// How a change has ended. One that was applied can still fail later.
pub struct Verdict {
    pub change: Change,
    pub outcome: Outcome,
}

/// The owner of the agent's process and of the releases.
pub struct Runner<'a> {
    host: Host<'a>,
    client: Client,
    releases: Releases,
    agent: Option<RunningAgent>,
    waiting: BTreeMap<ChangeKind, Change>,
    trial: Option<Trial>,
    /// When to make sure that the agent runs the current release. A trial postpones it.
    start_at: Option<Instant>,
    wants_restart: bool,
    /// A configuration that has failed while there was nothing to return to. It is tried again at `start_at`.
    only_hope: Option<Change>,
    /// How often the agent has failed since the last change, or since it was proven.
    failures: u32,
    /// The executable that the server has a description of.
    described: (PathBuf, Build),
    verdicts: Vec<Verdict>,
}

/// The agent runs a release that is not stored yet.
struct Trial {
    change: Change,
    release: Release,
    effective: AgentConfigMap,
}

/// Something that [`Runner::handle`] must see.
pub enum RunnerEvent {
    Agent(AgentEvent),
    StartIsDue,
}

impl<'a> Runner<'a> {
    /// `build` is that of the current release. The agent starts with the first [`Self::advance`].
    pub fn new(host: Host<'a>, client: Client, releases: Releases, build: Build) -> Self {
        let runner = Self {
            described: (host.executable(releases.current().package()), build),
            host,
            client,
            releases,
            agent: None,
            waiting: BTreeMap::new(),
            trial: None,
            start_at: Some(Instant::now()),
            wants_restart: false,
            only_hope: None,
            failures: 0,
            verdicts: Vec::new(),
        };
        runner.report_description();
        runner.report_health(Health::Starting);
        runner
    }

    pub fn releases(&self) -> &Releases {
        &self.releases
    }

    /// Takes a change. It replaces an earlier one of its kind, even during its trial.
    pub fn offer(&mut self, change: Change) {
        self.withdraw(change.kind());
        self.waiting.insert(change.kind(), change);
    }

    /// Forgets the change of this kind that has no verdict yet.
    pub fn withdraw(&mut self, kind: ChangeKind) {
        self.waiting.remove(&kind);
        self.only_hope.take_if(|change| change.kind() == kind);
        if self.trial.take_if(|trial| trial.change.kind() == kind).is_some() {
            self.start_at = Some(Instant::now());
        }
    }

    pub fn restart(&mut self) {
        self.wants_restart = true;
    }

    /// The agent's description and its own telemetry contain the instance UID.
    pub fn follow_instance_uid(&mut self) {
        self.report_description();
        self.start_at.get_or_insert_with(Instant::now);
    }

    pub fn take_verdicts(&mut self) -> Vec<Verdict> {
        std::mem::take(&mut self.verdicts)
    }

    /// Does what is due. It waits for short commands and for an agent that stops, but never for one that starts.
    pub async fn advance(&mut self) {
        if self.trial.is_some() {
            return;
        }
        if std::mem::take(&mut self.wants_restart) {
            tracing::info!("Restarting the agent, as the server has asked");
            self.stop().await;
            self.start_at = Some(Instant::now());
        }
        while self.trial.is_none()
            && let Some((_, change)) = self.waiting.pop_first()
        {
            self.try_change(change).await;
        }
        if self.trial.is_none() && self.start_at.take_if(|at| *at <= Instant::now()).is_some() {
            match self.only_hope.take() {
                Some(change) => self.try_change(change).await,
                None => self.start_current().await,
            }
        }
    }

    /// Waits for the next event. Cancelling the call loses none.
    pub async fn next_event(&mut self) -> RunnerEvent {
        let start_at = self.start_at.filter(|_| self.trial.is_none());
        let from_agent = async {
            match &mut self.agent {
                Some(agent) => agent.watch.next().await,
                None => pending().await,
            }
        };
        tokio::select! {
            event = from_agent => RunnerEvent::Agent(event),
            () = sleep_until(start_at.unwrap_or_else(Instant::now)), if start_at.is_some() => RunnerEvent::StartIsDue,
        }
    }

    pub async fn handle(&mut self, event: RunnerEvent) {
        let (RunnerEvent::Agent(event), Some(agent)) = (event, &mut self.agent) else { return };
        let started_at = agent.started_at;
        match event {
            AgentEvent::Ready => {
                agent.phase = AgentPhase::Ready;
                let rendition = agent.launch.rendition.clone();
                self.accept_ready(&rendition).await;
                self.report_health(Health::Running(started_at));
            }
            AgentEvent::NotReady(reason) => {
                tracing::warn!("Not ready: {reason}");
                if agent.phase == AgentPhase::Ready {
                    agent.phase = AgentPhase::Troubled;
                }
                self.report_health(Health::NotReady(started_at, reason));
            }
            AgentEvent::Proven => self.prove(),
            // It still runs its previous files, so the way back is another reload, without a gap.
            AgentEvent::RefusedReload(reason) if self.trial.is_some() => {
                agent.phase = AgentPhase::Troubled;
                agent.launch.rendition.clear();
                self.end_trial(reason);
            }
            AgentEvent::RefusedReload(reason) | AgentEvent::Failed(reason) => {
                self.stop().await;
                self.count_failure(reason);
            }
        }
    }

    /// Stops the agent, and waits for that.
    pub async fn stop(&mut self) {
        // It stays in its place until it has ended, in case this call is cancelled.
        if let Some(agent) = &mut self.agent {
            agent.process.stop(self.host.settings.agent.stop_grace_period).await;
        }
        self.agent = None;
    }

    async fn try_change(&mut self, change: Change) {
        let mut release = self.releases.current().with(&change);
        let Prepared { launch, effective } = match self.host.prepare(&release, self.client.instance_uid()) {
            Ok(Some(prepared)) => prepared,
            // Nothing runs, so nothing can fail.
            Ok(None) => return self.commit(Trial { change, release, effective: AgentConfigMap::default() }).await,
            Err(error) => return self.refuse(change, error.to_string()),
        };
        let is_unchanged = self
            .host
            .last_launch(self.releases.current())
            .is_some_and(|last| last.rendition == launch.rendition && last.executable == launch.executable);
        release.rendition.clone_from(&launch.rendition);
        let trial = Trial { change, release, effective };
        let phase = self.agent_with(&launch).map(|agent| agent.phase);
        // Settings that do not concern the agent are not to blame for its state.
        if phase == Some(AgentPhase::Ready) || is_unchanged && trial.change.kind() == ChangeKind::Destinations {
            return self.commit(trial).await;
        }
        if matches!(phase, Some(AgentPhase::Starting | AgentPhase::Reloading)) {
            self.trial = Some(trial);
            return;
        }
        if let Err(reason) = self.host.validate(&launch).await {
            return self.refuse(trial.change, reason);
        }
        tracing::info!("Trying {}", name_of(&trial.change));
        self.trial = Some(trial);
        self.launch(launch).await;
    }

    fn agent_with(&self, launch: &Launch) -> Option<&RunningAgent> {
        self.agent.as_ref().filter(|agent| agent.launch == *launch && !agent.process.has_exited())
    }

    async fn launch(&mut self, launch: Launch) {
        if self.agent.as_mut().is_some_and(|agent| self.host.reload(agent, &launch)) {
            return;
        }
        self.stop().await;
        match self.host.start(launch) {
            Ok(agent) => self.agent = Some(agent),
            Err(error) => self.count_failure(format!("{error}, so the agent cannot start")),
        }
    }

    async fn start_current(&mut self) {
        let launch = match self.host.prepare(self.releases.current(), self.client.instance_uid()) {
            Ok(Some(Prepared { launch, effective })) => {
                self.report_effective_config(effective);
                launch
            }
            Ok(None) => {
                self.stop().await;
                self.report_effective_config(AgentConfigMap::default());
                return self.report_health(Health::Unconfigured);
            }
            Err(error @ PrepareError::Storage(_)) => {
                let Some(last) = self.host.last_launch(self.releases.current()) else {
                    return self.count_failure(error.to_string());
                };
                tracing::warn!("Using the files of the last run: {error}");
                last
            }
            Err(PrepareError::Render(error)) => return self.discard_current(error.to_string()),
        };
        if self.agent_with(&launch).is_none() {
            self.launch(launch).await;
        }
        self.follow_executable().await;
    }

    /// Gives up a stored release that the file no longer allows.
    fn discard_current(&mut self, reason: String) {
        if *self.releases.current() == Release::default() {
            return self.count_failure(reason);
        }
        let discarded = self.releases.discard();
        self.blame(&discarded, &reason);
    }

    async fn accept_ready(&mut self, rendition: &str) {
        tracing::info!("The agent is ready");
        if let Some(trial) = self.trial.take() {
            return self.commit(trial).await;
        }
        // An agent that still runs an abandoned trial is about to be replaced.
        if self.start_at.is_none() && self.releases.set_rendition(rendition) {
            self.store_releases();
        }
    }

    async fn commit(&mut self, Trial { change, release, effective }: Trial) {
        if release != *self.releases.current() {
            let is_new_to_agent = release.rendition != self.releases.current().rendition
                || release.package() != self.releases.current().package();
            let releases = self.releases.with(release);
            if let Err(error) = self.host.storage.write(&releases) {
                self.start_at = Some(Instant::now());
                return self.refuse(change, format!("{error}, so the supervisor cannot store the change"));
            }
            self.releases = releases;
            if is_new_to_agent {
                self.failures = 0;
            }
        }
        tracing::info!("Applied {}", name_of(&change));
        self.report_effective_config(effective);
        self.follow_executable().await;
        self.verdicts.push(Verdict { change, outcome: Outcome::Applied });
        self.remove_unused_renditions();
    }

    fn refuse(&mut self, change: Change, reason: String) {
        tracing::error!("Cannot apply {}: {reason}", name_of(&change));
        self.verdicts.push(Verdict { change, outcome: Outcome::Failed(reason) });
        self.remove_unused_renditions();
    }

    fn end_trial(&mut self, reason: String) {
        let Some(Trial { change, .. }) = self.trial.take() else { return };
        let has_way_back = self.releases.current().config.is_some() || self.host.settings.agent.has_local_config();
        if has_way_back {
            self.start_at = Some(Instant::now());
        } else {
            // The cause may pass, such as a port that the previous pod still has.
            self.only_hope = Some(change.clone());
            self.start_later();
        }
        self.refuse(change, reason);
    }

    /// Handles an agent that does not run.
    fn count_failure(&mut self, reason: String) {
        self.report_health(Health::Failed(reason.clone()));
        if self.trial.is_some() {
            return self.end_trial(reason);
        }
        tracing::error!("The agent has failed: {reason}");
        self.start_later();
        if self.failures >= FAILURES_TO_REVERT
            && let Some(given_up) = self.releases.revert()
        {
            self.blame(&given_up, &reason);
            self.store_releases();
        }
    }

    fn start_later(&mut self) {
        self.start_at = Some(Instant::now() + retry_delay(FIRST_RESTART_DELAY, self.failures, MAX_RESTART_DELAY));
        self.failures = self.failures.saturating_add(1);
    }

    /// Reports the parts of a release that has been given up, and starts the one before it.
    fn blame(&mut self, given_up: &Release, reason: &str) {
        for change in given_up.changes_since(self.releases.current()) {
            tracing::error!("Giving up {}: {reason}", name_of(&change));
            self.verdicts.push(Verdict { change, outcome: Outcome::Failed(reason.into()) });
        }
        self.failures = 0;
        self.start_at = Some(Instant::now());
    }

    fn prove(&mut self) {
        self.failures = 0;
        if self.releases.prove() {
            self.store_releases();
        }
    }

    /// If this fails, the next start finds the older state, and comes to the same result again.
    fn store_releases(&self) {
        match self.host.storage.write(&self.releases) {
            Ok(()) => self.remove_unused_renditions(),
            Err(error) => tracing::warn!("Cannot store the releases: {error}"),
        }
    }

    fn remove_unused_renditions(&self) {
        let stored = self.releases.all().map(|release| release.rendition.as_str());
        let running = self.agent.iter().map(|agent| agent.launch.rendition.as_str());
        self.host.storage.keep_renditions(&stored.chain(running).collect::<Vec<_>>());
    }

    async fn follow_executable(&mut self) {
        let package = self.releases.current().package();
        let executable = self.host.executable(package);
        if executable != self.described.0 {
            let build = Build::of(&executable, package, self.host.settings, self.host.reaper).await;
            self.described = (executable, build);
            self.report_description();
        }
    }

    fn report_description(&self) {
        let (settings, build) = (self.host.settings, &self.described.1);
        let description = build.describe(self.client.instance_uid(), &settings.agent);
        // A server waits for components that are announced.
        let capabilities = match build.components {
            Some(_) => settings.capabilities,
            None => settings.capabilities.without(Capability::ReportsAvailableComponents),
        };
        self.client.update(|status| {
            status.capabilities = capabilities;
            status.description = description;
            status.available_components.clone_from(&build.components);
        });
    }

    fn report_effective_config(&self, files: AgentConfigMap) {
        self.client.update(|status| status.effective_config = Some(EffectiveConfig { config_map: Some(files) }));
    }

    fn report_health(&self, health: Health) {
        self.client.update(|status| status.health = Some(health.into()));
    }
}

fn name_of(change: &Change) -> String {
    let short = |hash: &[u8]| hex::encode(&hash[..hash.len().min(5)]);
    match change {
        Change::Config(config) => format!("the configuration {}", short(&config.config_hash)),
        Change::Destinations(offer) => format!("the destinations of the settings {}", short(&offer.hash)),
        Change::Packages(packages) => match &packages.top_level {
            Some(package) => format!("the package {:?} {:?}", package.name, package.version),
            None => "the executable of the file".into(),
        },
    }
}

//! Keeps a working release running, and tries one change at a time. The [`schedule`] decides; this module does the I/O.
//!
//! A release is stored only after it has run, so the stored one is always one that has worked. Whatever fails, and
//! whenever the power is cut, the way back is to start that one.

mod health;
mod launch;
mod schedule;
#[cfg(test)]
mod tests;

use std::{future::pending, time::Duration};

use opamp::messages::{AgentCapabilities as Capability, AgentConfigMap, EffectiveConfig};
use opamp_client::Client;
use tokio::time::{Instant, sleep_until};

pub use self::schedule::Verdict;
use self::{
    health::Health,
    launch::{AgentPhase, Launch, PrepareError, Prepared, RunningAgent},
    schedule::{Attempt, Schedule, Step},
};
use crate::{
    agent::AgentEvent,
    collector::readers::{AddedReaders, lacks_default_port},
    data_flow::{DataFlow, Page},
    description::Build,
    host::Host,
    release::{Change, ChangeKind, Release, Releases},
    rendition::RenderError,
};

/// An agent that is ready again within this time stays healthy, so that a change does not look like a fault.
const RESTART_ALLOWANCE: Duration = Duration::from_secs(10);

/// The owner of the agent's process.
pub struct Runner<'a> {
    host: Host<'a>,
    client: Client,
    schedule: Schedule,
    agent: Option<RunningAgent>,
    /// What the server gets to see if the trial succeeds.
    trial_config: AgentConfigMap,
    /// When the health that the server has is no longer true, unless the agent is ready by then.
    health_ends_at: Option<Instant>,
    /// The executable that the server has a description of.
    build: Build,
    /// `None` unless the agent is a collector that can serve its counters.
    data_flow: Option<DataFlow>,
    /// Whether a reader that the supervisor adds leaves port 8888 in place. It does until another process has that.
    keeps_default_reader: bool,
    /// The last launch that was invalid only because of the reader for the counters. Its release runs without that.
    refused_with_counters: Option<Launch>,
}

/// What the runner has waited for.
pub enum RunnerEvent {
    Agent(AgentEvent),
    Counters(Page),
    /// [`Runner::advance`] is due.
    Deadline,
}

impl<'a> Runner<'a> {
    /// `build` is that of the current release. The agent starts with the first [`Self::advance`].
    pub fn new(host: Host<'a>, client: Client, releases: Releases, build: Build) -> Self {
        let schedule = Schedule::new(releases, &host.settings.agent, Instant::now());
        let data_flow = host.settings.reports_data_flow.then(|| DataFlow::new(client.clone())).transpose();
        let data_flow =
            data_flow.inspect_err(|error| tracing::warn!("Cannot reserve a port for the counters: {error}"));
        let mut runner = Self {
            host,
            client,
            schedule,
            agent: None,
            trial_config: AgentConfigMap::default(),
            health_ends_at: None,
            build,
            data_flow: data_flow.ok().flatten(),
            keeps_default_reader: true,
            refused_with_counters: None,
        };
        runner.report_description();
        runner.report_health(Health::Starting);
        runner
    }

    pub fn releases(&self) -> &Releases {
        self.schedule.releases()
    }

    pub fn offer(&mut self, change: Change) {
        self.schedule.offer(change, Instant::now());
    }

    pub fn withdraw(&mut self, kind: ChangeKind) {
        self.schedule.withdraw(kind, Instant::now());
    }

    pub fn restart(&mut self) {
        self.schedule.restart();
    }

    /// The agent's description and its own telemetry contain the instance UID.
    pub fn follow_instance_uid(&mut self) {
        self.report_description();
        self.schedule.refresh(Instant::now());
    }

    /// The server of a new connection may know nothing about the agent.
    pub fn connected(&mut self) {
        self.data_flow.iter_mut().for_each(DataFlow::repeat_report);
    }

    pub fn take_verdicts(&mut self) -> Vec<Verdict> {
        self.schedule.take_verdicts()
    }

    /// Does what is due. It waits for short commands and for an agent that stops, but never for one that starts.
    pub async fn advance(&mut self) {
        while let Some(step) = self.schedule.next_step(Instant::now()) {
            match step {
                Step::Stop => {
                    tracing::info!("Restarting the agent, as the server has asked");
                    self.stop().await;
                }
                Step::Try(attempt) => self.attempt(*attempt).await,
                Step::StartCurrent => self.start_current().await,
            }
        }
        if self.health_ends_at.is_some_and(|at| at <= Instant::now()) {
            self.report_health(Health::Starting);
        }
        self.tidy_storage();
    }

    /// Waits for the agent's next event, or until [`Self::advance`] is due. Cancelling the call loses nothing.
    pub async fn next_event(&mut self) -> RunnerEvent {
        let deadline = [self.schedule.deadline(), self.health_ends_at].into_iter().flatten().min();
        let from_agent = async {
            match &mut self.agent {
                Some(agent) => agent.watch.next().await,
                None => pending().await,
            }
        };
        let from_counters = async {
            match &mut self.data_flow {
                Some(data_flow) => data_flow.next_page().await,
                None => pending().await,
            }
        };
        tokio::select! {
            event = from_agent => RunnerEvent::Agent(event),
            page = from_counters => RunnerEvent::Counters(page),
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => RunnerEvent::Deadline,
        }
    }

    pub async fn handle(&mut self, event: RunnerEvent) {
        match (event, &mut self.data_flow) {
            (RunnerEvent::Agent(event), _) => self.follow_agent(event).await,
            (RunnerEvent::Counters(page), Some(data_flow)) => data_flow.handle(page),
            (RunnerEvent::Counters(_), None) | (RunnerEvent::Deadline, _) => {}
        }
    }

    async fn follow_agent(&mut self, event: AgentEvent) {
        let Some(agent) = &mut self.agent else { return };
        let started_at = agent.started_at;
        match event {
            AgentEvent::Ready => {
                tracing::info!("The agent is ready");
                agent.phase = AgentPhase::Ready;
                match self.schedule.trial().cloned() {
                    Some(attempt) => self.commit(attempt, self.trial_config.clone()).await,
                    None => self.schedule.ready(&agent.launch.rendition),
                }
                self.report_health(Health::Running(started_at));
                self.read_counters();
            }
            AgentEvent::NotReady(reason) if self.schedule.releases().is_proven() => {
                tracing::warn!("The agent is not ready: {reason}");
                agent.phase = AgentPhase::Troubled;
                self.report_health(Health::NotReady(started_at, reason));
            }
            AgentEvent::Proven => self.schedule.proven(),
            // It still runs its previous files, so the way back is another reload, without a gap.
            AgentEvent::RefusedReload(reason) if self.schedule.trial().is_some() => {
                agent.phase = AgentPhase::Refusing;
                self.schedule.fail(reason, Instant::now());
            }
            // A new release that hangs is as bad as one that crashes.
            AgentEvent::NotReady(reason) | AgentEvent::RefusedReload(reason) | AgentEvent::Failed(reason) => {
                let failed_start = (agent.phase != AgentPhase::Ready).then(|| agent.launch.clone());
                self.stop().await;
                match failed_start {
                    Some(launch) => self.follow_failed_start(&launch, reason).await,
                    None => self.fail(reason),
                }
            }
        }
    }

    fn read_counters(&mut self) {
        let (Some(data_flow), Some(agent)) = (&mut self.data_flow, &self.agent) else { return };
        let settings = &self.host.settings.agent;
        let config_file = self.host.storage.rendition(&agent.launch.rendition).join(&settings.config_name);
        data_flow.begin_run(&agent.launch.executable, &config_file, settings.readiness.settle_time);
    }

    /// Starts the agent again at once if only a reader that the supervisor has added was in its way.
    async fn follow_failed_start(&mut self, launch: &Launch, reason: String) {
        let trial = self.schedule.trial().cloned();
        let release = trial.as_ref().map_or_else(|| self.releases().current(), |trial| &trial.release).clone();
        let can_start = if lacks_default_port(&reason) {
            self.give_up_default_reader(&release, launch)
        } else {
            // A trial has been validated.
            trial.is_none() && self.give_up_counters(&release, launch).await
        };
        match trial {
            Some(attempt) if can_start => self.attempt(attempt).await,
            None if can_start => self.start_current().await,
            Some(_) | None => self.fail(reason),
        }
    }

    /// Leaves out port 8888 from now on, if that changes the files. A wrapper may have moved the default reader, so that
    /// several collectors can share the machine.
    fn give_up_default_reader(&mut self, release: &Release, failed: &Launch) -> bool {
        let readers = AddedReaders { keeps_default: false, ..self.added_readers() };
        let prepared = self.prepare_with(release, readers).ok().flatten();
        if prepared.is_none_or(|prepared| prepared.launch == *failed) {
            return false;
        }
        tracing::warn!("Another process has port 8888, so this collector does not serve its metrics there");
        self.keeps_default_reader = false;
        true
    }

    /// Leaves out the reader for the counters, if a release that is invalid becomes valid that way. An old collector does
    /// not know its settings, and a small one may not expand variables. The server hears that there are no counters.
    async fn give_up_counters(&mut self, release: &Release, failed: &Launch) -> bool {
        if self.data_flow.is_none() {
            return false;
        }
        let readers = AddedReaders { serves_counters: false, ..self.added_readers() };
        let Ok(Some(prepared)) = self.host.prepare(release, self.client.instance_uid(), readers) else { return false };
        if prepared.launch == *failed || self.host.validate(&prepared.launch).await.is_err() {
            return false;
        }
        // The failure may have had another cause, which has passed.
        if self.host.validate(failed).await.is_ok() {
            return false;
        }
        tracing::warn!("The collector refuses the reader for its counters, so rollouts cannot check its data");
        self.refused_with_counters = Some(failed.clone());
        true
    }

    fn added_readers(&self) -> AddedReaders {
        AddedReaders { keeps_default: self.keeps_default_reader, serves_counters: self.data_flow.is_some() }
    }

    fn prepare(&self, release: &Release) -> Result<Option<Prepared>, PrepareError> {
        self.prepare_with(release, self.added_readers())
    }

    fn prepare_with(&self, release: &Release, readers: AddedReaders) -> Result<Option<Prepared>, PrepareError> {
        let uid = self.client.instance_uid();
        match self.host.prepare(release, uid, readers)? {
            Some(prepared) if Some(&prepared.launch) == self.refused_with_counters.as_ref() => {
                self.host.prepare(release, uid, AddedReaders { serves_counters: false, ..readers })
            }
            prepared => Ok(prepared),
        }
    }

    /// Stops the agent for good.
    pub async fn end(&mut self) {
        self.schedule.end();
        self.tidy_storage();
        self.stop().await;
    }

    async fn stop(&mut self) {
        self.data_flow.iter_mut().for_each(DataFlow::end_run);
        // It stays in its place until it has ended, in case this call is cancelled.
        if let Some(agent) = &mut self.agent {
            self.health_ends_at.get_or_insert_with(|| Instant::now() + RESTART_ALLOWANCE);
            agent.process.stop(self.host.settings.agent.stop_grace_period).await;
        }
        self.agent = None;
    }

    fn fail(&mut self, reason: String) {
        tracing::error!("The agent has failed: {reason}");
        self.report_health(Health::Failed(reason.clone()));
        self.schedule.fail(reason, Instant::now());
    }

    async fn attempt(&mut self, mut attempt: Attempt) {
        self.adopt_local_config().await;
        let Prepared { launch, effective } = match self.prepare(&attempt.release) {
            Ok(Some(prepared)) => prepared,
            Ok(None) => return self.commit(attempt, AgentConfigMap::default()).await,
            Err(error) => return self.schedule.refuse(attempt.change, error.to_string(), Instant::now()),
        };
        // Local files can be a part of a configuration, with which nothing can be tried.
        if attempt.change.kind() != ChangeKind::Config && !self.releases().current().has_run() {
            return self.commit(attempt, effective).await;
        }
        attempt.release.rendition.clone_from(&launch.rendition);
        // Settings that do not concern the agent are not to blame for its state.
        if attempt.change.kind() == ChangeKind::Destinations && attempt.release.runs_like(self.releases().current()) {
            return self.commit(attempt, effective).await;
        }
        match self.phase_with(&launch) {
            Some(AgentPhase::Ready) => {
                self.schedule.begin_trial(attempt.clone());
                return self.commit(attempt, effective).await;
            }
            Some(AgentPhase::Starting | AgentPhase::Reloading) => self.schedule.begin_trial(attempt),
            Some(AgentPhase::Troubled | AgentPhase::Refusing) | None => {
                if let Err(reason) = self.host.validate(&launch).await {
                    if self.give_up_counters(&attempt.release, &launch).await {
                        return Box::pin(self.attempt(attempt)).await;
                    }
                    return self.schedule.refuse(attempt.change, reason, Instant::now());
                }
                tracing::info!("Trying {}", attempt.change);
                self.schedule.begin_trial(attempt);
                self.launch(launch).await;
            }
        }
        self.trial_config = effective;
    }

    /// On a new machine, an offer arrives before the local files have had time to run. If they are valid, they are the
    /// way back all the same.
    async fn adopt_local_config(&mut self) {
        let current = self.releases().current();
        if current.has_run() {
            return;
        }
        let Ok(Some(Prepared { launch, .. })) = self.prepare(current) else { return };
        if self.host.validate(&launch).await.is_ok() {
            self.schedule.set_rendition(&launch.rendition);
        }
    }

    /// Returns the agent's phase if it has been given this launch.
    fn phase_with(&self, launch: &Launch) -> Option<AgentPhase> {
        let agent = self.agent.as_ref()?;
        (agent.launch == *launch && !agent.process.has_exited()).then_some(agent.phase)
    }

    async fn launch(&mut self, launch: Launch) {
        self.data_flow.iter_mut().for_each(DataFlow::end_run);
        self.health_ends_at.get_or_insert_with(|| Instant::now() + RESTART_ALLOWANCE);
        if self.agent.as_mut().is_some_and(|agent| self.host.reload(agent, &launch)) {
            return;
        }
        self.stop().await;
        match self.host.start(launch, self.data_flow.as_ref().map(DataFlow::port)) {
            Ok(agent) => self.agent = Some(agent),
            Err(error) => self.fail(format!("{error}, so the agent cannot start")),
        }
    }

    async fn start_current(&mut self) {
        let current = self.releases().current();
        let launch = match self.prepare(current) {
            Ok(Some(Prepared { launch, effective })) => {
                self.report_effective_config(effective);
                launch
            }
            Ok(None) => {
                tracing::info!("The agent has no configuration yet, and does not run");
                self.stop().await;
                self.report_effective_config(AgentConfigMap::default());
                return self.report_health(Health::Unconfigured);
            }
            Err(error @ PrepareError::Storage(_)) => {
                let Some(last) = self.host.last_launch(current) else { return self.fail(error.to_string()) };
                tracing::warn!("Using the files of the last run: {error}");
                last
            }
            Err(PrepareError::Render(RenderError::Policy(violation))) if violation.may_pass() => {
                return self.fail(violation.to_string());
            }
            Err(PrepareError::Render(error)) => {
                let Some(launch) = self.substitute(&error.to_string()) else { return self.stop().await };
                launch
            }
        };
        if matches!(self.phase_with(&launch), None | Some(AgentPhase::Refusing)) {
            tracing::info!("Running the stored release, with {}", launch.executable.display());
            self.launch(launch).await;
        }
        self.follow_executable().await;
    }

    /// Returns the best that the policy allows in place of the current release, unless that is to run nothing.
    fn substitute(&mut self, reason: &str) -> Option<Launch> {
        let prepare = |release: Release| Some((self.prepare(&release).ok()?, release));
        let (prepared, release) = self.releases().substitutes().into_iter().find_map(prepare).unwrap_or_default();
        self.schedule.substitute(&release, reason);
        let Some(Prepared { launch, effective }) = prepared else {
            tracing::error!("The agent does not run, because no stored configuration is allowed: {reason}");
            self.report_health(Health::Failed(reason.into()));
            return None;
        };
        self.report_effective_config(effective);
        Some(launch)
    }

    async fn commit(&mut self, Attempt { change, release }: Attempt, effective: AgentConfigMap) {
        let is_new = release != *self.releases().current();
        let releases = self.releases().with(release);
        // A rollback to what is stored must also succeed with a full disk.
        if let Err(error) = self.host.storage.write(&releases)
            && is_new
        {
            let reason = format!("{error}, so the supervisor cannot store the change");
            return self.schedule.refuse(change, reason, Instant::now());
        }
        self.schedule.commit(change, releases);
        if is_new {
            self.data_flow.iter_mut().for_each(DataFlow::continue_run);
        }
        self.report_effective_config(effective);
        self.follow_executable().await;
    }

    fn tidy_storage(&mut self) {
        if let Some(releases) = self.schedule.take_unstored_releases() {
            // The next start finds the older state, and comes to the same result again.
            if let Err(error) = self.host.storage.write(releases) {
                return tracing::warn!("Cannot store the releases: {error}");
            }
        }
        let stored = self.releases().all().map(|release| release.rendition.as_str());
        let running = self.agent.iter().map(|agent| agent.launch.rendition.as_str());
        self.host.storage.keep_renditions(&stored.chain(running).collect::<Vec<_>>());
    }

    async fn follow_executable(&mut self) {
        let package = self.releases().current().package();
        if self.host.executable(package) != self.build.executable {
            self.build = Build::of(package, self.host).await;
            self.report_description();
        }
    }

    fn report_description(&self) {
        let settings = self.host.settings;
        let description = self.build.describe(self.client.instance_uid(), &settings.agent);
        // A server waits for components that are announced.
        let capabilities = match self.build.components {
            Some(_) => settings.capabilities,
            None => settings.capabilities.without(Capability::ReportsAvailableComponents),
        };
        self.client.update(|status| {
            status.capabilities = capabilities;
            status.description = description;
            status.available_components.clone_from(&self.build.components);
        });
    }

    fn report_effective_config(&self, files: AgentConfigMap) {
        self.client.update(|status| status.effective_config = Some(EffectiveConfig { config_map: Some(files) }));
    }

    fn report_health(&mut self, health: Health) {
        self.health_ends_at = None;
        self.client.update(|status| status.health = Some(health.into()));
    }
}

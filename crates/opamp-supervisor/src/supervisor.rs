//! The loop that passes events between the server, the connection, the installer and the runner.

use std::{convert::Infallible, io};

use futures::FutureExt as _;
use opamp::{
    InstanceUid,
    messages::{AgentCapabilities as Capability, AgentRemoteConfig},
};
use opamp_client::{AgentStatus, Client, Event, Outcome};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::sleep_until,
};

use crate::{
    agent::Reaper,
    connection::{Connection, Credentials},
    description::Build,
    host::Host,
    packages::{self, Installer},
    release::{Change, ChangeKind, Releases},
    runner::{Runner, Verdict},
    settings::Settings,
    storage::{OpenError, Storage},
};

/// Why the supervisor cannot start. Once it has, only a signal ends it.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Storage(#[from] OpenError),
    #[error("cannot handle signals")]
    Signals(#[from] io::Error),
}

/// Runs the agent until SIGTERM or SIGINT.
pub async fn run(settings: Settings) -> Result<(), StartError> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut is_told_to_stop = async || tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} };
    let (storage, reaper) = (Storage::open(&settings.storage)?, Reaper::start()?);
    let host = Host { settings: &settings, storage: &storage, reaper: &reaper };
    let mut supervisor = tokio::select! {
        supervisor = Supervisor::start(host) => supervisor,
        () = is_told_to_stop() => return Ok(()),
    };
    tokio::select! {
        never = supervisor.work() => match never {},
        () = is_told_to_stop() => tracing::info!("Stopping"),
    }
    tokio::join!(supervisor.client.disconnect(), supervisor.runner.end());
    Ok(())
}

struct Supervisor<'a> {
    host: Host<'a>,
    client: Client,
    connection: Connection<'a>,
    installer: Installer<'a>,
    runner: Runner<'a>,
    /// A configuration that came together with a package, and waits for its download.
    held_config: Option<AgentRemoteConfig>,
}

impl<'a> Supervisor<'a> {
    async fn start(host: Host<'a>) -> Self {
        let Host { settings, storage, .. } = host;
        if settings.capabilities.has(Capability::AcceptsRemoteConfig) && settings.policy.allows_everything() {
            tracing::info!(
                "Without policy.components, directories and environment, the server can make the agent read whatever its user can read"
            );
        }
        let uid = storage.read_uid().unwrap_or_else(|| {
            let uid = settings.agent.first_instance_uid.unwrap_or_else(InstanceUid::generate);
            store_uid(uid, storage);
            uid
        });
        let mut releases: Releases = storage.read();
        releases.restrict(settings.capabilities, |package| packages::is_intact(package, storage));
        if releases.begin_run()
            && let Err(error) = storage.write(&releases)
        {
            tracing::warn!("Cannot store the releases: {error}");
        }
        let build = Build::of(releases.current().package(), host).await;

        let mut credentials: Credentials = storage.read();
        if !settings.capabilities.has(Capability::AcceptsOpAmpConnectionSettings) {
            credentials.forget_offers();
        }
        // The client sends nothing until this task waits again, so its first message has all that follows.
        let client = Client::start(uid, AgentStatus::default(), credentials.accepted_settings(&settings.server));
        if let Some(config) = &releases.current().config {
            client.report_remote_config(&config.config_hash, &Outcome::Applied);
        }
        Self {
            host,
            connection: Connection::new(host, client.clone(), credentials, releases.current()),
            installer: Installer::new(host, client.clone(), &releases),
            runner: Runner::new(host, client.clone(), releases, build),
            client,
            held_config: None,
        }
    }

    async fn work(&mut self) -> Infallible {
        loop {
            if !self.installer.is_fetching()
                && let Some(config) = self.held_config.take()
            {
                self.runner.offer(Change::Config(config));
            }
            let connection_is_due = self.connection.advance();
            self.runner.advance().await;
            self.report_verdicts();
            tokio::select! {
                event = self.client.next_event() => self.receive_all(event),
                event = self.runner.next_event() => {
                    self.runner.handle(event).await;
                    self.report_verdicts();
                }
                event = self.installer.next_event() => {
                    if let Some(packages) = self.installer.handle(event, self.runner.releases()) {
                        self.runner.offer(Change::Packages(packages));
                    }
                }
                () = sleep_until(connection_is_due) => {}
            }
        }
    }

    /// Takes all events that wait, so that the offers of one message are tried in the right order.
    fn receive_all(&mut self, first: Event) {
        let mut has_packages = false;
        let mut next = Some(first);
        while let Some(event) = next {
            has_packages |= matches!(event, Event::Packages(_));
            match event {
                // A configuration that comes later does not wait: it may be a rollback.
                Event::RemoteConfig(config) if has_packages => {
                    self.runner.withdraw(ChangeKind::Config);
                    self.held_config = Some(config);
                }
                other => self.receive(other),
            }
            next = self.client.next_event().now_or_never();
        }
    }

    fn receive(&mut self, event: Event) {
        match event {
            Event::Connected => {
                self.connection.connected();
                self.runner.connected();
            }
            Event::ConnectionFailed { failure, failures } => self.connection.connection_failed(&failure, failures),
            Event::SettingsTried(result) => self.connection.finish_trial(result),
            Event::CertificateRefused(words) => self.connection.certificate_refused(&words),
            Event::InstanceUid(uid) => {
                tracing::info!("The server has assigned the instance UID {uid}");
                store_uid(uid, self.host.storage);
                self.connection.follow_instance_uid();
                self.runner.follow_instance_uid();
            }
            Event::ConnectionSettings(offer) => {
                if let Some(destinations) = self.connection.receive(*offer) {
                    self.runner.offer(Change::Destinations(Box::new(destinations)));
                }
            }
            Event::Packages(offer) => match self.installer.receive(offer, self.runner.releases()) {
                Some(packages) => self.runner.offer(Change::Packages(packages)),
                None => self.runner.withdraw(ChangeKind::Packages),
            },
            Event::RemoteConfig(config) => {
                self.held_config = None;
                self.runner.offer(Change::Config(config));
            }
            Event::Restart => self.runner.restart(),
            Event::ServerError(words) => tracing::warn!("The server reports an error: {}", words.escape_debug()),
            // In the supervisor's only custom capability, the server sends nothing.
            Event::CustomMessage(_) => {}
        }
    }

    fn report_verdicts(&mut self) {
        for Verdict { change, outcome } in self.runner.take_verdicts() {
            match &outcome {
                Outcome::Applied => tracing::info!("Applied {change}"),
                Outcome::Failed(reason) => tracing::error!("Cannot apply {change}: {reason}"),
            }
            match change {
                Change::Config(config) => self.client.report_remote_config(&config.config_hash, &outcome),
                Change::Destinations(offer) => self.connection.finish_destinations(&offer.hash, outcome),
                Change::Packages(packages) => self.installer.finish(&packages, outcome, self.runner.releases()),
            }
        }
    }
}

fn store_uid(uid: InstanceUid, storage: &Storage) {
    if let Err(error) = storage.write_uid(uid) {
        tracing::warn!("Cannot store the instance UID, so the agent has another one after a restart: {error}");
    }
}

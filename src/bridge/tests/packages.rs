//! Packages, and their order relative to the configuration.

use std::{sync::Arc, time::Duration};

use opamp::messages::{
    AgentCapabilities as Capability, AgentToServer, DownloadableFile, Header, Headers, PackageDownloadDetails,
    PackageStatus, PackageStatusEnum as State, PackageStatuses, PackagesAvailable, RemoteConfigStatuses, ServerToAgent,
};
use opamp_operator_api::{
    agent_package::AgentPackage,
    condition::{
        ConditionType::{ConfigApplied, PackagesInstalled},
        find,
    },
};
use opamp_operator_core::{
    fleets::{
        FleetEntry,
        fleet::{Offering, RolloutAttempt},
    },
    revisions::{
        credentials::{Credential, Credentials},
        packages::RevisionPackage,
        references::SourceReference,
        revision::{ContentOrigin, Revision},
    },
    rollout::order::AgentOrder,
};
use serde_json::json;

use super::{
    fleets::{FleetBuilder as _, with_file},
    harness::{Agent, Replica, Socket, advance, asks_for_all, fleet, offered, text},
};

const TOKEN: &str = "canary-5c1e0b77";

/// Returns a fleet that has offered these versions in turn. Each has a file, an executable and the same addon.
fn edge(versions: &[&str]) -> Vec<FleetEntry> {
    let (reference, token) = (SourceReference::secret("store", "key"), Credential::new(TOKEN.into(), None));
    let found = [(reference.clone(), Ok(token.clone()))].into();
    let package = |name, spec| {
        RevisionPackage::new(&AgentPackage::new(name, serde_json::from_value(spec).unwrap()), &found).unwrap()
    };
    let artifacts = ["windows", "linux"].map(|os| {
        json!({
            "selector": {"matchAttributes": {"os.type": os}}, "url": format!("https://store/{os}.tar.gz"),
            "sha256": "aB".repeat(32), "signature": "AP8=",
            "headers": [{"name": "X-Key", "valueFrom": {"secretKeyRef": {"name": "store", "key": "key"}}}],
        })
    });
    let rules = json!([{"url": "https://store/rules.zip", "sha256": "01".repeat(32)}]);
    let mut edge = fleet("telemetry", "edge");
    edge.credentials = Some(Arc::new(Credentials::new(&edge.uid, &[(reference, token)].into())));
    for version in versions {
        let packages = vec![
            package("otelcol", json!({"packageName": "", "version": version, "artifacts": artifacts})),
            package("rules", json!({"type": "Addon", "version": "7", "artifacts": rules})),
        ];
        edge = edge.giving_revision(Revision { packages, ..with_file(version, ContentOrigin::Inline) });
    }
    vec![edge]
}

/// An agent that reports its packages like opamp-go.
struct Installer {
    agent: Agent,
    socket: Socket,
    statuses: PackageStatuses,
}

impl Installer {
    fn new(replica: &Replica) -> Self {
        let mut agent = Agent::new();
        agent.capabilities |= Capability::AcceptsPackages as u64 | Capability::ReportsPackageStatuses as u64;
        Self { agent, socket: replica.open(), statuses: PackageStatuses::default() }
    }

    /// Returns an agent that runs what the fleet offers.
    async fn up_to_date(replica: &Replica) -> Self {
        let mut installer = Self::new(replica);
        let offer = only_packages(installer.report_all());
        assert_eq!(text(&installer.report(&offer, "", State::Installed)), None, "the addon is missing");
        let config = installer.report(&offer, "rules", State::Installed);
        installer.answer(&config, RemoteConfigStatuses::Applied);
        replica.settled().await;
        installer
    }

    fn report_all(&mut self) -> ServerToAgent {
        self.socket.send_one(&AgentToServer { package_statuses: Some(self.statuses.clone()), ..self.agent.report() })
    }

    fn report(&mut self, offer: &PackagesAvailable, name: &str, state: State) -> ServerToAgent {
        self.statuses.server_provided_all_packages_hash = offer.all_packages_hash.clone();
        let (status, package) = (self.statuses.packages.entry(name.into()).or_default(), &offer.packages[name]);
        (status.server_offered_version, status.server_offered_hash) = (package.version.clone(), package.hash.clone());
        status.set_status(state);
        status.download_details =
            Some(PackageDownloadDetails { download_percent: 40.5, download_bytes_per_second: 2e3 });
        if state == State::Installed {
            (status.agent_has_version, status.agent_has_hash) = (package.version.clone(), package.hash.clone());
        } else if state == State::InstallFailed {
            status.error_message = format!("{TOKEN} was refused");
        }
        self.socket.send_one(&AgentToServer { package_statuses: Some(self.statuses.clone()), ..self.agent.heartbeat() })
    }

    fn answer(&mut self, config: &ServerToAgent, state: RemoteConfigStatuses) -> ServerToAgent {
        self.socket.send_one(&self.agent.about(&offered(config).expect("a configuration"), state, ""))
    }

    /// Changes the fleet, and returns what the agent gets.
    async fn change(&self, replica: &Replica, versions: &[&str]) -> ServerToAgent {
        replica.publish(edge(versions));
        advance(Duration::from_secs(1)).await;
        replica.settled().await;
        self.socket.pushed().pop().expect("a message")
    }

    async fn condition(&self, replica: &Replica) -> String {
        replica.settled().await;
        let status = replica.status(self.agent.uid);
        let condition = find(&status.conditions, PackagesInstalled).unwrap();
        format!("{}: {}", condition.reason, condition.message)
    }
}

#[track_caller]
fn only_packages(message: ServerToAgent) -> PackagesAvailable {
    assert_eq!(message.remote_config, None);
    message.packages_available.expect("packages")
}

#[tokio::test(start_paused = true)]
async fn first_reply_offers_all_packages_with_the_artifacts_for_the_agent() {
    let offer = only_packages(Installer::new(&Replica::alone(edge(&["1"]))).report_all());
    let listed: Vec<_> =
        offer.packages.iter().map(|(name, it)| (&**name, it.r#type, &*it.version, it.hash.len())).collect();
    assert_eq!((listed, offer.all_packages_hash.len()), (vec![("", 0, "1", 32), ("rules", 1, "7", 32)], 32));
    let file = DownloadableFile {
        download_url: "https://store/linux.tar.gz".into(),
        content_hash: vec![0xab; 32].into(),
        signature: vec![0, 0xff].into(),
        headers: Some(Headers { headers: vec![Header { key: "X-Key".into(), value: TOKEN.into() }] }),
    };
    assert_eq!(offer.packages[""].file, Some(file));
}

#[tokio::test(start_paused = true)]
async fn agent_that_accepts_no_packages_gets_only_the_configuration() {
    let (replica, mut agent) = (Replica::alone(edge(&["1"])), Agent::new());
    let reply = replica.open().send_one(&agent.report());
    assert_eq!((text(&reply), reply.packages_available), (Some("1".into()), None));
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, PackagesInstalled), "Unknown, PackagesUnsupported");
}

#[tokio::test(start_paused = true)]
async fn agent_never_gets_a_partial_set() {
    for (os, expected) in [
        ("aix", "NoArtifact: AgentPackage otelcol has no artifact"),
        ("linux", "InstallPending: AgentPackage otelcol: key key of Secret store is missing"),
    ] {
        let replica = Replica::alone(vec![FleetEntry { credentials: None, ..edge(&["1"]).remove(0) }]);
        let mut installer = Installer::new(&replica);
        installer.agent.attributes.insert("os.type".into(), os.into());
        assert_eq!(installer.report_all().packages_available, None);
        assert!(installer.condition(&replica).await.starts_with(expected), "{os}");
    }
}

#[tokio::test(start_paused = true)]
async fn status_shows_each_state_and_local_packages_cause_no_offer() {
    let replica = Replica::alone(edge(&["1"]));
    let mut installer = Installer::up_to_date(&replica).await;
    let offer = only_packages(installer.change(&replica, &["1", "2"]).await);
    assert_eq!(offer.packages.len(), 2, "the unchanged addon is part of the set");
    installer.statuses.packages.insert("local".into(), PackageStatus::default());
    for (state, expected, installed, percent) in [
        (State::InstallPending, r#"InstallPending: package "" 2"#, "1", None),
        (State::Downloading, r#"Downloading: package "" 2: 40 % at 2000 bytes/s"#, "1", Some(40)),
        (State::Installing, r#"Installing: package "" 2"#, "1", None),
        (State::InstallFailed, r#"InstallFailed: package "" 2: [redacted] was refused"#, "1", None),
        (State::Installed, "Installed: ", "2", None),
    ] {
        let reply = installer.report(&offer, "", state);
        assert_eq!((reply.packages_available, reply.remote_config.is_some()), (None, state == State::Installed));
        assert_eq!(installer.condition(&replica).await, expected);
        let [own, _, local] = &replica.status(installer.agent.uid).packages[..] else { panic!("three packages") };
        assert_eq!((&*own.offered_version, &*own.installed_version, own.download_percent), ("2", installed, percent));
        assert!(expected.starts_with(&own.status) && local.name == "local");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_set_is_repeated_only_on_request_even_after_a_restart() {
    let replica = Replica::alone(edge(&["1"]));
    let mut installer = Installer::new(&replica);
    let offer = only_packages(installer.report_all());
    installer.statuses.error_message = "disk full".into();
    installer.report(&offer, "", State::InstallFailed);
    replica.settled().await;
    let server = replica.server.clone();
    replica.kill();
    let replica = Replica::with(server, ("opamp-operator-0", "second"), edge(&["1"]));
    installer.socket = replica.open();
    for _ in 0..3 {
        assert_eq!(installer.socket.send_one(&installer.agent.heartbeat()).packages_available, None);
        assert_eq!(installer.condition(&replica).await, "InstallFailed: the packages failed: disk full");
        assert!(installer.socket.pushed().iter().all(|it| it.packages_available.is_none() && text(it).is_none()));
        assert_eq!(installer.report_all().packages_available, None);
        advance(Duration::from_secs(1_000)).await;
    }
    assert_eq!(replica.condition(installer.agent.uid, ConfigApplied), "False, WaitingForPackages");
    let request = json!({"spec": {"reoffer": {"requestedAt": "2026-11-29T12:00:00Z"}}});
    replica.server.modify("telemetry", &installer.agent.uid.to_string(), &request);
    replica.settled().await;
    assert_eq!(only_packages(installer.socket.pushed().remove(0)), offer);
}

#[tokio::test(start_paused = true)]
async fn rollback_offers_the_packages_after_the_result_of_the_configuration() {
    for result in [RemoteConfigStatuses::Applied, RemoteConfigStatuses::Failed] {
        let replica = Replica::alone(edge(&["1", "2"]));
        let mut installer = Installer::up_to_date(&replica).await;
        let config = installer.change(&replica, &["1", "2", "1"]).await;
        assert_eq!((text(&config), &config.packages_available), (Some("1".into()), &None));
        assert_eq!(installer.answer(&config, RemoteConfigStatuses::Applying).packages_available, None);
        assert_eq!(only_packages(installer.answer(&config, result)).packages[""].version, "1");
        only_packages(Installer::new(&replica).report_all());
    }
}

#[tokio::test(start_paused = true)]
async fn failed_upgrade_needs_no_offer_to_roll_back_and_a_new_attempt_repeats_it() {
    let replica = Replica::alone(edge(&["1"]));
    let mut installer = Installer::up_to_date(&replica).await;
    let offer = only_packages(installer.change(&replica, &["1", "2"]).await);
    installer.report(&offer, "", State::InstallFailed);
    replica.publish(edge(&["1", "2", "1"]));
    assert_eq!(installer.condition(&replica).await, "Installed: ");
    assert_eq!(installer.socket.pushed(), []);

    let mut fleets = edge(&["1", "2", "1", "2"]);
    let Offering::Revisions(revisions) = &mut fleets[0].offering else { panic!("revisions") };
    revisions.attempt = Some(Arc::new(RolloutAttempt {
        rollout_epoch: 4,
        started_at: opamp_server::now().wall,
        step: 1,
        order: AgentOrder::default(),
        is_stopped: false,
    }));
    replica.publish(fleets);
    assert!(installer.condition(&replica).await.starts_with("InstallPending"), "the old failure does not count");
    assert_eq!(only_packages(installer.socket.pushed().remove(0)), offer);
    installer.report(&offer, "", State::InstallFailed);
    assert!(installer.condition(&replica).await.starts_with("InstallFailed"));
}

#[tokio::test(start_paused = true)]
async fn progress_of_an_earlier_download_does_not_fail_a_newer_set() {
    let replica = Replica::alone(edge(&["1"]));
    let mut installer = Installer::new(&replica);
    let earlier = only_packages(installer.report_all());
    installer.report(&earlier, "", State::Downloading);
    only_packages(installer.change(&replica, &["1", "2"]).await);
    for _ in 0..5 {
        assert_eq!(installer.report(&earlier, "", State::Downloading).packages_available, None);
    }
    assert!(installer.condition(&replica).await.starts_with("InstallPending"));
}

#[tokio::test(start_paused = true)]
async fn agent_that_crashes_during_each_installation_gets_six_offers() {
    let replica = Replica::alone(edge(&["1"]));
    let (mut installer, mut offers) = (Installer::new(&replica), 0);
    for _ in 0..10 {
        offers += usize::from(installer.report_all().packages_available.is_some());
        advance(Duration::from_secs(1_000)).await;
        std::mem::replace(&mut installer.socket, replica.open()).close();
    }
    assert_eq!(offers, 6);
}

#[tokio::test(start_paused = true)]
async fn removal_of_a_package_is_pending_until_the_agent_answers() {
    let replica = Replica::alone(edge(&["1"]));
    let mut installer = Installer::up_to_date(&replica).await;
    let edge = edge(&["1"]).remove(0);
    let packages = edge.revisions().next().unwrap().without_files().packages[..1].to_vec();
    replica.publish(vec![edge.giving_revision(Revision { packages, ..Revision::default() })]);
    assert!(installer.condition(&replica).await.starts_with("InstallPending"));
    let offer = only_packages(installer.socket.pushed().remove(0));
    installer.report(&offer, "", State::Installed);
    assert_eq!(installer.condition(&replica).await, "Installed: ");
}

#[tokio::test(start_paused = true)]
async fn set_fails_with_a_reason_if_the_agent_ignores_all_offers() {
    let replica = Replica::alone(edge(&["1"]));
    let mut installer = Installer::new(&replica);
    only_packages(installer.report_all());
    for is_repeated in [true, true, true, true, true, false] {
        assert!(installer.condition(&replica).await.starts_with("InstallPending"));
        advance(Duration::from_secs(1_000)).await;
        let reply = installer.socket.send_one(&installer.agent.heartbeat());
        assert_eq!(reply.packages_available.is_some(), is_repeated);
    }
    let expected = "InstallFailed: the packages failed: the offer was sent 6 times, but the agent reports no result";
    assert_eq!(installer.condition(&replica).await, expected);
}

#[tokio::test(start_paused = true)]
async fn rollback_pushes_the_packages_after_it_gives_up_the_configuration() {
    let replica = Replica::alone(edge(&["1", "2"]));
    let mut installer = Installer::up_to_date(&replica).await;
    installer.change(&replica, &["1", "2", "1"]).await;
    for is_repeated in [true, true, true, true, true, false] {
        assert_eq!(installer.socket.pushed(), []);
        advance(Duration::from_secs(1_000)).await;
        assert_eq!(text(&installer.socket.send_one(&installer.agent.heartbeat())).is_some(), is_repeated);
    }
    assert_eq!(only_packages(installer.socket.pushed().remove(0)).packages[""].version, "1");
}

#[tokio::test(start_paused = true)]
async fn late_object_says_when_the_installation_has_ended() {
    let replica = Replica::alone(edge(&["1.0"]));
    let mut installer = Installer::up_to_date(&replica).await;
    let offer = only_packages(installer.change(&replica, &["1.0", "2.0"]).await);
    advance(Duration::from_secs(40)).await;
    installer.report(&offer, "", State::Installed);
    let installed_at = opamp_server::now().wall.as_second();
    replica.settled().await;

    advance(Duration::from_secs(100)).await;
    replica.server.delete("telemetry", &installer.agent.uid.to_string());
    replica.show();
    replica.settled().await;
    let revision = replica.status(installer.agent.uid).revision.unwrap();
    assert_eq!(revision.disturbed_at.map(|time| time.0.as_second()), Some(installed_at));
}

#[tokio::test(start_paused = true)]
async fn agent_that_was_sent_its_packages_keeps_the_update_when_the_rollout_stops() {
    let replica = Replica::alone(edge(&["1"]));
    let mut installer = Installer::up_to_date(&replica).await;
    let offer = only_packages(installer.change(&replica, &["1", "2"]).await);

    let mut fleets = edge(&["1", "2"]);
    let Offering::Revisions(revisions) = &mut fleets[0].offering else { panic!("revisions") };
    revisions.current = edge(&["1"])[0].revisions().next().cloned();
    revisions.attempt = Some(Arc::new(RolloutAttempt {
        rollout_epoch: 2,
        started_at: opamp_server::now().wall,
        step: 1,
        order: AgentOrder::default(),
        is_stopped: true,
    }));
    replica.publish(fleets);
    replica.settled().await;
    assert_eq!(text(&installer.report(&offer, "", State::Installed)).as_deref(), Some("2"));
}

#[tokio::test(start_paused = true)]
async fn agent_that_announces_packages_in_an_ordinary_message_is_asked_for_its_report() {
    let replica = Replica::alone(edge(&["1"]));
    let mut installer = Installer::new(&replica);
    // Its reports lack the health that it promises, so an earlier request for a full report is still open.
    let health = Capability::ReportsHealth as u64;
    let with_packages = installer.agent.capabilities | health;
    installer.agent.capabilities = Agent::new().capabilities | health;
    installer.agent.join(&installer.socket);
    replica.settled().await;

    installer.agent.capabilities = with_packages;
    assert!(asks_for_all(&installer.socket.send_one(&installer.agent.heartbeat())));
    assert!(installer.socket.send_one(&installer.agent.report()).packages_available.is_some());
}

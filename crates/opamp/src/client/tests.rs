//! Tests of the client's session, as dialogues with a server.

use proptest::prelude::*;
use prost::Message as _;

use super::*;
use crate::messages::{
    AgentCapabilities as Capability, AgentIdentification, AgentRemoteConfig, AvailableComponents, ComponentDetails,
    ComponentHealth, ConnectionSettingsOffers, ConnectionSettingsStatuses, CustomCapabilities, EffectiveConfig, Header,
    Headers, OpAmpConnectionSettings, PackageStatus, PackagesAvailable, RemoteConfigStatuses, RetryInfo,
    ServerErrorResponse, ServerErrorResponseType, ServerToAgent, ServerToAgentCommand, TelemetryConnectionSettings,
    TlsCertificate, TlsConnectionSettings, server_error_response::Details,
};

const ALL_CAPABILITIES: u64 = 0xfffe;
const SECOND: Duration = Duration::from_secs(1);

/// A session, and a clock that the test moves.
struct Dialogue {
    session: ClientSession,
    now: Instant,
}

impl Dialogue {
    fn new(endpoint: &str, capabilities: u64) -> Self {
        let status = AgentStatus {
            capabilities: crate::capabilities::CapabilitySet::from_bits(capabilities),
            health: Some(ComponentHealth { healthy: true, ..ComponentHealth::default() }),
            effective_config: Some(EffectiveConfig::default()),
            available_components: Some(AvailableComponents {
                components: [("receivers".into(), ComponentDetails::default())].into(),
                hash: "components".into(),
            }),
            custom_capabilities: vec!["com.example.echo".into()],
            ..AgentStatus::default()
        };
        let now = Instant::now();
        Self {
            session: ClientSession::new(InstanceUid::generate(), status, ServerSettings::new(endpoint), 7, now),
            now,
        }
    }

    /// Returns a session whose first report has been answered.
    fn established(endpoint: &str, capabilities: u64) -> Self {
        let mut dialogue = Self::new(endpoint, capabilities);
        dialogue.connects();
        dialogue.answer(ServerToAgent { capabilities: 0x7f, ..ServerToAgent::default() });
        assert_eq!(dialogue.events(), [Event::Connected]);
        dialogue
    }

    fn websocket() -> Self {
        Self::established("ws://first", ALL_CAPABILITIES)
    }

    /// Moves the clock to the next action, and returns how long that took.
    fn wait(&mut self) -> Duration {
        let waited = self.session.action_deadline().unwrap().saturating_duration_since(self.now);
        self.now += waited;
        waited
    }

    fn action(&mut self) -> Option<Action> {
        self.session.poll_action(self.now)
    }

    /// Expects a connection, and returns its endpoint and its first message.
    fn connects(&mut self) -> (String, AgentToServer) {
        let Some(Action::Connect(settings)) = self.action() else { panic!("no connection") };
        (settings.endpoint, self.sent())
    }

    fn sent(&mut self) -> AgentToServer {
        let Some(Action::Send(message)) = self.action() else { panic!("no message") };
        *message
    }

    /// Returns the next message, and acknowledges it.
    fn exchange(&mut self) -> AgentToServer {
        let message = self.sent();
        self.answer(ServerToAgent::default());
        message
    }

    fn answer(&mut self, message: ServerToAgent) {
        let instance_uid = self.session.uid.as_bytes().to_vec().into();
        self.session.receive(ServerToAgent { instance_uid, ..message }.encode_to_vec().into(), self.now);
    }

    fn fail(&mut self, failure: ConnectionFailure) {
        self.session.connection_failed(failure, self.now);
        while self.action().unwrap() != Action::Close {}
    }

    fn events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.session.poll_event(self.now)).collect()
    }

    fn set_error(&mut self, text: &str) {
        self.session.update(|status| status.health.as_mut().unwrap().last_error = text.into());
    }
}

fn broken() -> ConnectionFailure {
    ConnectionFailure::Broken("reset".into())
}

fn config(hash: &'static str) -> AgentRemoteConfig {
    AgentRemoteConfig { config: None, config_hash: hash.into() }
}

fn offering(hash: &'static str) -> ServerToAgent {
    ServerToAgent { remote_config: Some(config(hash)), ..ServerToAgent::default() }
}

fn flags(flags: u64) -> ServerToAgent {
    ServerToAgent { flags, ..ServerToAgent::default() }
}

fn error(kind: ServerErrorResponseType, details: Option<Details>) -> ServerToAgent {
    let error = ServerErrorResponse { r#type: kind.into(), error_message: "no".into(), details };
    ServerToAgent { error_response: Some(error), ..ServerToAgent::default() }
}

fn echo(data: Bytes) -> CustomMessage {
    CustomMessage { capability: "com.example.echo".into(), r#type: "ping".into(), data }
}

fn is_heartbeat(message: &AgentToServer) -> bool {
    let AgentToServer { instance_uid, sequence_num, capabilities, .. } = message.clone();
    *message == AgentToServer { instance_uid, sequence_num, capabilities, ..AgentToServer::default() }
}

#[test]
fn first_message_is_a_full_report_and_waits_for_its_answer() {
    let mut dialogue = Dialogue::new("ws://first", ALL_CAPABILITIES);
    let (_, first) = dialogue.connects();
    assert_eq!((first.instance_uid.len(), first.sequence_num, first.capabilities), (16, 0, 0xffff));
    assert!(first.agent_description.is_some() && first.health.is_some() && first.effective_config.is_some());
    assert!(first.remote_config_status.is_some() && first.package_statuses.is_some());
    dialogue.set_error("later");
    assert_eq!(dialogue.action(), None);
    dialogue.answer(ServerToAgent::default());
    assert_eq!(dialogue.sent().sequence_num, 1);
}

#[test]
fn report_has_only_the_changed_parts_whole_and_in_their_newest_state() {
    let mut dialogue = Dialogue::websocket();
    dialogue.set_error("older");
    dialogue.set_error("newer");
    let mut report = dialogue.exchange();
    let expected = ComponentHealth { healthy: true, last_error: "newer".into(), ..ComponentHealth::default() };
    assert_eq!(report.health.take(), Some(expected));
    assert!(is_heartbeat(&report));
    dialogue.set_error("newer");
    assert_eq!(dialogue.action(), None, "nothing has changed");
}

#[test]
fn parts_without_a_capability_are_not_reported() {
    let (_, first) = Dialogue::new("ws://first", 0).connects();
    assert_eq!((first.capabilities, first.health, first.effective_config), (1, None, None));
    assert_eq!((first.remote_config_status, first.available_components), (None, None));
}

#[test]
fn parts_that_the_server_does_not_accept_wait_until_it_does() {
    let mut dialogue = Dialogue::websocket();
    dialogue.answer(ServerToAgent { capabilities: 1, ..ServerToAgent::default() });
    dialogue.session.update(|status| status.effective_config.as_mut().unwrap().config_map = Some(<_>::default()));
    dialogue.session.report_packages(PackageStatuses::default(), dialogue.now);
    dialogue.session.request_certificate("request".into());
    assert_eq!(dialogue.action(), None);
    dialogue.answer(ServerToAgent { capabilities: 0x55, ..ServerToAgent::default() });
    let report = dialogue.sent();
    assert!(report.effective_config.is_some() && report.package_statuses.is_some());
    assert!(report.connection_settings_request.is_some());
}

#[test]
fn effective_configuration_that_is_too_large_does_not_block_the_other_parts() {
    let mut dialogue = Dialogue::new("ws://first", ALL_CAPABILITIES);
    let file = crate::messages::AgentConfigFile { body: vec![0; MESSAGE_LIMIT].into(), ..<_>::default() };
    let config_map = Some(crate::messages::AgentConfigMap { config_map: [(String::new(), file)].into() });
    dialogue.session.update(|status| status.effective_config = Some(EffectiveConfig { config_map }));
    let (_, first) = dialogue.connects();
    assert!(first.effective_config.is_none() && first.health.is_some());
}

#[test]
fn flags_get_the_full_state_and_the_components() {
    let mut dialogue = Dialogue::websocket();
    dialogue.answer(flags(1));
    let full = dialogue.exchange();
    assert!(full.agent_description.is_some() && full.health.is_some() && full.connection_settings_status.is_some());
    let summary = full.available_components.unwrap();
    assert_eq!((&*summary.hash, summary.components.len()), (&b"components"[..], 0));
    dialogue.answer(flags(2));
    assert_eq!(dialogue.exchange().available_components.unwrap().components.len(), 1);
}

#[test]
fn changed_components_are_reported_by_their_hash() {
    let mut dialogue = Dialogue::websocket();
    dialogue.session.update(|status| status.available_components.as_mut().unwrap().hash = "newer".into());
    let summary = AvailableComponents { hash: "newer".into(), ..AvailableComponents::default() };
    assert_eq!(dialogue.exchange().available_components, Some(summary));
}

#[test]
fn server_that_always_asks_gets_one_full_report_per_second() {
    let mut dialogue = Dialogue::websocket();
    let start = dialogue.now;
    for _ in 0..103 {
        dialogue.answer(flags(3));
        dialogue.wait();
        dialogue.sent();
    }
    assert_eq!(dialogue.now - start, 100 * SECOND);
}

#[test]
fn heartbeats_and_polls_follow_the_interval_since_the_last_message() {
    for (case, endpoint, capabilities, offered, expected) in [
        ("default", "ws://a", ALL_CAPABILITIES, None, Some(30)),
        ("offered", "ws://a", ALL_CAPABILITIES, Some(7), Some(7)),
        ("turned off", "ws://a", ALL_CAPABILITIES, Some(0), None),
        ("no capability", "ws://a", 0, None, None),
        ("polls need no capability", "http://a", 0, None, Some(30)),
        ("polls cannot be turned off", "http://a", ALL_CAPABILITIES, Some(0), Some(30)),
        ("at most a day", "http://a", ALL_CAPABILITIES, Some(u64::MAX), Some(86_400)),
    ] {
        let mut dialogue = Dialogue::established(endpoint, capabilities);
        if let Some(seconds) = offered {
            let heartbeat_interval = Duration::from_secs(seconds);
            dialogue
                .session
                .try_settings(ServerSettings { heartbeat_interval, ..ServerSettings::new(endpoint) }, dialogue.now);
            assert_eq!(dialogue.events(), [Event::SettingsTried(Ok(()))], "{case}");
        }
        let interval = dialogue.session.action_deadline().map(|_| dialogue.wait().as_secs());
        assert_eq!(interval, expected, "{case}");
        assert!(interval.is_none() || is_heartbeat(&dialogue.sent()), "{case}");
    }
}

#[test]
fn report_postpones_the_next_heartbeat() {
    let mut dialogue = Dialogue::websocket();
    dialogue.now += 20 * SECOND;
    dialogue.set_error("news");
    dialogue.exchange();
    assert_eq!(dialogue.wait(), 30 * SECOND);
}

#[test]
fn failed_connections_back_off_with_jitter() {
    let mut dialogue = Dialogue::new("ws://first", 0);
    for base in [1, 2, 4, 8, 16, 32, 60, 60] {
        dialogue.connects();
        dialogue.fail(broken());
        let (delay, base) = (dialogue.wait(), base * SECOND);
        assert!(base / 2 <= delay && delay < base * 3 / 2 && delay != base, "{delay:?} for {base:?}");
    }
    assert_eq!(dialogue.events(), [Event::ConnectionFailed { failure: broken(), failures: 8 }]);
}

#[test]
fn lost_connection_is_replaced_at_once_only_if_it_was_stable() {
    for (lifetime, is_at_once) in [(10 * SECOND, true), (SECOND, false)] {
        let mut dialogue = Dialogue::websocket();
        dialogue.now += lifetime;
        dialogue.fail(broken());
        assert_eq!(dialogue.wait().is_zero(), is_at_once);
        let (_, first) = dialogue.connects();
        assert!(first.sequence_num == 1 && first.health.is_some(), "the sequence goes on, with a full report");
    }
}

#[test]
fn silent_server_ends_the_connection_and_gets_more_time_on_the_next() {
    let mut dialogue = Dialogue::new("http://first", 0);
    for timeout in [30, 60, 120] {
        dialogue.connects();
        assert_eq!(dialogue.wait(), timeout * SECOND);
        assert_eq!(dialogue.action(), Some(Action::Close));
        dialogue.wait();
    }
}

#[test]
fn unavailable_server_gets_a_goodbye_and_its_delay_up_to_an_hour() {
    for (nanoseconds, least) in [(45_000_000_000, 45 * SECOND), (u64::MAX, 3_600 * SECOND)] {
        let mut dialogue = Dialogue::websocket();
        let retry = Details::RetryInfo(RetryInfo { retry_after_nanoseconds: nanoseconds });
        dialogue.answer(error(ServerErrorResponseType::Unavailable, Some(retry)));
        assert!(dialogue.sent().agent_disconnect.is_some());
        assert_eq!(dialogue.action(), Some(Action::Close));
        dialogue.set_error("no reason to return early");
        let delay = dialogue.wait();
        assert!(least <= delay && delay <= least * 11 / 10, "{delay:?}");
        dialogue.connects();
    }
}

#[test]
fn bad_request_is_not_sent_again() {
    let mut dialogue = Dialogue::websocket();
    dialogue.set_error("refused");
    dialogue.sent();
    dialogue
        .answer(ServerToAgent { remote_config: Some(config("a")), ..error(ServerErrorResponseType::BadRequest, None) });
    assert_eq!(dialogue.events(), [Event::ServerError("no".into())]);
    assert_eq!(dialogue.wait(), 30 * SECOND);
    assert!(is_heartbeat(&dialogue.sent()));
}

#[test]
fn goodbye_is_the_last_message_and_has_the_last_news() {
    let mut dialogue = Dialogue::websocket();
    dialogue.set_error("stopping");
    dialogue.session.disconnect();
    let goodbye = dialogue.sent();
    assert!(goodbye.agent_disconnect.is_some() && goodbye.health.is_some());
    assert_eq!(
        [dialogue.action(), dialogue.action(), dialogue.action()],
        [Some(Action::Close), Some(Action::Finish), None]
    );
}

#[test]
fn new_instance_uid_is_used_at_once() {
    let mut dialogue = Dialogue::new("ws://first", 0);
    dialogue.session.request_instance_uid();
    assert_eq!(dialogue.connects().1.flags, 1);
    let assign = |uid: &[u8]| ServerToAgent {
        agent_identification: Some(AgentIdentification { new_instance_uid: uid.to_vec().into() }),
        ..ServerToAgent::default()
    };
    let uid = InstanceUid::generate();
    dialogue.answer(assign(b"too short"));
    dialogue.answer(assign(uid.as_bytes()));
    assert_eq!(dialogue.events(), [Event::Connected, Event::InstanceUid(uid)]);
    let next = dialogue.sent();
    assert_eq!((&*next.instance_uid, next.flags), (&uid.as_bytes()[..], 0));
}

#[test]
fn message_for_another_agent_is_ignored() {
    let mut dialogue = Dialogue::websocket();
    let message = ServerToAgent { instance_uid: vec![9; 16].into(), ..offering("a") };
    dialogue.session.receive(message.encode_to_vec().into(), dialogue.now);
    assert_eq!(dialogue.events(), []);
}

#[test]
fn remote_config_is_reported_as_applying_and_then_with_its_outcome() {
    let mut dialogue = Dialogue::websocket();
    dialogue.answer(offering("a"));
    assert_eq!(dialogue.events(), [Event::RemoteConfig(config("a"))]);
    assert_eq!(dialogue.exchange().remote_config_status.unwrap().status(), RemoteConfigStatuses::Applying);
    dialogue.session.report_remote_config(b"a", &Outcome::Failed("typo".into()), dialogue.now);
    let status = dialogue.exchange().remote_config_status.unwrap();
    assert_eq!(status.status(), RemoteConfigStatuses::Failed);
    assert_eq!((&*status.last_remote_config_hash, &*status.error_message), (&b"a"[..], "typo"));
}

#[test]
fn slow_agent_gets_only_the_newest_offer_and_reports_only_on_it() {
    let mut dialogue = Dialogue::websocket();
    ["a", "b", "c"].into_iter().for_each(|hash| dialogue.answer(offering(hash)));
    assert_eq!(dialogue.events(), [Event::RemoteConfig(config("c"))]);
    dialogue.session.report_remote_config(b"a", &Outcome::Applied, dialogue.now);
    assert_eq!(dialogue.exchange().remote_config_status.unwrap().last_remote_config_hash, "c");
}

#[test]
fn repeated_offer_reaches_the_agent_after_growing_pauses() {
    let mut dialogue = Dialogue::websocket();
    dialogue.answer(offering("a"));
    assert_eq!(dialogue.events().len(), 1);
    dialogue.answer(offering("a"));
    assert_eq!(dialogue.session.event_deadline(), None, "the agent is still working on it");
    for pause in [2, 4, 8] {
        dialogue.session.report_remote_config(b"a", &Outcome::Failed("typo".into()), dialogue.now);
        dialogue.answer(offering("a"));
        assert_eq!(dialogue.events(), []);
        assert_eq!(dialogue.exchange().remote_config_status.unwrap().status(), RemoteConfigStatuses::Failed);
        dialogue.now += pause * SECOND;
        assert_eq!(dialogue.session.event_deadline(), Some(dialogue.now));
        assert_eq!(dialogue.events().len(), 1);
    }
}

#[test]
fn offers_without_a_capability_are_ignored_silently() {
    let mut dialogue = Dialogue::established("ws://first", Capability::ReportsOwnLogs as u64);
    let own = Some(TelemetryConnectionSettings::default());
    let mut settings =
        ConnectionSettingsOffers { opamp: Some(<_>::default()), own_metrics: own.clone(), ..<_>::default() };
    dialogue.answer(ServerToAgent {
        connection_settings: Some(settings.clone()),
        packages_available: Some(PackagesAvailable::default()),
        ..offering("a")
    });
    dialogue.answer(ServerToAgent { command: Some(ServerToAgentCommand::default()), ..ServerToAgent::default() });
    assert_eq!((dialogue.events(), dialogue.action()), (vec![], None));
    settings.own_logs.clone_from(&own);
    dialogue.answer(ServerToAgent { connection_settings: Some(settings), ..ServerToAgent::default() });
    let accepted = ConnectionSettingsOffers { own_logs: own, ..<_>::default() };
    assert_eq!(dialogue.events(), [Event::ConnectionSettings(Box::new(accepted))]);
}

#[test]
fn command_excludes_the_other_fields() {
    let mut dialogue = Dialogue::websocket();
    dialogue.answer(ServerToAgent { command: Some(ServerToAgentCommand { r#type: 9 }), ..offering("a") });
    assert_eq!(dialogue.events(), [], "an unknown command is no restart");
    dialogue.answer(ServerToAgent { command: Some(ServerToAgentCommand::default()), ..offering("a") });
    assert_eq!(dialogue.events(), [Event::Restart]);
}

#[test]
fn packages_in_progress_are_not_offered_twice() {
    let mut dialogue = Dialogue::websocket();
    let offer = PackagesAvailable { all_packages_hash: "all".into(), ..PackagesAvailable::default() };
    let message = ServerToAgent { packages_available: Some(offer.clone()), ..ServerToAgent::default() };
    dialogue.answer(message.clone());
    assert_eq!(dialogue.events(), [Event::Packages(offer)]);
    for (status, is_repeated) in [(PackageStatusEnum::Downloading, false), (PackageStatusEnum::InstallFailed, true)] {
        let packages = [("a".into(), PackageStatus { status: status.into(), ..<_>::default() })].into();
        let statuses = PackageStatuses { packages, server_provided_all_packages_hash: "all".into(), ..<_>::default() };
        dialogue.session.report_packages(statuses.clone(), dialogue.now);
        assert_eq!(dialogue.exchange().package_statuses, Some(statuses));
        dialogue.answer(message.clone());
        assert_eq!(dialogue.session.event_deadline().is_some(), is_repeated);
    }
}

/// Offers settings, and begins their trial. Checks that the old connection ends in good order.
fn begin_trial(dialogue: &mut Dialogue) {
    let offer = ConnectionSettingsOffers { hash: "new".into(), opamp: Some(<_>::default()), ..<_>::default() };
    dialogue.answer(ServerToAgent { connection_settings: Some(offer), ..ServerToAgent::default() });
    assert_eq!(dialogue.events().len(), 1);
    dialogue.session.try_settings(ServerSettings::new("ws://second"), dialogue.now);
    let goodbye = dialogue.sent();
    assert!(goodbye.agent_disconnect.is_some());
    assert_eq!(goodbye.connection_settings_status.unwrap().status(), ConnectionSettingsStatuses::Applying);
    assert_eq!(dialogue.action(), Some(Action::Close));
}

/// Lets the next connections fail. Returns their endpoints, and whether each began without a delay.
fn fail_connections(dialogue: &mut Dialogue, count: usize, failure: &ConnectionFailure) -> Vec<(String, bool)> {
    let mut fail = |_| {
        let is_at_once = dialogue.wait().is_zero();
        let (endpoint, _) = dialogue.connects();
        dialogue.fail(failure.clone());
        (endpoint, is_at_once)
    };
    (0..count).map(&mut fail).collect()
}

/// Lets the server answer the next connection. Returns its endpoint, and the result of the trial.
fn accept_connection(dialogue: &mut Dialogue) -> (String, Result<(), ConnectionFailure>) {
    assert!(!dialogue.events().iter().any(|event| matches!(event, Event::SettingsTried(_))));
    dialogue.wait();
    let (endpoint, _) = dialogue.connects();
    dialogue.answer(ServerToAgent::default());
    let [Event::SettingsTried(result), Event::Connected] = &dialogue.events()[..] else { panic!("no result") };
    (endpoint, result.clone())
}

#[test]
fn new_settings_are_kept_when_the_server_answers() {
    let mut dialogue = Dialogue::websocket();
    begin_trial(&mut dialogue);
    assert_eq!(accept_connection(&mut dialogue), ("ws://second".into(), Ok(())));
    dialogue.fail(broken());
    assert!(fail_connections(&mut dialogue, 5, &broken()).iter().all(|(endpoint, _)| endpoint == "ws://second"));
}

#[test]
fn previous_settings_return_when_only_they_work() {
    let busy = ConnectionFailure::Busy { retry_after: Some(3_600 * SECOND) };
    for (failure, attempts) in [(broken(), 3), (ConnectionFailure::NoAnswer, 1), (busy, 1)] {
        let mut dialogue = Dialogue::websocket();
        begin_trial(&mut dialogue);
        fail_connections(&mut dialogue, attempts, &failure);
        assert!(dialogue.wait().is_zero());
        assert_eq!(accept_connection(&mut dialogue), ("ws://first".into(), Err(failure)));
    }
}

#[test]
fn outage_during_a_trial_does_not_fail_the_new_settings() {
    let mut dialogue = Dialogue::websocket();
    begin_trial(&mut dialogue);
    let attempts = fail_connections(&mut dialogue, 8, &broken());
    let round = [("ws://first".to_owned(), true), ("ws://second".to_owned(), false)];
    assert_eq!(attempts[3..7], [round.clone(), round].concat());
    assert_eq!(accept_connection(&mut dialogue), ("ws://second".into(), Ok(())));
}

#[test]
fn error_as_the_first_answer_does_not_pass_a_trial() {
    let mut dialogue = Dialogue::websocket();
    begin_trial(&mut dialogue);
    dialogue.connects();
    dialogue.answer(error(ServerErrorResponseType::BadRequest, None));
    assert_eq!(dialogue.action(), Some(Action::Close));
    assert!(!dialogue.events().contains(&Event::SettingsTried(Ok(()))));
}

#[test]
fn settings_that_stop_working_get_a_way_back() {
    let mut dialogue = Dialogue::websocket();
    assert!(!dialogue.session.fall_back_to(ServerSettings::new("ws://spare")), "they work");
    dialogue.fail(broken());
    assert!(dialogue.session.fall_back_to(ServerSettings::new("ws://spare")));
    fail_connections(&mut dialogue, 2, &broken());
    assert_eq!(accept_connection(&mut dialogue), ("ws://spare".into(), Err(broken())));
}

#[test]
fn name_of_the_server_is_kept_only_for_its_endpoint() {
    let own = ServerSettings { server_name: Some("name".into()), ..ServerSettings::new("wss://own") };
    for (endpoint, expected) in [("wss://own", Some("name")), ("wss://other", None)] {
        let offer = OpAmpConnectionSettings { destination_endpoint: endpoint.into(), ..<_>::default() };
        assert_eq!(own.with_offer(&offer).unwrap().server_name.as_deref(), expected, "{endpoint}");
    }
}

#[test]
fn offer_cannot_turn_off_tls() {
    let plain = OpAmpConnectionSettings { destination_endpoint: "ws://offered".into(), ..<_>::default() };
    let tls = Some(TlsConnectionSettings { insecure_skip_verify: true, ..<_>::default() });
    let unverified = OpAmpConnectionSettings { destination_endpoint: "wss://offered".into(), tls, ..<_>::default() };
    for offer in [plain, unverified] {
        assert_eq!(ServerSettings::new("wss://own").with_offer(&offer), Err(SettingsError::Insecure));
    }
}

#[test]
fn offer_replaces_credentials_only_if_it_has_one() {
    let header = |key: &str, value: &str| Header { key: key.into(), value: value.into() };
    let tls = TlsConnectionSettings { ca_pem_contents: "ca".into(), ..<_>::default() };
    let local = ServerSettings {
        headers: vec![header("X-Site", "local"), header("X-Key", "local")],
        token_file: Some("token".into()),
        tls: tls.clone(),
        ..ServerSettings::new("wss://first")
    };
    let mut offer = OpAmpConnectionSettings {
        destination_endpoint: "https://second".into(),
        headers: Some(Headers { headers: vec![header("x-site", "offered")] }),
        ..<_>::default()
    };
    let without = local.with_offer(&offer).unwrap();
    assert_eq!(without.headers, [header("x-site", "offered"), header("X-Key", "local")]);
    assert_eq!((&without.token_file, &without.tls), (&local.token_file, &tls));

    offer.certificate = Some(TlsCertificate { cert: "certificate".into(), ..<_>::default() });
    assert_eq!(local.with_offer(&offer), Err(SettingsError::KeyMissing));
    offer.certificate.as_mut().unwrap().private_key = "key".into();
    let with = local.with_offer(&offer).unwrap();
    assert_eq!((with.headers, with.token_file), (vec![header("x-site", "offered")], None));

    offer.destination_endpoint.clear();
    assert_eq!(local.with_offer(&offer), Err(SettingsError::Scheme));
}

#[test]
fn certificate_request_is_repeated_on_each_connection_until_it_is_refused() {
    let mut dialogue = Dialogue::new("ws://first", 0);
    dialogue.session.request_certificate("request".into());
    for _ in 0..2 {
        assert_eq!(dialogue.connects().1.connection_settings_request, None, "the server's capabilities are unknown");
        dialogue.answer(ServerToAgent { capabilities: 0x41, ..ServerToAgent::default() });
        let request = dialogue.exchange().connection_settings_request.unwrap();
        assert_eq!(request.opamp.unwrap().certificate_request.unwrap().csr, "request");
        dialogue.answer(flags(1));
        assert_eq!(dialogue.exchange().connection_settings_request, None, "it is not part of the state");
        dialogue.fail(broken());
        dialogue.wait();
    }
    dialogue.connects();
    dialogue.answer(ServerToAgent::default());
    dialogue.exchange();
    dialogue.answer(error(ServerErrorResponseType::BadRequest, None));
    assert_eq!(dialogue.events().last(), Some(&Event::CertificateRefused("no".into())));
    assert!(dialogue.session.certificate_request.is_none());
}

#[test]
fn custom_messages_need_the_capability_on_both_sides_and_keep_their_order() {
    let mut dialogue = Dialogue::websocket();
    assert_eq!(dialogue.session.send_custom_message(echo("0".into())), Err(CustomMessageError::NotAnnounced));
    let announced = CustomCapabilities { capabilities: vec!["com.example.echo".into(), "no domain name".into()] };
    let other = CustomMessage { capability: "no domain name".into(), ..CustomMessage::default() };
    dialogue.answer(ServerToAgent {
        custom_capabilities: Some(announced),
        custom_message: Some(other.clone()),
        ..<_>::default()
    });
    dialogue.answer(ServerToAgent { custom_message: Some(echo("in".into())), ..<_>::default() });
    assert_eq!(dialogue.events(), [Event::CustomMessage(echo("in".into()))]);
    assert_eq!(dialogue.session.send_custom_message(other), Err(CustomMessageError::NotAnnounced));
    let numbered = |number: usize| echo(number.to_string().into());
    (0..64).for_each(|number| dialogue.session.send_custom_message(numbered(number)).unwrap());
    assert_eq!(dialogue.session.send_custom_message(numbered(64)), Err(CustomMessageError::QueueFull));
    for number in 0..64 {
        dialogue.wait();
        assert_eq!(dialogue.exchange().custom_message, Some(numbered(number)));
    }
    dialogue.answer(ServerToAgent { custom_capabilities: Some(CustomCapabilities::default()), ..<_>::default() });
    assert_eq!(dialogue.session.send_custom_message(numbered(64)), Err(CustomMessageError::NotAnnounced));
}

#[test]
fn flood_of_custom_messages_takes_bounded_memory() {
    for (size, sent, kept) in [(0, 2_000, 1_024), (16 << 20, 6, 3)] {
        let mut dialogue = Dialogue::websocket();
        let message = ServerToAgent { custom_message: Some(echo(vec![0; size].into())), ..ServerToAgent::default() };
        (0..sent).for_each(|_| dialogue.answer(message.clone()));
        assert_eq!(dialogue.events().len(), kept);
    }
}

#[test]
fn flood_of_offers_uids_and_errors_reaches_the_agent_slowly() {
    let mut dialogue = Dialogue::websocket();
    let mut events = Vec::new();
    for hash in ["a", "b"].repeat(500) {
        let new_instance_uid = InstanceUid::generate().as_bytes().to_vec().into();
        let agent_identification = Some(AgentIdentification { new_instance_uid });
        dialogue.answer(ServerToAgent { agent_identification, ..offering(hash) });
        dialogue.answer(error(ServerErrorResponseType::Unknown, None));
        events.extend(dialogue.events());
    }
    assert_eq!(events.len(), 20 + 5);
    dialogue.now += SECOND;
    assert_eq!(dialogue.events(), [Event::RemoteConfig(config("b"))]);
}

#[test]
fn invalid_or_costly_message_ends_the_connection() {
    // Field 10 is `custom_capabilities`. Each of its elements has two bytes here, and 24 when decoded.
    let costly = [0x52, 2, 0x0a, 0].repeat(500_000);
    let long_hash = AgentRemoteConfig { config: None, config_hash: vec![1; 1_025].into() };
    let long_hash = ServerToAgent { remote_config: Some(long_hash), ..ServerToAgent::default() }.encode_to_vec();
    for payload in [vec![0x0a, 0x7f], costly, long_hash] {
        let mut dialogue = Dialogue::websocket();
        input_cost::MESSAGE.check(payload.len(), || dialogue.session.receive(payload.into(), dialogue.now));
        assert_eq!(dialogue.action(), Some(Action::Close));
        assert!(matches!(dialogue.events()[..], [Event::ConnectionFailed { .. }]));
    }
}

fn hostile_message() -> impl Strategy<Value = ServerToAgent> {
    let hash = || prop::sample::select(vec!["", "a", "b"]);
    (0_u8..7, hash(), any::<u64>(), any::<[u8; 16]>()).prop_map(|(kind, hash, number, uid)| match kind {
        0 => offering(hash),
        1 => ServerToAgent { capabilities: number.rotate_left(9), ..flags(number) },
        2 => {
            let retry = Details::RetryInfo(RetryInfo { retry_after_nanoseconds: number });
            error(ServerErrorResponseType::Unavailable, Some(retry))
        }
        3 => error(ServerErrorResponseType::BadRequest, None),
        4 => {
            let assigned = AgentIdentification { new_instance_uid: uid.to_vec().into() };
            ServerToAgent { agent_identification: Some(assigned), ..ServerToAgent::default() }
        }
        5 => {
            let opamp = OpAmpConnectionSettings {
                destination_endpoint: format!("http://{hash}"),
                heartbeat_interval_seconds: number,
                ..<_>::default()
            };
            let offer = ConnectionSettingsOffers { hash: hash.into(), opamp: Some(opamp), ..<_>::default() };
            ServerToAgent { connection_settings: Some(offer), ..ServerToAgent::default() }
        }
        _ => ServerToAgent::default(),
    })
}

proptest! {
    #[test]
    fn any_server_gets_numbered_messages_on_one_connection_at_a_time(
        answers in prop::collection::vec(prop::option::weighted(0.9, hostile_message()), 0..200),
    ) {
        let mut dialogue = Dialogue::new("http://first", ALL_CAPABILITIES);
        let (mut is_connected, mut expected_number) = (false, 0);
        for answer in answers {
            prop_assert!(dialogue.wait() <= 86_400 * SECOND);
            while let Some(action) = dialogue.action() {
                prop_assert_eq!(is_connected, !matches!(action, Action::Connect(_)));
                is_connected = action != Action::Close;
                if let Action::Send(message) = action {
                    prop_assert_eq!(message.sequence_num, expected_number);
                    expected_number += 1;
                }
            }
            answer.into_iter().for_each(|answer| dialogue.answer(answer));
            for event in dialogue.events() {
                if let Event::ConnectionSettings(offer) = event {
                    let settings = dialogue.session.settings().with_offer(&offer.opamp.unwrap()).unwrap();
                    dialogue.session.try_settings(settings, dialogue.now);
                }
            }
        }
    }

    #[test]
    fn any_bytes_are_survived(payload in prop::collection::vec(any::<u8>(), 0..64)) {
        let mut dialogue = Dialogue::websocket();
        dialogue.session.receive(payload.into(), dialogue.now);
        dialogue.events();
    }
}

//! An honest agent on a connection that loses, repeats and reorders messages. Once the connection works again, the
//! server must know the agent's real state, and the agent must have what the server offers, after few additional
//! messages.

use std::collections::BTreeSet;

use proptest::{collection::vec, prelude::*};

use super::*;
use crate::reports::{self, OfferState};

/// The agent. Each message contains what has changed since the previous one, even if that one was lost.
struct Agent {
    host: u8,
    fault: u8,
    running: String,
    status: (String, RemoteConfigStatuses),
    /// The settings that the agent reports. `used` contains those that it uses.
    settings: (String, ConnectionSettingsStatuses),
    used: String,
    leaving: Leaving,
    number: u64,
    owed: BTreeSet<Part>,
    channel: Channel,
    last_sent: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Part {
    Host,
    Fault,
    Running,
    Status,
    Settings,
}

const ALL: [Part; 5] = [Part::Host, Part::Fault, Part::Running, Part::Status, Part::Settings];

/// Whether the agent is about to reconnect with new settings.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Leaving {
    No,
    Soon,
}

/// The transport of a new connection.
#[derive(Clone, Copy, Debug)]
enum Transport {
    Socket,
    Http,
}

/// Whether the server notices that the previous WebSocket has closed.
#[derive(Clone, Copy, Debug)]
enum FormerEnd {
    Seen,
    HalfOpen,
}

impl Agent {
    fn new(channel: Channel) -> Self {
        let status = (String::new(), RemoteConfigStatuses::Unset);
        Self {
            host: 0,
            fault: 0,
            running: "0".into(),
            status,
            settings: (String::new(), ConnectionSettingsStatuses::Unset),
            used: String::new(),
            leaving: Leaving::No,
            number: FIRST_NUMBER,
            owed: ALL.into(),
            channel,
            last_sent: None,
        }
    }

    fn transport(&self) -> Transport {
        if self.channel == HTTP { Transport::Http } else { Transport::Socket }
    }

    fn fault(&self) -> String {
        if self.fault == 0 { String::new() } else { format!("fault {}", self.fault) }
    }

    fn host(&self) -> String {
        format!("host-{}", self.host)
    }

    fn speak(&mut self) -> Bytes {
        let mut message = say(self.number).capable(REPORTS_SETTINGS);
        let owed = std::mem::take(&mut self.owed);
        for part in owed {
            message = match part {
                Part::Host => message.named(&self.host()),
                Part::Fault => message.health(&self.fault()),
                Part::Running => message.running(&self.running),
                Part::Status => message.status(&self.status.0, self.status.1),
                Part::Settings => message.settings(&self.settings.0, self.settings.1),
            };
        }
        self.number += 1;
        let bytes = message.bytes();
        self.last_sent = Some(bytes.clone());
        bytes
    }

    /// Applies a message. Configurations that begin with `bad` fail.
    fn hear(&mut self, message: &ServerToAgent) {
        if message.flags & FULL_STATE != 0 {
            self.owed = ALL.into();
        }
        if let Some(host) = host_in(message).filter(|host| *host != self.settings.0) {
            self.take_settings(host);
        }
        let Some(content) = content_of(message).filter(|content| *content != self.status.0) else { return };
        self.owed.insert(Part::Status);
        if content.starts_with("bad") {
            self.status = (content, RemoteConfigStatuses::Failed);
        } else {
            self.running.clone_from(&content);
            self.owed.insert(Part::Running);
            self.status = (content, RemoteConfigStatuses::Applied);
        }
    }

    /// Applies new settings, for which the agent reconnects. Hosts that begin with `bad` are unreachable.
    fn take_settings(&mut self, host: String) {
        self.owed.insert(Part::Settings);
        self.leaving = Leaving::Soon;
        if host.starts_with("bad") {
            self.settings = (host, ConnectionSettingsStatuses::Failed);
        } else {
            self.used.clone_from(&host);
            self.settings = (host, ConnectionSettingsStatuses::Applied);
        }
    }

    /// Rolls back after a failure, as a supervisor does.
    fn go_back(&mut self) {
        if self.settings.1 == ConnectionSettingsStatuses::Failed && !self.used.is_empty() {
            self.settings = (self.used.clone(), ConnectionSettingsStatuses::Applied);
            self.owed.insert(Part::Settings);
        }
        if self.status.1 == RemoteConfigStatuses::Failed && self.running != "0" {
            self.status = (self.running.clone(), RemoteConfigStatuses::Applied);
            self.owed.insert(Part::Status);
        }
    }
}

/// What happens to a message and its reply.
#[derive(Clone, Copy, Debug)]
enum Fate {
    Delivered,
    Lost,
    ReplyLost,
    Twice,
    Delayed,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Rename(u8),
    Break(u8),
    Speak(Fate),
    /// The agent repeats its last message, as HTTP clients do if they get no reply.
    SpeakAgain(Fate),
    /// A delayed message arrives.
    Arrive(usize),
    GoBack,
    /// The agent changes its channel. The server may not notice that the old WebSocket has closed.
    Reconnect(Transport, FormerEnd),
    Restart(Transport),
    SayGoodbye(Fate),
    Offer(u8),
    OfferSettings(u8),
    Push,
    Wait(u64),
    ServerRestart,
}

fn fate() -> impl Strategy<Value = Fate> {
    prop_oneof![
        4 => Just(Fate::Delivered),
        1 => Just(Fate::Lost),
        1 => Just(Fate::ReplyLost),
        1 => Just(Fate::Twice),
        1 => Just(Fate::Delayed),
    ]
}

fn transport() -> impl Strategy<Value = Transport> {
    prop_oneof![Just(Transport::Socket), Just(Transport::Http)]
}

fn former_end() -> impl Strategy<Value = FormerEnd> {
    prop_oneof![Just(FormerEnd::Seen), Just(FormerEnd::HalfOpen)]
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        2 => any::<u8>().prop_map(Event::Rename),
        2 => (0..3_u8).prop_map(Event::Break),
        10 => fate().prop_map(Event::Speak),
        2 => fate().prop_map(Event::SpeakAgain),
        3 => any::<usize>().prop_map(Event::Arrive),
        1 => Just(Event::GoBack),
        2 => (transport(), former_end()).prop_map(|(transport, end)| Event::Reconnect(transport, end)),
        1 => transport().prop_map(Event::Restart),
        1 => fate().prop_map(Event::SayGoodbye),
        2 => (0..4_u8).prop_map(Event::Offer),
        2 => (0..4_u8).prop_map(Event::OfferSettings),
        1 => Just(Event::Push),
        3 => prop_oneof![Just(1_u64), Just(4), Just(30), Just(400)].prop_map(Event::Wait),
        1 => Just(Event::ServerRestart),
    ]
}

/// Each process starts with another sequence number. If the first messages of a process are lost and the next one
/// happens to follow the last message of the previous process, no server can notice the restart.
const FIRST_NUMBER: u64 = 1_000_000;

struct World {
    restarts: u64,
    stage: SessionHarness,
    agent: Agent,
    delayed: Vec<(Channel, Bytes)>,
    sockets: u64,
    content: String,
    host: String,
    /// Number of settings offers that the agent has received.
    settings_heard: usize,
}

impl World {
    fn new() -> Self {
        let mut stage = SessionHarness::new();
        stage.offer = Offer { connection_settings: Some(settings("good-0")), ..offering("good-0") };
        Self {
            restarts: 0,
            stage,
            agent: Agent::new(socket(1)),
            delayed: Vec::new(),
            sockets: 1,
            content: "good-0".into(),
            host: "good-0".into(),
            settings_heard: 0,
        }
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Rename(host) => {
                self.agent.host = host;
                self.agent.owed.insert(Part::Host);
            }
            Event::Break(fault) => {
                self.agent.fault = fault;
                self.agent.owed.insert(Part::Fault);
            }
            Event::Speak(fate) => {
                let bytes = self.agent.speak();
                self.send(bytes, fate);
            }
            Event::SpeakAgain(fate) => {
                if let Some(bytes) = self.agent.last_sent.clone() {
                    self.send(bytes, fate);
                }
            }
            Event::Arrive(index) => {
                if !self.delayed.is_empty() {
                    let (channel, bytes) = self.delayed.remove(index % self.delayed.len());
                    let _ = self.stage.hears_bytes(channel, bytes);
                    self.react();
                }
            }
            Event::GoBack => self.agent.go_back(),
            Event::Reconnect(transport, end) => self.reconnect(transport, end),
            Event::Restart(transport) => {
                self.reconnect(transport, FormerEnd::Seen);
                self.restarts += 1;
                self.agent.number = FIRST_NUMBER - 1_000 * self.restarts;
                self.agent.owed = ALL.into();
            }
            Event::SayGoodbye(fate) => {
                let message = say(self.agent.number).capable(REPORTS_SETTINGS).goodbye();
                self.agent.number += 1;
                self.send(message.bytes(), fate);
                self.reconnect(self.agent.transport(), FormerEnd::Seen);
            }
            Event::Offer(which) => {
                self.content = ["good-1", "good-2", "bad-1", "bad-2"][usize::from(which)].into();
                self.stage.offer.remote_config = offering(&self.content).remote_config;
            }
            Event::OfferSettings(which) => {
                self.host = ["good-1", "good-2", "bad-1", "bad-2"][usize::from(which)].into();
                self.stage.offer.connection_settings = Some(settings(&self.host));
            }
            Event::Push => {
                self.stage.pushed = self.stage.pushes();
                self.react();
            }
            Event::Wait(seconds) => self.wait(seconds),
            Event::ServerRestart => self.restart_server(),
        }
    }

    fn send(&mut self, bytes: Bytes, fate: Fate) {
        let channel = self.agent.channel;
        match fate {
            Fate::Lost => {}
            Fate::Delayed => self.delayed.push((channel, bytes)),
            Fate::ReplyLost => {
                let _ = self.stage.hears_bytes(channel, bytes);
                self.react();
            }
            Fate::Delivered => self.deliver(&bytes),
            Fate::Twice => {
                self.deliver(&bytes);
                self.deliver(&bytes);
            }
        }
    }

    fn deliver(&mut self, bytes: &Bytes) {
        let reply = self.stage.hears_bytes(self.agent.channel, bytes.clone());
        self.react();
        self.tell(&reply);
    }

    /// Passes a message to the agent, which reconnects if it has got new settings.
    fn tell(&mut self, message: &ServerToAgent) {
        self.settings_heard += usize::from(message.connection_settings.is_some());
        self.agent.hear(message);
        if std::mem::replace(&mut self.agent.leaving, Leaving::No) == Leaving::Soon {
            self.reconnect(self.agent.transport(), FormerEnd::Seen);
        }
    }

    /// Performs the effects: a live WebSocket answers pings, and the agent receives pushed messages.
    fn react(&mut self) {
        loop {
            for (channel, message) in std::mem::take(&mut self.stage.pushed) {
                if channel == self.agent.channel {
                    assert_eq!(message.agent_identification, None, "the agent is the only one there is");
                    self.tell(&message);
                }
            }
            let Some(pinged) = self.stage.effects.ping.take() else { return };
            if Channel::WebSocket(pinged) == self.agent.channel {
                let effects = self.stage.session.pong(pinged);
                self.stage.note(effects);
            }
        }
    }

    fn reconnect(&mut self, transport: Transport, end: FormerEnd) {
        let former = self.agent.channel;
        // An HTTP client waits for each response (HTTP-05), so none of its messages is in transit.
        self.delayed.retain(|(channel, _)| *channel != HTTP);
        self.sockets += 1;
        self.agent.channel = match transport {
            Transport::Http => HTTP,
            Transport::Socket => socket(self.sockets),
        };
        if let (Channel::WebSocket(connection), FormerEnd::Seen) = (former, end) {
            self.delayed.retain(|(channel, _)| *channel != former);
            let effects = self.stage.session.socket_closed(connection, self.stage.now);
            self.stage.note(effects);
            self.react();
        }
    }

    fn wait(&mut self, seconds: u64) {
        self.stage.later(seconds);
        if self.stage.session.deadline().is_some_and(|deadline| deadline <= self.stage.now.instant) {
            self.stage.pushed = self.stage.expires();
            self.react();
        }
    }

    fn restart_server(&mut self) {
        let record = self.stage.session.record().clone();
        let remembered = RestoredState {
            last_reported: record.remote_config.map(|report| report.hash),
            failed: record.failed_config,
            description: record.description,
            connection_settings_reported: record.connection_settings.map(|report| report.hash),
            connection_settings_offered: self.stage.session.delivered_connection_settings(),
            failed_connection_settings: record.failed_connection_settings.map(|failed| *failed),
            available_components: record.available_components,
        };
        self.stage.session = Session::new(uid(), Some(remembered));
        self.delayed.retain(|(channel, _)| *channel == HTTP);
        self.reconnect(self.agent.transport(), FormerEnd::HalfOpen);
    }

    /// Simulates one heartbeat interval on a working connection. The agent sends all its changes at once.
    fn heartbeat(&mut self) -> usize {
        self.wait(30);
        let mut messages = 0;
        loop {
            let bytes = self.agent.speak();
            self.deliver(&bytes);
            self.wait(4);
            messages += 1;
            assert!(messages < 10, "an endless exchange (STS-07)");
            if self.agent.owed.is_empty() {
                return messages;
            }
        }
    }

    /// Returns the first part of the record that differs from the agent's real state.
    fn difference(&self) -> Option<&'static str> {
        let record = self.stage.session.record();
        let agent = &self.agent;
        let host = record.description.as_ref().and_then(|description| description.get("host.name"));
        let fault = record.health.as_ref().map(|health| health.last_error.clone());
        let files = say(0).running(&agent.running).0.effective_config.unwrap().config_map.unwrap().config_map;
        let running = reports::summarise(&reports::EffectiveConfigText { files });
        let report = record.remote_config.as_ref().map(|report| (report.hash.clone(), report.state));
        let failed = record.failed_config.as_ref().map(|failed| failed.hash.clone());
        let has_what_is_offered = agent.status.0 == self.content || failed == Some(hash_of(&self.content));
        let settings = record.connection_settings.as_ref().map(|report| (report.hash.clone(), report.state));
        let failed_settings = record.failed_connection_settings.as_ref().map(|failed| failed.hash.clone());
        let has_settings = agent.used == self.host || failed_settings == Some(settings_hash(&self.host));
        let settings_are_known =
            settings == Some((settings_hash(&agent.settings.0), OfferState::from_wire(agent.settings.1 as i32)));
        let parts = [
            (host == Some(agent.host().as_str()), "host"),
            (fault == Some(agent.fault()), "health"),
            (record.effective_config == Some(running), "effective configuration"),
            (
                report == Some((hash_of(&agent.status.0), OfferState::from_wire(agent.status.1 as i32))),
                "status of the configuration",
            ),
            (has_what_is_offered, "offer"),
            (settings_are_known, "status of the settings"),
            (has_settings, "settings"),
            (self.stage.is_connected(), "connection"),
        ];
        parts.into_iter().find(|(is_right, _)| !is_right).map(|(_, part)| part)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn session_converges_with_the_agent_after_any_event_sequence(events in vec(event(), 0..80)) {
        let mut world = World::new();
        for event in events {
            world.happen(event);
        }
        world.delayed.clear();
        world.settings_heard = 0;
        let mut rounds = 0;
        let mut messages = 0;
        while let Some(difference) = world.difference() {
            rounds += 1;
            // The maximum delay of report requests and offers is 15 minutes.
            prop_assert!(rounds <= 32, "still not right after 16 minutes: {}", difference);
            messages += world.heartbeat();
        }
        prop_assert!(messages <= rounds + 4, "{} messages in {} rounds", messages, rounds);
        // Without a report, the server repeats an offer after 0, 30, 90, 210, 450 and 930 seconds.
        prop_assert!(world.settings_heard <= 6, "{} offers of settings", world.settings_heard);
        // The record stays correct, and the server requests no more reports.
        let mut questions = 0;
        for _ in 0..40 {
            let _ = world.heartbeat();
            prop_assert_eq!(world.difference(), None);
            questions += usize::from(!world.agent.owed.is_empty());
        }
        prop_assert_eq!(questions, 0);
        let bytes = world.agent.speak();
        let reply = world.stage.hears_bytes(world.agent.channel, bytes);
        prop_assert!(is_acknowledgement(&reply), "{:?}", reply);
    }
}

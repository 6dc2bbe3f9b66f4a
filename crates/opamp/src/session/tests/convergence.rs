//! An honest agent on a connection that loses, repeats and reorders messages. Once the connection works again, the
//! server must know the agent's real state, and the agent must have what the server offers, after few additional
//! messages.

use std::collections::BTreeSet;

use proptest::{collection::vec, prelude::*};

use super::*;
use crate::{offers::OfferState, reports};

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
enum PreviousSessionEnd {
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
enum DeliveryResult {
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
    Speak(DeliveryResult),
    /// The agent repeats its last message, as HTTP clients do if they get no reply.
    SpeakAgain(DeliveryResult),
    /// A delayed message arrives.
    Arrive(usize),
    GoBack,
    /// The agent changes its channel. The server may not notice that the old WebSocket has closed.
    Reconnect(Transport, PreviousSessionEnd),
    Restart(Transport),
    SayGoodbye(DeliveryResult),
    Offer(u8),
    OfferSettings(u8),
    Push,
    Wait(u64),
    ServerRestart,
}

fn delivery() -> impl Strategy<Value = DeliveryResult> {
    prop_oneof![
        4 => Just(DeliveryResult::Delivered),
        1 => Just(DeliveryResult::Lost),
        1 => Just(DeliveryResult::ReplyLost),
        1 => Just(DeliveryResult::Twice),
        1 => Just(DeliveryResult::Delayed),
    ]
}

fn transport() -> impl Strategy<Value = Transport> {
    prop_oneof![Just(Transport::Socket), Just(Transport::Http)]
}

fn previous_end() -> impl Strategy<Value = PreviousSessionEnd> {
    prop_oneof![Just(PreviousSessionEnd::Seen), Just(PreviousSessionEnd::HalfOpen)]
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        2 => any::<u8>().prop_map(Event::Rename),
        2 => (0..3_u8).prop_map(Event::Break),
        10 => delivery().prop_map(Event::Speak),
        2 => delivery().prop_map(Event::SpeakAgain),
        3 => any::<usize>().prop_map(Event::Arrive),
        1 => Just(Event::GoBack),
        2 => (transport(), previous_end()).prop_map(|(transport, end)| Event::Reconnect(transport, end)),
        1 => transport().prop_map(Event::Restart),
        1 => delivery().prop_map(Event::SayGoodbye),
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
    harness: SessionHarness,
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
        let mut harness = SessionHarness::new();
        harness.offer = Offer { connection_settings: Some(settings("good-0")), ..offering("good-0") };
        Self {
            restarts: 0,
            harness,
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
            Event::Speak(delivery) => {
                let bytes = self.agent.speak();
                self.send(bytes, delivery);
            }
            Event::SpeakAgain(delivery) => {
                if let Some(bytes) = self.agent.last_sent.clone() {
                    self.send(bytes, delivery);
                }
            }
            Event::Arrive(index) => self.deliver_delayed(index),
            Event::GoBack => self.agent.go_back(),
            Event::Reconnect(transport, end) => self.reconnect(transport, end),
            Event::Restart(transport) => self.restart_agent(transport),
            Event::SayGoodbye(delivery) => self.say_goodbye(delivery),
            Event::Offer(which) => {
                self.content = ["good-1", "good-2", "bad-1", "bad-2"][usize::from(which)].into();
                self.harness.offer.remote_config = offering(&self.content).remote_config;
            }
            Event::OfferSettings(which) => {
                self.host = ["good-1", "good-2", "bad-1", "bad-2"][usize::from(which)].into();
                self.harness.offer.connection_settings = Some(settings(&self.host));
            }
            Event::Push => {
                self.harness.pushed = self.harness.pushes();
                self.react();
            }
            Event::Wait(seconds) => self.wait(seconds),
            Event::ServerRestart => self.restart_server(),
        }
    }

    fn deliver_delayed(&mut self, index: usize) {
        if !self.delayed.is_empty() {
            let (channel, bytes) = self.delayed.remove(index % self.delayed.len());
            let _ = self.harness.receive_bytes(channel, bytes);
            self.react();
        }
    }

    fn restart_agent(&mut self, transport: Transport) {
        self.reconnect(transport, PreviousSessionEnd::Seen);
        self.restarts += 1;
        self.agent.number = FIRST_NUMBER - 1_000 * self.restarts;
        self.agent.owed = ALL.into();
    }

    fn say_goodbye(&mut self, delivery: DeliveryResult) {
        let message = say(self.agent.number).capable(REPORTS_SETTINGS).goodbye();
        self.agent.number += 1;
        self.send(message.bytes(), delivery);
        self.reconnect(self.agent.transport(), PreviousSessionEnd::Seen);
    }

    fn send(&mut self, bytes: Bytes, delivery: DeliveryResult) {
        let channel = self.agent.channel;
        match delivery {
            DeliveryResult::Lost => {}
            DeliveryResult::Delayed => self.delayed.push((channel, bytes)),
            DeliveryResult::ReplyLost => {
                let _ = self.harness.receive_bytes(channel, bytes);
                self.react();
            }
            DeliveryResult::Delivered => self.deliver(&bytes),
            DeliveryResult::Twice => {
                self.deliver(&bytes);
                self.deliver(&bytes);
            }
        }
    }

    fn deliver(&mut self, bytes: &Bytes) {
        let reply = self.harness.receive_bytes(self.agent.channel, bytes.clone());
        self.react();
        self.tell(&reply);
    }

    /// Passes a message to the agent, which reconnects if it has got new settings.
    fn tell(&mut self, message: &ServerToAgent) {
        self.settings_heard += usize::from(message.connection_settings.is_some());
        self.agent.hear(message);
        if std::mem::replace(&mut self.agent.leaving, Leaving::No) == Leaving::Soon {
            self.reconnect(self.agent.transport(), PreviousSessionEnd::Seen);
        }
    }

    /// Performs the effects: a live WebSocket answers pings, and the agent receives pushed messages.
    fn react(&mut self) {
        loop {
            for (channel, message) in std::mem::take(&mut self.harness.pushed) {
                if channel == self.agent.channel {
                    assert_eq!(message.agent_identification, None, "the agent is the only one there is");
                    self.tell(&message);
                }
            }
            let Some(pinged) = self.harness.effects.ping.take() else { return };
            if Channel::WebSocket(pinged) == self.agent.channel {
                let effects = self.harness.session.pong(pinged);
                self.harness.note(effects);
            }
        }
    }

    fn reconnect(&mut self, transport: Transport, end: PreviousSessionEnd) {
        let previous = self.agent.channel;
        // An HTTP client waits for each response (HTTP-05), so none of its messages is in transit.
        self.delayed.retain(|(channel, _)| *channel != HTTP);
        self.sockets += 1;
        self.agent.channel = match transport {
            Transport::Http => HTTP,
            Transport::Socket => socket(self.sockets),
        };
        if let (Channel::WebSocket(connection), PreviousSessionEnd::Seen) = (previous, end) {
            self.delayed.retain(|(channel, _)| *channel != previous);
            let effects = self.harness.session.socket_closed(connection, self.harness.now);
            self.harness.note(effects);
            self.react();
        }
    }

    fn wait(&mut self, seconds: u64) {
        self.harness.later(seconds);
        if self.harness.session.deadline().is_some_and(|deadline| deadline <= self.harness.now.instant) {
            self.harness.pushed = self.harness.expires();
            self.react();
        }
    }

    fn restart_server(&mut self) {
        let record = self.harness.session.record().clone();
        let remembered = RestoredState {
            reported: PerKind::from_fn(|kind| Some(record.offers[kind].report.clone()?.hash.into())),
            failed: PerKind::from_fn(|kind| record.offers[kind].failed.clone()),
            delivered: PerKind::from_fn(|kind| self.harness.session.delivered(kind)),
            description: record.description,
            available_components: record.available_components,
            started_at: None,
        };
        self.harness.session = Session::new(uid(), Some(remembered));
        self.delayed.retain(|(channel, _)| *channel == HTTP);
        self.reconnect(self.agent.transport(), PreviousSessionEnd::HalfOpen);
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
        let record = self.harness.session.record();
        let agent = &self.agent;
        let host = record.description.as_ref().and_then(|description| description.get("host.name"));
        let fault = record.health.as_ref().map(|health| health.last_error.clone());
        let files = say(0).running(&agent.running).0.effective_config.unwrap().config_map.unwrap().config_map;
        let running = reports::summarise(&reports::EffectiveConfigText { files });
        let report =
            record.offers[OfferKind::RemoteConfig].report.as_deref().map(|report| (report.hash.clone(), report.state));
        let failed = record.offers[OfferKind::RemoteConfig].failed.as_deref().map(|failed| failed.hash.clone());
        let has_what_is_offered = agent.status.0 == self.content || failed == Some(hash_of(&self.content));
        let settings = record.offers[OfferKind::ConnectionSettings]
            .report
            .as_ref()
            .map(|report| (report.hash.clone(), report.state));
        let failed_settings =
            record.offers[OfferKind::ConnectionSettings].failed.as_ref().map(|failed| failed.hash.clone());
        let has_settings = agent.used == self.host || failed_settings == Some(settings_hash(&self.host));
        let settings_are_known =
            settings == Some((settings_hash(&agent.settings.0), OfferState::from_wire(agent.settings.1 as i32)));
        let parts = [
            (host == Some(agent.host().as_str()), "host"),
            (fault == Some(agent.fault()), "health"),
            (record.effective_config.as_ref().is_some_and(|it| it.hash == running.hash), "effective configuration"),
            (
                report == Some((hash_of(&agent.status.0), OfferState::from_wire(agent.status.1 as i32))),
                "status of the configuration",
            ),
            (has_what_is_offered, "offer"),
            (settings_are_known, "status of the settings"),
            (has_settings, "settings"),
            (self.harness.is_connected(), "connection"),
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
        let reply = world.harness.receive_bytes(world.agent.channel, bytes);
        prop_assert!(is_acknowledgement(&reply), "{:?}", reply);
    }
}

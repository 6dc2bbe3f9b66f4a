//! An honest agent that accepts connection settings but never reports their status, like the collector's supervisor, on
//! an unreliable connection. It must end up with the right settings, and repeated offers must not make it reconnect in
//! a loop.
//!
//! The connection behaves like TCP and HTTP: a WebSocket keeps the order of messages and loses those in transit when it
//! breaks. A client that polls sends the same bytes until it gets a reply.

use proptest::{collection::vec, prelude::*};

use super::*;

/// Whether the client sends a disconnect message before it connects with new settings.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ClientBehaviour {
    Polite,
    Rude,
}

/// How the client numbers its messages after it connects with new settings.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Counter {
    Continues,
    Restarts,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Speak(DeliveryResult),
    Offer(u8),
    Push(DeliveryResult),
    /// The client reconnects for another reason than new settings.
    Reconnect,
    Wait(u64),
    ServerRestart,
}

/// What happens to a message from the server.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum DeliveryResult {
    Arrives,
    IsLost,
}

fn delivery() -> impl Strategy<Value = DeliveryResult> {
    prop_oneof![3 => Just(DeliveryResult::Arrives), 1 => Just(DeliveryResult::IsLost)]
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => delivery().prop_map(Event::Speak),
        2 => (0..3_u8).prop_map(Event::Offer),
        2 => delivery().prop_map(Event::Push),
        1 => Just(Event::Reconnect),
        1 => prop_oneof![Just(1_u64), Just(40), Just(2000)].prop_map(Event::Wait),
        1 => Just(Event::ServerRestart),
    ]
}

struct World {
    harness: SessionHarness,
    manners: ClientBehaviour,
    counter: Counter,
    channel: Channel,
    sockets: u64,
    number: u64,
    /// A poll without a reply.
    unanswered: Option<Bytes>,
    used: String,
    wanted: String,
    /// Number of offers of the current settings. `lost` counts how many offers of the same settings were lost.
    made: usize,
    lost: usize,
    /// The host in the last offer.
    offered: String,
}

impl World {
    fn new(channel: Channel, manners: ClientBehaviour, counter: Counter) -> Self {
        let mut harness = SessionHarness::new();
        harness.offer = offering_settings("host-0");
        Self {
            harness,
            manners,
            counter,
            channel,
            sockets: 1,
            number: 1,
            unanswered: None,
            used: String::new(),
            wanted: "host-0".into(),
            made: 0,
            lost: 0,
            offered: String::new(),
        }
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Speak(delivery) => self.speak(delivery),
            Event::Offer(which) if format!("host-{which}") != self.wanted => {
                self.wanted = format!("host-{which}");
                self.harness.offer = offering_settings(&self.wanted);
                self.made = 0;
            }
            Event::Offer(_) => {}
            Event::Push(delivery) => {
                for (_, message) in self.harness.pushes() {
                    self.hear(&message, delivery);
                }
            }
            Event::Reconnect => self.reconnect(),
            Event::Wait(seconds) => self.harness.later(seconds),
            Event::ServerRestart => {
                let remembered = RestoredState {
                    delivered: PerKind::from_fn(|kind| self.harness.session.delivered(kind)),
                    ..RestoredState::default()
                };
                self.harness.session = Session::new(uid(), Some(remembered));
                self.reconnect();
            }
        }
    }

    /// Counts an offer and decides whether it is lost. The server gives up after three lost offers of the same hash, so
    /// at most two are lost.
    fn suffer(&mut self, message: &ServerToAgent, delivery: DeliveryResult) -> DeliveryResult {
        let Some(host) = host_in(message) else { return delivery };
        if host != self.offered {
            self.offered = host;
            self.lost = 0;
        }
        self.made += 1;
        if delivery == DeliveryResult::IsLost && self.lost < 2 {
            self.lost += 1;
            return DeliveryResult::IsLost;
        }
        DeliveryResult::Arrives
    }

    fn speak(&mut self, delivery: DeliveryResult) {
        let (number, capabilities) = (self.number, ACCEPTS_SETTINGS);
        let bytes = self.unanswered.take().unwrap_or_else(|| {
            self.number += 1;
            full(number).capable(capabilities).bytes()
        });
        let reply = self.harness.receive_bytes(self.channel, bytes.clone());
        if self.channel == HTTP && self.suffer(&reply, delivery) == DeliveryResult::IsLost {
            self.unanswered = Some(bytes);
        } else if self.channel == HTTP {
            self.take(&reply);
        } else {
            self.hear(&reply, delivery);
        }
    }

    /// Receives a message on a WebSocket. If the message is lost, the connection breaks.
    fn hear(&mut self, message: &ServerToAgent, delivery: DeliveryResult) {
        match self.suffer(message, delivery) {
            DeliveryResult::Arrives => self.take(message),
            DeliveryResult::IsLost => self.reconnect(),
        }
    }

    fn take(&mut self, message: &ServerToAgent) {
        let Some(host) = host_in(message) else { return };
        self.used = host;
        if self.manners == ClientBehaviour::Polite && self.channel != HTTP {
            let _ = self.harness.receive(self.channel, say(self.number).capable(ACCEPTS_SETTINGS).goodbye());
            self.number += 1;
        }
        if self.counter == Counter::Restarts {
            self.number = 0;
        }
        self.reconnect();
    }

    fn reconnect(&mut self) {
        if let Channel::WebSocket(connection) = self.channel {
            let _ = self.harness.session.socket_closed(connection, self.harness.now);
            self.sockets += 1;
            self.channel = socket(self.sockets);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    #[test]
    fn agent_without_settings_status_converges_after_few_offers(
        channel in prop_oneof![Just(socket(1)), Just(HTTP)],
        manners in prop_oneof![Just(ClientBehaviour::Polite), Just(ClientBehaviour::Rude)],
        counter in prop_oneof![Just(Counter::Continues), Just(Counter::Restarts)],
        events in vec(event(), 0..60),
    ) {
        let restarts = events.iter().filter(|event| matches!(event, Event::ServerRestart)).count();
        let mut world = World::new(channel, manners, counter);
        for event in events {
            world.happen(event);
        }
        for _ in 0..6 {
            world.happen(Event::Speak(DeliveryResult::Arrives));
            world.harness.later(30);
        }
        prop_assert_eq!(&world.used, &world.wanted);
        // Each server process may have to learn again that the agent has the settings.
        prop_assert!(world.made <= 3 * (restarts + 1) + world.lost, "{} offers", world.made);
        let made = world.made;
        for _ in 0..50 {
            world.happen(Event::Push(DeliveryResult::Arrives));
            world.happen(Event::Speak(DeliveryResult::Arrives));
            world.happen(Event::Reconnect);
            world.happen(Event::Wait(1000));
        }
        prop_assert_eq!(world.made, made, "it has them");
    }
}

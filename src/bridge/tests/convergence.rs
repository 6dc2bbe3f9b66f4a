//! After any sequence of events at two replicas, both know where an agent is connected, and the agent keeps its
//! instance UID.

use std::time::Duration;

use opamp::messages::{RemoteConfigStatuses as State, ServerToAgent};
use opamp_operator_api::condition::ConditionType;
use opamp_operator_core::fleets::FleetEntry;
use opamp_server::now;
use proptest::prelude::*;

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, OWN, Replica, Socket, advance, fleet, new_uid, settled, text},
};
use crate::agents::retention::surplus_objects;

const AGENTS: usize = 2;
const NAMES: [&str; 2] = ["replica-a", "replica-b"];

/// An event in the test.
#[derive(Clone, Copy, Debug)]
enum Event {
    /// An agent connects to a replica. Its previous WebSocket is closed or stays half open.
    Connect {
        agent: usize,
        replica: usize,
        previous: PreviousSession,
    },
    /// An agent polls a replica and no longer uses its WebSocket.
    Poll {
        agent: usize,
        replica: usize,
    },
    /// An agent sends a heartbeat on its WebSocket.
    Heartbeat {
        agent: usize,
    },
    Report {
        agent: usize,
    },
    Goodbye {
        agent: usize,
    },
    /// A replica detects that its half-open WebSockets are dead.
    Timeout {
        replica: usize,
    },
    /// The fleet offers another configuration, or is deleted.
    Publish {
        text: Option<u8>,
    },
    /// A replica crashes and starts again.
    Restart {
        replica: usize,
    },
    /// A user deletes the object of an agent.
    Delete {
        agent: usize,
    },
    /// The API server is unavailable for this time.
    Away {
        seconds: u64,
    },
    /// The watches deliver all changes.
    Show,
    Pass {
        milliseconds: u64,
    },
}

#[derive(Clone, Copy, Debug)]
enum PreviousSession {
    Closed,
    HalfOpen,
}

fn event() -> impl Strategy<Value = Event> {
    let (agent, replica) = (0..AGENTS, 0..2_usize);
    let previous = prop_oneof![Just(PreviousSession::Closed), Just(PreviousSession::HalfOpen)];
    prop_oneof![
        4 => (agent.clone(), replica.clone(), previous)
            .prop_map(|(agent, replica, previous)| Event::Connect { agent, replica, previous }),
        2 => (agent.clone(), replica.clone()).prop_map(|(agent, replica)| Event::Poll { agent, replica }),
        3 => agent.clone().prop_map(|agent| Event::Heartbeat { agent }),
        3 => agent.clone().prop_map(|agent| Event::Report { agent }),
        1 => agent.clone().prop_map(|agent| Event::Goodbye { agent }),
        1 => agent.prop_map(|agent| Event::Delete { agent }),
        1 => replica.clone().prop_map(|replica| Event::Timeout { replica }),
        1 => replica.prop_map(|replica| Event::Restart { replica }),
        2 => prop::option::of(0..3_u8).prop_map(|text| Event::Publish { text }),
        1 => (1..30_u64).prop_map(|seconds| Event::Away { seconds }),
        3 => Just(Event::Show),
        6 => (0..8_000_u64).prop_map(|milliseconds| Event::Pass { milliseconds }),
    ]
}

/// Two replicas and the agents that connect to them.
struct World {
    replicas: [Replica; 2],
    agents: Vec<TestAgent>,
    fleets: Vec<FleetEntry>,
    restarts: usize,
}

/// An agent with its current WebSocket, and the half-open ones that it has left.
struct TestAgent {
    agent: Agent,
    has: Vec<u8>,
    socket: Option<(usize, Socket)>,
    half_open: Vec<(usize, Socket)>,
}

impl TestAgent {
    /// Processes messages like an agent. Fails if one of them contains a new instance UID.
    fn hear(&mut self, messages: &[ServerToAgent]) -> Result<(), TestCaseError> {
        for message in messages {
            prop_assert_eq!(new_uid(message), None, "no other agent has its uid");
            if let Some(config) = &message.remote_config {
                self.has = config.config_hash.to_vec();
            }
        }
        Ok(())
    }

    /// Answers pings and receives pushes on the current WebSocket. The half-open ones do not answer.
    fn attend(&mut self) -> Result<(), TestCaseError> {
        let Some((_, socket)) = &self.socket else { return Ok(()) };
        let mut messages = socket.pushed();
        if socket.is_pinged() {
            messages.extend(socket.pong());
        }
        messages.extend(socket.pushed());
        self.hear(&messages)
    }

    fn report(&mut self) -> Result<(), TestCaseError> {
        let report = self.agent.report_of(&self.has.clone(), State::Applied);
        let Some((_, socket)) = &self.socket else { return Ok(()) };
        let replies = socket.send_message(&report);
        self.hear(&replies)
    }

    fn leave(&mut self, previous: PreviousSession) {
        match (self.socket.take(), previous) {
            (Some((_, socket)), PreviousSession::Closed) => socket.close(),
            (Some(socket), PreviousSession::HalfOpen) => self.half_open.push(socket),
            (None, PreviousSession::Closed | PreviousSession::HalfOpen) => {}
        }
    }
}

impl World {
    fn new() -> Self {
        let fleets = vec![fleet("telemetry", "edge").giving("0")];
        let a = Replica::first((NAMES[0], "first"), fleets.clone());
        let b = Replica::with(a.server.clone(), (NAMES[1], "first"), fleets.clone());
        let moving_agent = || TestAgent { agent: Agent::new(), has: Vec::new(), socket: None, half_open: Vec::new() };
        Self { replicas: [a, b], agents: (0..AGENTS).map(|_| moving_agent()).collect(), fleets, restarts: 0 }
    }

    async fn happen(&mut self, event: Event) -> Result<(), TestCaseError> {
        match event {
            Event::Connect { agent, replica, previous } => self.connect(agent, replica, previous)?,
            Event::Poll { agent, replica } => self.poll(agent, replica)?,
            Event::Heartbeat { agent } => {
                let moving_agent = &mut self.agents[agent];
                let heartbeat = moving_agent.agent.heartbeat();
                let replies = moving_agent.socket.as_ref().map(|(_, socket)| socket.send_message(&heartbeat));
                moving_agent.hear(&replies.unwrap_or_default())?;
            }
            Event::Report { agent } => self.agents[agent].report()?,
            Event::Goodbye { agent } => {
                let moving_agent = &mut self.agents[agent];
                let goodbye = moving_agent.agent.goodbye();
                if let Some((_, socket)) = &moving_agent.socket {
                    let _ = socket.send_message(&goodbye);
                }
                moving_agent.leave(PreviousSession::Closed);
            }
            Event::Timeout { replica } => self.time_out(replica),
            Event::Restart { replica } => self.restart(replica),
            Event::Delete { agent } => {
                let (server, uid) = (&self.replicas[0].server, self.agents[agent].agent.uid);
                for namespace in [OWN, "telemetry"] {
                    server.delete(namespace, &uid.to_string());
                }
            }
            Event::Publish { text } => self.publish(text)?,
            Event::Away { seconds } => {
                self.replicas[0].server.away_until(now().instant + Duration::from_secs(seconds));
            }
            Event::Show => self.replicas.iter().for_each(Replica::show),
            Event::Pass { milliseconds } => self.pass(milliseconds).await,
        }
        self.agents.iter_mut().try_for_each(TestAgent::attend)
    }

    async fn pass(&self, milliseconds: u64) {
        for _ in 0..milliseconds / 400 {
            advance(Duration::from_millis(400)).await;
            self.replicas.iter().for_each(Replica::show);
        }
        advance(Duration::from_millis(milliseconds % 400)).await;
    }

    fn connect(&mut self, agent: usize, replica: usize, previous: PreviousSession) -> Result<(), TestCaseError> {
        let moving_agent = &mut self.agents[agent];
        moving_agent.leave(previous);
        moving_agent.socket = Some((replica, self.replicas[replica].open()));
        moving_agent.report()
    }

    fn poll(&mut self, agent: usize, replica: usize) -> Result<(), TestCaseError> {
        let moving_agent = &mut self.agents[agent];
        moving_agent.leave(PreviousSession::Closed);
        let report = moving_agent.agent.report_of(&moving_agent.has.clone(), State::Applied);
        let reply = self.replicas[replica].poll(&report);
        moving_agent.hear(&[reply])
    }

    fn time_out(&mut self, replica: usize) {
        for moving_agent in &mut self.agents {
            let (dead, left) =
                std::mem::take(&mut moving_agent.half_open).into_iter().partition(|(at, _)| *at == replica);
            let dead: Vec<(usize, Socket)> = dead;
            moving_agent.half_open = left;
            dead.into_iter().for_each(|(_, socket)| socket.close());
        }
    }

    fn restart(&mut self, replica: usize) {
        self.restarts += 1;
        let owner = (NAMES[replica], &*format!("run {}", self.restarts));
        let successor = Replica::with(self.replicas[replica].server.clone(), owner, self.fleets.clone());
        std::mem::replace(&mut self.replicas[replica], successor).kill();
        for moving_agent in &mut self.agents {
            moving_agent.half_open.retain(|(at, _)| *at != replica);
            moving_agent.socket.take_if(|(at, _)| *at == replica);
        }
    }

    fn publish(&mut self, text: Option<u8>) -> Result<(), TestCaseError> {
        // This fleet accepts clients without credentials but selects no agent, so that agents without a fleet can
        // connect.
        let other = fleet("telemetry", "other").selecting("plan9");
        let edge = text.map(|text| fleet("telemetry", "edge").giving(&text.to_string()));
        self.fleets = edge.into_iter().chain([other]).collect();
        self.replicas.iter().for_each(|replica| replica.publish(self.fleets.clone()));
        for moving_agent in &mut self.agents {
            let messages = moving_agent.socket.as_ref().map(|(_, socket)| socket.due()).unwrap_or_default();
            moving_agent.hear(&messages)?;
        }
        Ok(())
    }

    /// Lets half-open WebSockets time out and all pending work finish, without new events.
    async fn converge(&mut self) -> Result<(), TestCaseError> {
        for round in 0..6 {
            self.pass(40_000).await;
            if round == 2 {
                (0..2).for_each(|replica| self.time_out(replica));
            }
            for moving_agent in &mut self.agents {
                moving_agent.attend()?;
                moving_agent.report()?;
            }
            settled(&[&self.replicas[0], &self.replicas[1]]).await;
            self.lead();
            self.agents.iter_mut().try_for_each(TestAgent::attend)?;
        }
        Ok(())
    }

    /// Deletes surplus objects of an agent, like the leader.
    fn lead(&self) {
        for moving_agent in &self.agents {
            for loser in surplus_objects(&self.replicas[0].index.get(&moving_agent.agent.uid)) {
                self.replicas[0].server.delete(&loser.namespace, &loser.uid.to_string());
            }
        }
    }

    async fn check(&mut self) -> Result<(), TestCaseError> {
        self.replicas[0].requests();
        for moving_agent in &mut self.agents {
            let Some((replica, socket)) = &moving_agent.socket else { continue };
            let uid = moving_agent.agent.uid;
            prop_assert_eq!(&*self.replicas[0].holder(uid).0, NAMES[*replica]);
            prop_assert_eq!(self.replicas[0].condition(uid, ConditionType::Connected), "True, SessionOpen");
            let offer = socket.send_message(&moving_agent.agent.report_of(b"", State::Unset));
            let expected = self.fleets.iter().any(|fleet| fleet.name == "edge").then_some(());
            prop_assert_eq!(offer.first().and_then(text).map(|_| ()), expected, "it is offered what it lacks");
        }
        advance(Duration::from_secs(400)).await;
        settled(&[&self.replicas[0], &self.replicas[1]]).await;
        let requests = self.replicas[0].requests();
        prop_assert_eq!((requests.created, requests.deleted), (0, 0));
        // The reports above have changed each status once, and agents that polled have timed out.
        prop_assert!(requests.status <= AGENTS, "{:?}", requests);
        let total: i64 = self.replicas.iter().map(|replica| replica.bridge.metrics.sessions.get()).sum();
        prop_assert!(total <= i64::try_from(2 * AGENTS).unwrap_or(0));
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn replicas_agree_where_an_agent_is_connected_and_it_keeps_its_uid_at_scale(events in prop::collection::vec(event(), 1..60)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
        runtime.block_on(async {
            let mut world = World::new();
            for event in events {
                world.happen(event).await?;
            }
            world.converge().await?;
            world.check().await
        })?;
    }
}

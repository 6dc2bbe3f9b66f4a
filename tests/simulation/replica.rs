//! One process of the operator. It has its own runtime and its own clock, so it can be killed, stalled and wrong about
//! the time.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use clap::Parser as _;
use fake_api_server::ApiServer;
use futures::FutureExt as _;
use jiff::Timestamp;
use opamp::{messages::ServerToAgent, session::ConnectionId, time::Now};
use opamp_operator::{
    command_line::{Command, CommandLine},
    kubernetes::{Scope, adapt, leases::HolderIdentity},
    run::{OperatorSettings, Readiness, ReplicaMemory, ReplicaParts},
};
use opamp_server::{
    Agents, Connection, ConnectionAction, ConnectionTransport, Exchange, Peer,
    clock::{WallClock, replace_clock},
    now,
};
use prometheus_client::registry::Registry;
use prost::Message as _;
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
    task::JoinHandle,
    time::{Instant, advance, sleep},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Moment, TICK,
    cluster::OPERATOR_NAMESPACE,
    network::{ApiLink, ReplicaNetwork, Socket, SocketEnd, api_client},
    seconds, story,
};

/// After this time without a word, a replica takes an agent for gone. Shorter than the default, to save time.
pub const SILENCE_LIMIT: Duration = Duration::from_secs(40);

pub struct Replica {
    pub name: String,
    pub address: SocketAddr,
    pub api_link: watch::Sender<ApiLink>,
    runtime: Runtime,
    clock: Arc<WallClock>,
    /// How far the runtime has run.
    ran_until: Moment,
    network: ReplicaNetwork,
    /// Set as soon as the replica accepts agents.
    bridge: Arc<OnceLock<Arc<dyn Agents>>>,
    connections: Vec<(Arc<Connection>, Socket)>,
    next_connection: u64,
    stop: CancellationToken,
    failure: CancellationToken,
    main: JoinHandle<()>,
}

impl Replica {
    /// Starts the process with this number. `system_time` is what the clock of its node shows.
    pub fn start(
        number: u8,
        system_time: Timestamp,
        now: Moment,
        server: &ApiServer,
        network: &ReplicaNetwork,
    ) -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let _context = runtime.enter();
        let clock = Arc::new(WallClock::new(Now { instant: Instant::now().into_std(), wall: system_time }));
        replace_clock(Arc::clone(&clock));

        let name = format!("replica-{number}");
        let address = SocketAddr::from(([10, 0, 0, number], 4322));
        let api_link = watch::Sender::default();
        let settings = settings(&name, &api_client(server, &api_link));
        let connect = |_: &_| Ok(network.client(address));
        let parts = ReplicaParts::new(&settings, &mut Registry::default(), Arc::default(), connect).unwrap();
        network.listen(address, parts.routes());
        let failure = CancellationToken::new();
        let running = parts.start(&settings, address, &failure);

        let bridge = Arc::new(OnceLock::new());
        let stop = CancellationToken::new();
        let main = tokio::spawn({
            let bridge = Arc::clone(&bridge);
            let stop = stop.clone();
            async move {
                if stop.run_until_cancelled(running.wait_until_loaded(&Readiness::default())).await.is_some() {
                    bridge.get_or_init(|| running.agents());
                }
                stop.cancelled().await;
                running.end(sleep(seconds(1))).await;
            }
        });
        let network = network.clone();
        let connections = Vec::new();
        Self {
            name,
            address,
            api_link,
            runtime,
            clock,
            ran_until: now,
            network,
            bridge,
            connections,
            next_connection: 1,
            stop,
            failure,
            main,
        }
    }

    pub fn is_ready(&self) -> bool {
        self.bridge.get().is_some() && !self.stop.is_cancelled()
    }

    /// Returns whether one of the operator's tasks has ended or panicked.
    pub fn has_failed(&self) -> bool {
        self.failure.is_cancelled()
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.stop.cancel();
    }

    pub fn has_exited(&self) -> bool {
        self.main.is_finished()
    }

    /// Opens a connection, or closes the socket if the replica refuses the client.
    pub fn accept(&mut self, socket: Socket) {
        replace_clock(Arc::clone(&self.clock));
        let _context = self.runtime.enter();
        let (request, ()) = http::Request::new(()).into_parts();
        let peer = Peer { address: socket.borrow().remote, certificates: None };
        let Some(Ok(client)) = self.bridge.get().unwrap().authenticate(&request, &peer).now_or_never() else {
            socket.borrow_mut().end = Some(SocketEnd::Closed);
            return;
        };
        self.next_connection += 1;
        let id = ConnectionId::new(self.next_connection);
        let connection = Connection::new(id, socket.borrow().transport, client, peer.address);
        self.connections.push((Arc::new(connection), socket));
    }

    /// Lets the process run for one tick that begins at `now`.
    pub fn run(&mut self, now: Moment) {
        replace_clock(Arc::clone(&self.clock));
        let stalled_for = now.saturating_sub(self.ran_until);
        if !stalled_for.is_zero() {
            self.runtime.block_on(advance(stalled_for));
        }
        self.ran_until = now + TICK;
        let _context = self.runtime.enter();
        if let Some(bridge) = self.bridge.get() {
            let is_draining = self.stop.is_cancelled();
            self.connections.retain(|(connection, socket)| {
                if is_draining {
                    connection.close(opamp_server::CloseReason::Draining);
                }
                serve(&**bridge, connection, socket, now)
            });
        }
        self.runtime.block_on(async { sleep(TICK).await });
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        replace_clock(Arc::clone(&self.clock));
        self.network.close(self.address);
        for (_, socket) in &self.connections {
            socket.borrow_mut().end = Some(SocketEnd::Closed);
        }
    }
}

fn settings(name: &str, client: &kube::Client) -> OperatorSettings {
    let silence = format!("--http-silence-seconds={}", SILENCE_LIMIT.as_secs());
    let flags = ["--plaintext", "--plaintext-secrets", "--anonymous-namespaces=telemetry", &silence];
    let line = CommandLine::parse_from([&["opamp-operator", "run"], &flags[..]].concat());
    let Command::Run(arguments) = line.command else { unreachable!() };
    OperatorSettings {
        arguments: *arguments,
        client: adapt(client.clone()),
        watches: client.clone().into(),
        namespace: OPERATOR_NAMESPACE.into(),
        scope: Scope::All,
        skipped_namespaces: 0,
        holder: HolderIdentity::generate(name),
        memory: ReplicaMemory::of(1 << 30),
    }
}

/// Does what the listener does for a connection. Returns whether it stays open.
fn serve(bridge: &dyn Agents, connection: &Arc<Connection>, socket: &Socket, moment: Moment) -> bool {
    let mut socket = socket.borrow_mut();
    let is_websocket = connection.transport == ConnectionTransport::WebSocket;
    let mut exchanges = Vec::new();
    while let Some(payload) = socket.to_server.pop_front() {
        if !is_websocket || bridge.heartbeat(connection, &payload, now()).is_none() {
            exchanges.push(bridge.receive(connection, payload, now()));
        }
    }
    if is_websocket && connection.take_ping() && socket.end.is_none() {
        exchanges.push(bridge.pong(connection, now()));
    }
    if is_websocket && connection.take_wake() {
        exchanges.push(bridge.pending_messages(connection, now()));
    }
    for Exchange { send, then, .. } in exchanges {
        for message in send.iter().map(opamp::session::Outbound::to_vec) {
            story::trace(&message);
            socket.to_agent.push_back(ServerToAgent::decode(&*message).unwrap());
        }
        if let ConnectionAction::Close(reason) = then {
            connection.close(reason);
        }
    }

    let has_ended = match socket.end {
        None => false,
        Some(SocketEnd::Closed) => true,
        Some(SocketEnd::HalfOpen(since)) => since + SILENCE_LIMIT <= moment,
    };
    if is_websocket && !has_ended && connection.close_reason().is_none() {
        return true;
    }
    if is_websocket {
        bridge.connection_closed(connection, now());
    }
    socket.end = Some(SocketEnd::Closed);
    false
}

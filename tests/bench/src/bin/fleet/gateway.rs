//! Carries the sessions of simulated agents on one WebSocket. An agent on its own connection is a gateway of one.
//!
//! The sessions are the state machines of the client library. Its transport does not fit: it has one session for each
//! connection, and its timeouts assume an agent with its own CPU. Here, 10,000 of them share one thread.

use std::{
    collections::BTreeMap,
    future::pending,
    net::{Ipv4Addr, SocketAddr},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use bytes::Bytes;
use futures::{FutureExt as _, SinkExt as _, StreamExt as _};
use opamp::{
    InstanceUid,
    client::{Action, ClientSession, ConnectionFailure, ServerSettings},
    data_flow::CAPABILITY,
    frame::{HEADER, strip_header},
};
use prost::Message as _;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tokio::{
    net::{TcpSocket, TcpStream},
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_tungstenite::{
    WebSocketStream, client_async_with_config,
    tungstenite::{self, Message, protocol::WebSocketConfig},
};

use crate::agents::{Agent, HEARTBEAT_INTERVAL};

/// How long a gateway waits before it tries the next replica.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
const SERVER_NAME: &str = "localhost";

/// Spreads connections over the replicas.
pub struct Balancer {
    replicas: Vec<SocketAddr>,
    tls: TlsConnector,
}

impl Balancer {
    pub fn new(replicas: Vec<SocketAddr>, ca: &str) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(ca.as_bytes()) {
            roots.add(certificate?)?;
        }
        let tls = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        Ok(Self { replicas, tls: TlsConnector::from(Arc::new(tls)) })
    }

    /// Returns the replica for a connection that has failed so often. Those of one replica move to different ones.
    fn choose(&self, connection: usize, failures: usize) -> SocketAddr {
        let count = self.replicas.len();
        let stride = 1 + connection / count % (count - 1);
        self.replicas[(connection + failures * stride) % count]
    }
}

/// The agents that share one WebSocket.
pub struct Gateway {
    number: usize,
    members: BTreeMap<InstanceUid, Member>,
    health_change: watch::Receiver<()>,
}

/// An agent behind a gateway. Its session takes the gateway's WebSocket for its own.
struct Member {
    agent: Agent,
    session: ClientSession,
    /// When to call [`Self::advance`].
    due: Option<Instant>,
}

/// The only field of a `ServerToAgent` that a gateway reads.
#[derive(prost::Message)]
struct Addressee {
    #[prost(bytes = "bytes", tag = "1")]
    instance_uid: Bytes,
}

type Socket = WebSocketStream<TlsStream<TcpStream>>;

impl Gateway {
    pub fn new(number: usize, agents: impl Iterator<Item = Agent>, health_change: watch::Receiver<()>) -> Self {
        let members = agents.map(Member::new).map(|member| (member.session.instance_uid(), member));
        Self { number, members: members.collect(), health_change }
    }

    /// Stays connected. After a failure it tries the next replica.
    pub async fn run(mut self, balancer: Rc<Balancer>) {
        for failures in 0.. {
            let replica = balancer.choose(self.number, failures);
            // The benchmark kills replicas, and it times out if agents stay away.
            if let Ok(socket) = self.connect(replica, &balancer.tls).await
                && let Err(error) = self.serve(socket, &replica.to_string()).await
            {
                let failure = ConnectionFailure::Broken(error.to_string());
                self.members.values_mut().for_each(|member| member.lose_connection(&failure, &replica.to_string()));
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn connect(&self, replica: SocketAddr, tls: &TlsConnector) -> anyhow::Result<Socket> {
        let socket = TcpSocket::new_v4()?;
        // The server limits the share of each address.
        socket.bind((Ipv4Addr::new(127, 0, 1, u8::try_from(1 + self.number % 200)?), 0).into())?;
        let stream = tls.connect(ServerName::try_from(SERVER_NAME)?, socket.connect(replica).await?).await?;
        let config = WebSocketConfig::default().read_buffer_size(4_096);
        Ok(client_async_with_config(format!("wss://{SERVER_NAME}/v1/opamp"), stream, Some(config)).await?.0)
    }

    async fn serve(&mut self, mut socket: Socket, replica: &str) -> anyhow::Result<()> {
        loop {
            let (now, mut frames) = (Instant::now(), Vec::new());
            for member in self.members.values_mut().filter(|member| member.due.is_some_and(|due| due <= now)) {
                member.advance(replica, now, &mut frames);
            }
            for frame in frames {
                socket.feed(frame).await?;
            }
            socket.flush().await?;
            tokio::select! {
                () = reach(self.members.values().filter_map(|member| member.due).min()) => {}
                _ = self.health_change.changed() => self.members.values_mut().for_each(Member::change_health),
                frame = socket.next() => self.deliver(frame)?,
            }
            // Otherwise each answer would cost a write, and a pass over all members.
            while let Some(frame) = socket.next().now_or_never() {
                self.deliver(frame)?;
            }
        }
    }

    fn deliver(&mut self, frame: Option<Result<Message, tungstenite::Error>>) -> anyhow::Result<()> {
        let Message::Binary(frame) = frame.context("the connection has ended")?? else { return Ok(()) };
        let payload = strip_header(frame)?;
        let uid = InstanceUid::from_wire(&Addressee::decode(payload.clone())?.instance_uid);
        let member = uid.and_then(|uid| self.members.get_mut(&uid)).context("a message is for no known agent")?;
        let now = Instant::now();
        member.session.receive(payload, now.into_std());
        member.due = Some(now);
        Ok(())
    }
}

async fn reach(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

impl Member {
    fn new(agent: Agent) -> Self {
        let settings = ServerSettings { heartbeat_interval: HEARTBEAT_INTERVAL, ..ServerSettings::new("ws://gateway") };
        let (uid, now) = (InstanceUid::generate(), Instant::now());
        let session = ClientSession::new(uid, agent.status(), settings, agent.number as u64, now.into_std());
        Self { agent, session, due: Some(now) }
    }

    /// Does all that is due, and adds the agent's messages to `frames`.
    fn advance(&mut self, replica: &str, now: Instant, frames: &mut Vec<Message>) {
        self.handle_events(replica, now);
        if let Some((hash, outcome)) = self.agent.finish_application(now) {
            self.session.withdraw_custom_messages(CAPABILITY);
            self.session.report_remote_config(&hash, &outcome, now.into_std());
        }
        self.report_counters(now);
        while let Some(action) = self.session.poll_action(now.into_std()) {
            // The gateway's connection stays open, also if one session begins anew.
            if let Action::Send(message) = action {
                frames.push(Message::binary([&[HEADER][..], &message.encode_to_vec()].concat()));
            }
        }
        let of_session = [self.session.action_deadline(), self.session.event_deadline()].into_iter().flatten();
        self.due = of_session.map(Instant::from_std).chain(self.agent.deadline()).min();
    }

    fn report_counters(&mut self, now: Instant) {
        let Some(report) = self.agent.due_report(now) else { return };
        self.session.withdraw_custom_messages(CAPABILITY);
        match self.session.send_custom_message(report.encode()) {
            Ok(()) => self.agent.mark_reported(now),
            // The server has not announced the capability yet.
            Err(_) => self.agent.repeat_report(now),
        }
    }

    fn handle_events(&mut self, replica: &str, now: Instant) {
        while let Some(event) = self.session.poll_event(now.into_std()) {
            if let Some(health) = self.agent.handle(event, replica) {
                self.session.update(|status| status.health = Some(health));
            }
        }
    }

    fn change_health(&mut self) {
        if self.agent.is_unsteady() {
            self.session.update(|status| status.health = Some(self.agent.change_health()));
            self.due = Some(Instant::now());
        }
    }

    fn lose_connection(&mut self, failure: &ConnectionFailure, replica: &str) {
        let now = Instant::now();
        self.session.connection_failed(failure.clone(), now.into_std());
        self.handle_events(replica, now);
        self.due = Some(now);
    }
}

//! Connects agents to a server, and measures the server's memory for an idle agent and its CPU time for a heartbeat.
//!
//! Each agent sends its next heartbeat as soon as it has the reply to the last one. With `--large-messages`, agents
//! exchange two large messages instead, and only the memory is measured.
//!
//! These agents do not use the client library. It sends at most 20 messages per second, and its work for each of them
//! would leave the server idle between messages, which changes their cost. It also cannot talk to the echo server.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use clap::{Parser, ValueEnum};
use futures::{SinkExt as _, StreamExt as _};
use opamp::{
    InstanceUid,
    messages::{
        AgentConfigFile, AgentConfigMap, AgentDescription, AgentToServer, AnyValue, EffectiveConfig, KeyValue,
        RemoteConfigStatus, RemoteConfigStatuses, ServerToAgent, any_value::Value,
    },
};
use prost::Message as _;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpSocket,
    sync::Semaphore,
    task::{JoinSet, LocalSet},
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_rustls::TlsConnector;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{Message, protocol::Role},
};

/// The capabilities of a collector under the supervisor.
const CAPABILITIES: u64 = 0x1fff;
/// Connections that are opened at the same time.
const CONNECTING: usize = 64;
/// Time between the heartbeats of an idle agent. After 30 s the server sends a ping, which these agents do not answer.
const IDLE_INTERVAL: Duration = Duration::from_secs(20);
/// Time until all agents have begun to send.
const WARM_UP: Duration = Duration::from_millis(500);
/// What precedes each OpAMP message on a WebSocket.
const HEADER: [u8; 1] = [0];
/// Bytes of the effective configuration in a large message. The operator keeps only its hash.
const REPORT_SIZE: usize = 32_000;
/// Bytes that the server's offer must have at least.
const OFFER_SIZE: usize = 16_000;
/// Time for the large messages of one agent. They take a millisecond, unless the server has nothing to offer.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Parser)]
struct Arguments {
    /// How agents talk to the server.
    #[arg(long)]
    transport: Transport,
    #[arg(long)]
    address: SocketAddr,
    /// The process id of the server.
    #[arg(long)]
    pid: u32,
    #[arg(long)]
    agents: usize,
    /// The CA of the server. With it, agents use TLS.
    #[arg(long)]
    ca: Option<PathBuf>,
    /// Seconds between the first report of the last agent and the measurement of the memory.
    #[arg(long, default_value_t = 20)]
    idle: u64,
    /// Seconds of heartbeats.
    #[arg(long, default_value_t = 8)]
    heartbeats: u64,
    /// Each agent sends 32 kB and receives 16 kB over a WebSocket. Prints only the memory.
    #[arg(long)]
    large_messages: bool,
    /// With `--large-messages`: agents that do the same before the measurement, and stay connected.
    #[arg(long, default_value_t = 500)]
    first_group: usize,
}

#[derive(Clone, Copy, Eq, PartialEq, ValueEnum)]
enum Transport {
    /// WebSocket frames without a handshake, to a server that returns them.
    Echo,
    Websocket,
    Http,
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

struct Agent {
    uid: InstanceUid,
    sequence_num: u64,
    transport: Transport,
    stream: Box<dyn Stream>,
}

impl Agent {
    /// Connects, and sends the first report.
    async fn connect(arguments: &Arguments, tls: Option<&TlsConnector>, number: usize) -> anyhow::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        // The server limits the share of each address.
        let source = Ipv4Addr::new(127, 0, 1, u8::try_from(1 + number % 8)?);
        socket.bind((source, 0).into())?;
        let socket = socket.connect(arguments.address).await?;
        socket.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => Box::new(tls.connect(ServerName::try_from("localhost")?, socket).await?),
            None => Box::new(socket),
        };
        let mut agent = Self { uid: InstanceUid::generate(), sequence_num: 0, transport: arguments.transport, stream };
        if agent.transport == Transport::Websocket {
            agent.upgrade().await?;
        }
        if arguments.large_messages {
            timeout(EXCHANGE_TIMEOUT, agent.exchange_large_messages()).await.context("the server offers nothing")??;
        } else {
            agent.heartbeat().await?;
        }
        Ok(agent)
    }

    async fn upgrade(&mut self) -> anyhow::Result<()> {
        let request = "GET /v1/opamp HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                       Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
        self.stream.write_all(request.as_bytes()).await?;
        self.stream.flush().await?;
        let reply = self.read_reply().await?;
        ensure!(reply.starts_with(b"HTTP/1.1 101 "), "refused: {}", String::from_utf8_lossy(&reply));
        Ok(())
    }

    fn next_message(&mut self) -> AgentToServer {
        self.sequence_num += 1;
        AgentToServer {
            instance_uid: self.uid.as_bytes().to_vec().into(),
            sequence_num: self.sequence_num,
            capabilities: CAPABILITIES,
            ..AgentToServer::default()
        }
    }

    /// Reports a large effective configuration, receives a large offer, and says that it has applied the offer.
    async fn exchange_large_messages(&mut self) -> anyhow::Result<()> {
        let report = AgentToServer {
            agent_description: Some(description()),
            effective_config: Some(large_effective_config()),
            ..self.next_message()
        };
        let mut applied = self.next_message();
        let mut socket = WebSocketStream::from_raw_socket(&mut self.stream, Role::Client, None).await;

        send(&mut socket, &report).await?;
        let offer = loop {
            if let Some(offer) = receive(&mut socket).await?.remote_config {
                break offer;
            }
        };
        ensure!(offer.encoded_len() >= OFFER_SIZE, "the offer has only {} bytes", offer.encoded_len());
        applied.remote_config_status = Some(RemoteConfigStatus {
            last_remote_config_hash: offer.config_hash,
            status: RemoteConfigStatuses::Applied.into(),
            ..RemoteConfigStatus::default()
        });
        send(&mut socket, &applied).await?;
        receive(&mut socket).await?;
        Ok(())
    }

    /// Writes the frame itself, because a WebSocket library would be slower than the server that it measures.
    async fn heartbeat(&mut self) -> anyhow::Result<()> {
        let message = self.next_message();
        let mut request = match self.transport {
            // A final binary frame. A mask of zeros leaves the payload as it is. The last zero is OpAMP's header.
            Transport::Echo | Transport::Websocket => {
                vec![0x82, 0x80 | u8::try_from(message.encoded_len() + 1)?, 0, 0, 0, 0, 0]
            }
            Transport::Http => format!(
                "POST /v1/opamp HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/x-protobuf\r\n\
                 Content-Length: {}\r\n\r\n",
                message.encoded_len()
            )
            .into_bytes(),
        };
        message.encode(&mut request)?;
        self.stream.write_all(&request).await?;
        self.stream.flush().await?;
        let reply = self.read_reply().await?;
        ensure!(
            self.transport != Transport::Http || reply.starts_with(b"HTTP/1.1 200 "),
            "refused: {}",
            String::from_utf8_lossy(&reply)
        );
        Ok(())
    }

    /// Reads a reply. All replies are so small that one read returns them completely.
    async fn read_reply(&mut self) -> anyhow::Result<Vec<u8>> {
        let mut buffer = [0; 1_024];
        match self.stream.read(&mut buffer).await? {
            0 => bail!("the server has closed the connection"),
            length => Ok(buffer[..length].to_vec()),
        }
    }
}

async fn send(socket: &mut WebSocketStream<impl Stream>, message: &AgentToServer) -> anyhow::Result<()> {
    let frame = [&HEADER[..], &message.encode_to_vec()].concat();
    Ok(socket.send(Message::binary(frame)).await?)
}

async fn receive(socket: &mut WebSocketStream<impl Stream>) -> anyhow::Result<ServerToAgent> {
    let frame = socket.next().await.context("the server has closed the connection")??.into_data();
    let reply = ServerToAgent::decode(frame.strip_prefix(&HEADER).context("the reply has no header")?)?;
    ensure!(reply.error_response.is_none(), "refused: {:?}", reply.error_response);
    Ok(reply)
}

fn description() -> AgentDescription {
    let value = AnyValue { value: Some(Value::StringValue("otelcol".into())) };
    let name = KeyValue { key: "service.name".into(), value: Some(value) };
    AgentDescription { identifying_attributes: vec![name], ..AgentDescription::default() }
}

fn large_effective_config() -> EffectiveConfig {
    let body = format!("padding: {}", "x".repeat(REPORT_SIZE));
    let file = AgentConfigFile { body: body.into(), content_type: "text/yaml".into(), ..AgentConfigFile::default() };
    EffectiveConfig { config_map: Some(AgentConfigMap { config_map: BTreeMap::from([("base.yaml".into(), file)]) }) }
}

/// Returns the memory of a process in bytes, without files.
fn memory(pid: u32) -> anyhow::Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).context("no RssAnon")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<f64>()? * 1024.0)
}

/// Returns the CPU time of a process in microseconds.
fn cpu_time(pid: u32) -> anyhow::Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The name in parentheses may contain spaces. User and system time follow in ticks of 10 ms.
    let fields: Vec<&str> = stat.rsplit_once(") ").context("no name")?.1.split(' ').collect();
    Ok((fields[11].parse::<f64>()? + fields[12].parse::<f64>()?) * 10_000.0)
}

async fn connect_all(arguments: &Arc<Arguments>, tls: Option<TlsConnector>) -> anyhow::Result<Vec<Agent>> {
    let permits = Arc::new(Semaphore::new(CONNECTING));
    let mut connecting = JoinSet::new();
    for number in 0..arguments.agents {
        let (arguments, tls) = (Arc::clone(arguments), tls.clone());
        let permit = Arc::clone(&permits).acquire_owned().await?;
        connecting.spawn_local(async move {
            let agent = Agent::connect(&arguments, tls.as_ref(), number).await;
            drop(permit);
            agent
        });
    }
    connecting.join_all().await.into_iter().collect()
}

async fn idle(agents: &mut [Agent], until: Instant) -> anyhow::Result<()> {
    while Instant::now() < until {
        let next = until.min(Instant::now() + IDLE_INTERVAL);
        for agent in &mut *agents {
            agent.heartbeat().await?;
        }
        sleep_until(next).await;
    }
    Ok(())
}

/// Prints the bytes that one more idle agent costs after its large messages.
///
/// The first group pays for what the server allocates once. Agents take turns, so that the result does not contain the
/// buffers of many messages at once, which an allocator may keep.
async fn measure_after_large_messages(arguments: &Arguments, tls: Option<&TlsConnector>) -> anyhow::Result<()> {
    ensure!(arguments.transport == Transport::Websocket, "--large-messages needs --transport websocket");
    let mut agents = Vec::new();
    let mut add_group = async |count| {
        for number in 0..count {
            agents.push(Agent::connect(arguments, tls, number).await?);
        }
        // An allocator returns free memory only while the program runs, so the agents send a heartbeat at half time.
        for _ in 0..2 {
            idle(&mut agents, Instant::now() + Duration::from_secs(arguments.idle) / 2).await?;
        }
        memory(arguments.pid)
    };
    let before = add_group(arguments.first_group).await?;
    let after = add_group(arguments.agents).await?;
    #[expect(clippy::cast_precision_loss, reason = "a few thousand agents")]
    let count = arguments.agents as f64;
    println!("{:.0}", (after - before) / count);
    Ok(())
}

/// Prints the microseconds of CPU time for a heartbeat, and the bytes for an idle agent.
async fn measure_heartbeats(arguments: Arc<Arguments>, tls: Option<TlsConnector>) -> anyhow::Result<()> {
    let pid = arguments.pid;
    let before = memory(pid)?;
    let mut agents = connect_all(&arguments, tls).await?;
    #[expect(clippy::cast_precision_loss, reason = "a few thousand agents")]
    let count = agents.len() as f64;
    idle(&mut agents, Instant::now() + Duration::from_secs(arguments.idle)).await?;
    let bytes = (memory(pid)? - before) / count;

    let replies = Rc::new(Cell::new(0.0));
    let mut sending = JoinSet::new();
    for mut agent in agents {
        let replies = Rc::clone(&replies);
        sending.spawn_local(async move {
            while agent.heartbeat().await.is_ok() {
                replies.set(replies.get() + 1.0);
            }
        });
    }
    sleep(WARM_UP).await;
    let (cpu, received) = (cpu_time(pid)?, replies.get());
    sleep(Duration::from_secs(arguments.heartbeats)).await;
    let cpu = (cpu_time(pid)? - cpu) / (replies.get() - received);
    ensure!(sending.try_join_next().is_none(), "agents have lost their connection");
    println!("{cpu:.2} {bytes:.0}");
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let tls = arguments.ca.as_ref().map(|path| {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(path)? {
            roots.add(certificate?)?;
        }
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        anyhow::Ok(TlsConnector::from(Arc::new(config.with_root_certificates(roots).with_no_client_auth())))
    });
    let tls = tls.transpose()?;
    if arguments.large_messages {
        return measure_after_large_messages(&arguments, tls.as_ref()).await;
    }
    LocalSet::new().run_until(measure_heartbeats(Arc::new(arguments), tls)).await
}

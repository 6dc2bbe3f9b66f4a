//! Connects agents to a server, and measures the server's memory for an idle agent and its CPU time for a heartbeat.
//!
//! Each agent sends its next heartbeat as soon as it has the reply to the last one.

use std::{
    cell::Cell,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use clap::{Parser, ValueEnum};
use opamp::{InstanceUid, messages::AgentToServer};
use prost::Message as _;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpSocket,
    sync::Semaphore,
    task::{JoinSet, LocalSet},
    time::{Instant, sleep, sleep_until},
};
use tokio_rustls::TlsConnector;

/// The capabilities of a collector under the supervisor.
const CAPABILITIES: u64 = 0x1fff;
/// Connections that are opened at the same time.
const CONNECTING: usize = 64;
/// Time between the heartbeats of an idle agent. After 30 s the server sends a ping, which these agents do not answer.
const IDLE_INTERVAL: Duration = Duration::from_secs(20);
/// Time until all agents have begun to send.
const WARM_UP: Duration = Duration::from_millis(500);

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
        agent.heartbeat().await?;
        Ok(agent)
    }

    async fn upgrade(&mut self) -> anyhow::Result<()> {
        let request = "GET /v1/opamp HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                       Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
        self.stream.write_all(request.as_bytes()).await?;
        let reply = self.read_reply().await?;
        ensure!(reply.starts_with(b"HTTP/1.1 101 "), "refused: {}", String::from_utf8_lossy(&reply));
        Ok(())
    }

    async fn heartbeat(&mut self) -> anyhow::Result<()> {
        self.sequence_num += 1;
        let message = AgentToServer {
            instance_uid: self.uid.as_bytes().to_vec().into(),
            sequence_num: self.sequence_num,
            capabilities: CAPABILITIES,
            ..AgentToServer::default()
        };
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

async fn measure(arguments: Arc<Arguments>, tls: Option<TlsConnector>) -> anyhow::Result<()> {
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
    LocalSet::new().run_until(measure(Arc::new(arguments), tls.transpose()?)).await
}

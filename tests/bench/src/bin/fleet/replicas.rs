//! The processes of the operator.

use std::{
    fs::{self, File},
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use anyhow::Context as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    process::{Child, Command},
};

const FIRST_PORT: u16 = 19_300;

/// How to start a replica.
pub struct ReplicaCommand {
    pub program: PathBuf,
    pub flags: Vec<String>,
    pub log: File,
}

pub struct Replica {
    number: u16,
    process: Child,
}

impl ReplicaCommand {
    pub fn start(&self, number: u16) -> anyhow::Result<Replica> {
        let mut command = Command::new(&self.program);
        command.args(["run", "--namespace=opamp-system", "--namespaces=telemetry", "--anonymous-namespaces=telemetry"]);
        command.args(["--server-names=localhost", &format!("--memory-limit={}", 1 << 30)]);
        command.arg(format!("--replica-name=replica-{number}"));
        command.arg(format!("--listen={}", address(number, 0)));
        command.arg(format!("--admin-listen={}", address(number, 1)));
        command.args(&self.flags).stderr(self.log.try_clone()?).kill_on_drop(true);
        Ok(Replica { number, process: command.spawn()? })
    }

    /// Kills a replica, and starts it again at once, as the kubelet would.
    pub async fn kill_and_restart(&self, replica: &mut Replica) -> anyhow::Result<()> {
        replica.process.kill().await?;
        *replica = self.start(replica.number)?;
        Ok(())
    }
}

impl Replica {
    /// Returns the address for agents.
    pub fn address(&self) -> SocketAddr {
        address(self.number, 0)
    }

    pub async fn is_ready(&self) -> bool {
        self.get("/readyz").await.is_ok_and(|response| response.split(' ').nth(1) == Some("200"))
    }

    /// Returns whether `/metrics` contains this line.
    pub async fn has_sample(&self, sample: &str) -> bool {
        self.get("/metrics").await.is_ok_and(|response| response.lines().any(|line| line == sample))
    }

    /// Returns the largest resident memory since the start, in MiB.
    pub fn peak_memory(&self) -> anyhow::Result<u64> {
        let status = self.process_file("status")?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
        Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? / 1024)
    }

    pub fn cpu_time(&self) -> anyhow::Result<Duration> {
        let stat = self.process_file("stat")?;
        // The name in parentheses may contain spaces. User and system time follow in ticks of 10 ms.
        let fields: Vec<&str> = stat.rsplit_once(") ").context("no name")?.1.split(' ').collect();
        Ok(Duration::from_millis(10) * (fields[11].parse::<u32>()? + fields[12].parse::<u32>()?))
    }

    fn process_file(&self, name: &str) -> anyhow::Result<String> {
        let pid = self.process.id().context("the replica has exited")?;
        Ok(fs::read_to_string(format!("/proc/{pid}/{name}"))?)
    }

    async fn get(&self, path: &str) -> anyhow::Result<String> {
        let mut stream = TcpStream::connect(address(self.number, 1)).await?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response)
    }
}

fn address(replica: u16, offset: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, FIRST_PORT + 2 * replica + offset).into()
}

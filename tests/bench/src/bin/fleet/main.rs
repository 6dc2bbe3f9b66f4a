//! Takes one fleet through its life, and compares its status with what its agents have done. Prints one figure per line.
//!
//! It starts the replicas itself, because it kills them. `fleet.sh` provides the API server.

mod agents;
mod cluster;
mod counters;
mod gateway;
mod replicas;

use std::{cell::RefCell, fs::File, mem, path::PathBuf, rc::Rc, time::Duration};

use anyhow::{Context as _, bail, ensure};
use clap::Parser;
use opamp_operator_api::{agent_fleet::AgentFleetStatus, data_check::DataFlowResult, rollout::RolloutPhase};
use serde_json::{Value, json};
use tokio::{
    task::{LocalSet, spawn_local},
    time::{Instant, sleep},
};

use self::{
    agents::{Agent, HEARTBEAT_INTERVAL, Truth},
    cluster::{Cluster, SOAK},
    gateway::{Balancer, Gateway},
    replicas::{Replica, ReplicaCommand},
};

/// The agents share two cores with what they measure, and would spend a fifth of their time in the allocator of glibc.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The resolution of all figures.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The time in which a replica reads a message, however busy it is.
const READING_TIME: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Parser)]
struct Arguments {
    /// The operator's binary.
    #[arg(long)]
    operator: PathBuf,
    /// The file for the log of all replicas.
    #[arg(long)]
    log: PathBuf,
    #[arg(long, value_parser = clap::value_parser!(u16).range(2..))]
    replicas: u16,
    #[arg(long)]
    agents: usize,
    /// Agents on one TLS connection.
    #[arg(long)]
    per_connection: usize,
    /// Further flags of the replicas.
    #[arg(last = true)]
    flags: Vec<String>,
}

struct Benchmark {
    cluster: Cluster,
    command: ReplicaCommand,
    replicas: Vec<Replica>,
    truth: Rc<RefCell<Truth>>,
    /// In MiB, including the replicas that have been killed.
    peak_memory: u64,
}

async fn wait_until(what: &str, mut is_done: impl AsyncFnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let start = Instant::now();
    while !is_done().await? {
        ensure!(start.elapsed() < TIMEOUT, "timed out waiting until {what}");
        sleep(CHECK_INTERVAL).await;
    }
    Ok(())
}

fn default_steps() -> [Value; 5] {
    [json!(1), json!("1%"), json!("10%"), json!("50%"), json!("100%")]
}

fn print_seconds(name: &str, time: Duration) {
    println!("{name}\t{:.1} s", time.as_secs_f64());
}

fn phase(status: &AgentFleetStatus) -> Option<RolloutPhase> {
    status.rollout.as_ref().map(|rollout| rollout.phase)
}

fn data_flow(status: &AgentFleetStatus) -> Option<DataFlowResult> {
    Some(status.rollout.as_ref()?.data_flow.as_ref()?.result)
}

/// Returns how many agents have applied the update, according to the status. Those outside of the step are up to date, too.
fn counted_with_update(status: &AgentFleetStatus) -> usize {
    let (Some(agents), Some(rollout)) = (&status.agents, &status.rollout) else { return 0 };
    let outside_of_step = agents.matched - rollout.agents.given;
    usize::try_from(agents.up_to_date - outside_of_step).unwrap_or_default()
}

impl Benchmark {
    async fn start(arguments: &Arguments) -> anyhow::Result<Self> {
        let (program, flags) = (arguments.operator.clone(), arguments.flags.clone());
        let command = ReplicaCommand { program, flags, log: File::create(&arguments.log)? };
        let replicas = (0..arguments.replicas).map(|number| command.start(number)).collect::<Result<_, _>>()?;
        let truth = Rc::new(RefCell::new(Truth { total: arguments.agents, ..Truth::default() }));
        let cluster = Cluster(kube::Client::try_default().await?);
        let benchmark = Self { cluster, command, replicas, truth, peak_memory: 0 };
        benchmark.cluster.roll_out("first", &[json!("100%")]).await?;
        benchmark.wait_for_replicas().await?;
        wait_until("the fleet has a revision", async || {
            Ok(benchmark.cluster.status().await?.current_revision.is_some())
        })
        .await?;
        Ok(benchmark)
    }

    async fn wait_for_replicas(&self) -> anyhow::Result<()> {
        for replica in &self.replicas {
            wait_until("all replicas are ready", async || Ok(replica.is_ready().await)).await?;
        }
        Ok(())
    }

    /// Connects all agents at once.
    async fn join(&self, arguments: &Arguments) -> anyhow::Result<()> {
        let addresses = self.replicas.iter().map(Replica::address).collect();
        let balancer = Rc::new(Balancer::new(addresses, &self.cluster.ca().await?)?);
        let start = Instant::now();
        let agent = |number| Agent::new(number, Rc::clone(&self.truth));
        for (number, first) in (0..arguments.agents).step_by(arguments.per_connection).enumerate() {
            let agents = (first..arguments.agents.min(first + arguments.per_connection)).map(agent);
            let health_change = self.truth.borrow().health_change.subscribe();
            spawn_local(Gateway::new(number, agents, health_change).run(Rc::clone(&balancer)));
        }

        let mut lag = Duration::ZERO;
        wait_until("all agents are counted", async || {
            let counted = usize::try_from(self.cluster.status().await?.agents.unwrap_or_default().up_to_date)?;
            let truth = self.truth.borrow();
            lag = lag.max(truth.lag("first", counted));
            Ok(counted == truth.total)
        })
        .await?;
        print_seconds("all connect at once, until all are counted as up to date", start.elapsed());
        let last_result = self.truth.borrow().applied.get("first").and_then(|applied| applied.last().copied());
        print_seconds(
            "all run their configuration, until all are counted",
            last_result.context("no result")?.elapsed(),
        );
        print_seconds("during the rush, the counters are behind the truth, at most", lag);
        Ok(())
    }

    async fn change_health(&self) -> anyhow::Result<()> {
        let mut lag = Duration::ZERO;
        for _ in 0..4 {
            let start = Instant::now();
            let (changes, total) = (self.truth.borrow().health_changes, self.truth.borrow().total);
            self.truth.borrow().health_change.send_replace(());
            let have_changed = async || Ok(self.truth.borrow().health_changes >= changes + total.div_ceil(100));
            wait_until("the agents have changed their health", have_changed).await?;
            self.wait_for_true_counters().await?;
            lag = lag.max(start.elapsed());
        }
        print_seconds("1 % change their health: the counters are behind the truth, at most", lag);
        Ok(())
    }

    async fn idle(&self) -> anyhow::Result<()> {
        // The first report of an agent costs one write, for the condition `DataFlowing`.
        let total = self.truth.borrow().total;
        wait_until("all agents report their counters", async || Ok(self.truth.borrow().reporting == total)).await?;
        sleep(READING_TIME).await;
        for replica in &self.replicas {
            let is_written = async || Ok(replica.has_sample("opamp_operator_agent_writes_waiting 0").await);
            wait_until("all objects are written", is_written).await?;
        }
        for replica in &self.replicas {
            let is_written = async || Ok(replica.has_sample("opamp_operator_agent_writes_in_flight 0").await);
            wait_until("all writes have ended", is_written).await?;
        }
        let before = self.cluster.writes().await?;
        let reports_before = self.truth.borrow().reports;
        sleep(HEARTBEAT_INTERVAL).await;
        let reports = self.truth.borrow().reports - reports_before;
        println!("writes in 30 idle seconds, except Leases\t{}", self.cluster.writes().await? - before);
        println!("reports about data in that time\t{reports}");
        Ok(())
    }

    async fn good_rollout(&self) -> anyhow::Result<()> {
        let steps = default_steps();
        let leader = &self.replicas[self.find(Role::Leader).await?];
        let before = self.cluster.status().await?.current_revision;
        let (start, cpu_time) = (Instant::now(), leader.cpu_time()?);
        self.cluster.roll_out("second", &steps).await?;
        let mut lag = Duration::ZERO;
        let mut has_checked_data = false;
        wait_until("the rollout is completed", async || {
            let status = self.cluster.status().await?;
            ensure!(
                phase(&status) != Some(RolloutPhase::RolledBack),
                "a good change has failed: {:?}",
                status.failures
            );
            lag = lag.max(self.truth.borrow().lag("second", counted_with_update(&status)));
            has_checked_data |= data_flow(&status) == Some(DataFlowResult::Flowing);
            Ok(status.current_revision != before)
        })
        .await?;
        ensure!(has_checked_data, "the rollout has not checked the data of its agents");
        let soaks = SOAK * u32::try_from(steps.len())?;
        print_seconds("a good rollout, beyond the sum of its soaks", start.elapsed().saturating_sub(soaks));
        print_seconds("the leader's CPU time for it", leader.cpu_time()?.saturating_sub(cpu_time));
        print_seconds("during its steps, the counters are behind the truth, at most", lag);
        Ok(())
    }

    /// The agents of the second step refuse the update. A replica has certainly stopped once it takes it back.
    async fn refused_rollout(&self, version: &str, steps: &[Value], name: &str) -> anyhow::Result<()> {
        self.cluster.roll_out(version, steps).await?;
        wait_until("a replica rolls back", async || Ok(!self.truth.borrow().refusals.first_rollback.is_empty()))
            .await?;
        self.wait_for_true_counters().await?;
        let refusals = mem::take(&mut self.truth.borrow_mut().refusals);
        let first_refusal = refusals.first.context("no agent has refused")?;
        let end = refusals.first_rollback.into_values().chain(refusals.last_offer).max().context("no offer")?;
        print_seconds(name, end - first_refusal);
        println!("offers of the update until then\t{}", refusals.offers);
        Ok(())
    }

    async fn kill(&mut self, role: Role) -> anyhow::Result<()> {
        self.wait_for_replicas().await?;
        let victim = self.find(role).await?;
        self.note_memory()?;
        self.truth.borrow_mut().complete_at = None;
        self.command.kill_and_restart(&mut self.replicas[victim]).await?;
        wait_until("all agents have returned", async || Ok(self.truth.borrow().complete_at.is_some())).await?;
        self.wait_for_true_counters().await?;
        let returned_at = self.truth.borrow().complete_at.context("agents are missing")?;
        let name = match role {
            Role::Leader => "the leader is killed: true counters after its agents have returned",
            Role::Follower => "another replica is killed: the same",
        };
        print_seconds(name, returned_at.elapsed());
        Ok(())
    }

    async fn wait_for_true_counters(&self) -> anyhow::Result<()> {
        wait_until("the counters are true", async || {
            let counts = self.cluster.status().await?.agents.unwrap_or_default();
            let truth = self.truth.borrow();
            let (total, unhealthy) = (i64::try_from(truth.total)?, i64::try_from(truth.unhealthy)?);
            Ok([counts.matched, counts.connected, counts.up_to_date, counts.healthy + unhealthy] == [total; 4])
        })
        .await
    }

    async fn find(&self, role: Role) -> anyhow::Result<usize> {
        for (position, replica) in self.replicas.iter().enumerate() {
            if replica.has_sample("opamp_operator_leading 1").await == (role == Role::Leader) {
                return Ok(position);
            }
        }
        bail!("no replica is a {role:?}")
    }

    fn note_memory(&mut self) -> anyhow::Result<()> {
        for replica in &self.replicas {
            self.peak_memory = self.peak_memory.max(replica.peak_memory()?);
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Role {
    Leader,
    Follower,
}

async fn measure(arguments: &Arguments) -> anyhow::Result<()> {
    let mut benchmark = Benchmark::start(arguments).await?;
    benchmark.join(arguments).await?;
    benchmark.idle().await?;
    benchmark.change_health().await?;
    benchmark.good_rollout().await?;
    benchmark.refused_rollout("bad", &default_steps(), "first refusal, until no replica offers the update").await?;
    let leap = [json!(1), json!("50%"), json!("100%")];
    benchmark.refused_rollout("bad-for-half", &leap, "the same if the second step is for half of all agents").await?;
    benchmark.kill(Role::Follower).await?;
    benchmark.kill(Role::Leader).await?;
    benchmark.note_memory()?;
    println!("largest memory of a replica\t{} MiB", benchmark.peak_memory);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    LocalSet::new().run_until(measure(&Arguments::parse())).await
}

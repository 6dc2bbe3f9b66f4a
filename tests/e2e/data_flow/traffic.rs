//! Applications that send spans, metric points and log records. They never retry.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::sleep};

use super::machine::Machine;
use crate::harness::http;

/// Ten of each signal.
pub const ITEMS_PER_ROUND: usize = 30;

/// When the collectors get items.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Traffic {
    /// Two rounds in each second.
    Steady,
    /// Ten quick rounds, and then nothing for 20 s.
    Bursty,
    /// Up to twenty quick rounds, and then nothing for up to 40 s.
    Irregular,
    /// Like `Steady`, but the senders of a collector that restarts move to the others, and stay there.
    Gateway,
    Idle,
}

/// The name of an item says where and when it was sent.
pub struct Item {
    pub collector: usize,
    pub round: u64,
    /// Its number in the round.
    pub place: usize,
}

/// They stop when this is dropped.
pub struct Senders {
    next_round: Arc<AtomicU64>,
    _task: JoinSet<()>,
}

impl Senders {
    pub fn start(traffic: Traffic, machines: &Arc<[Machine]>) -> Self {
        let next_round = Arc::default();
        let mut task = JoinSet::new();
        // The senders must not keep the collectors alive.
        let targets = machines.iter().map(|machine| (machine.receiver, Arc::clone(&machine.runs))).collect();
        if traffic != Traffic::Idle {
            task.spawn(keep_sending(traffic, targets, Arc::clone(&next_round)));
        }
        Self { next_round, _task: task }
    }

    /// Returns the number of the first round that has not begun.
    pub fn next_round(&self) -> u64 {
        self.next_round.load(Ordering::Relaxed)
    }
}

/// The address of a receiver, and how often its collector has started.
type Target = (std::net::SocketAddr, Arc<AtomicU64>);

async fn keep_sending(traffic: Traffic, targets: Vec<Target>, next_round: Arc<AtomicU64>) {
    let mut random = SmallRng::seed_from_u64(1);
    let runs = |collector: usize| targets[collector].1.load(Ordering::Relaxed);
    let senders = targets.len() * if traffic == Traffic::Gateway { 3 } else { 1 };
    // Each sender has a collector, and knows in which run of it it has connected.
    let mut connections: Vec<_> = (0..senders).map(|sender| (sender % targets.len(), 1)).collect();
    loop {
        for (collector, run) in &mut connections {
            if traffic == Traffic::Gateway && runs(*collector) > *run {
                *collector = (*collector + random.random_range(1..targets.len())) % targets.len();
                *run = runs(*collector);
            }
        }
        let round = next_round.fetch_add(1, Ordering::Relaxed);
        join_all(connections.iter().map(|(collector, _)| send(&targets[*collector], *collector, round))).await;
        let milliseconds = match traffic {
            Traffic::Steady | Traffic::Gateway | Traffic::Idle => 500,
            Traffic::Bursty if round % 10 == 9 => 20_000,
            Traffic::Irregular if random.random_ratio(1, 10) => random.random_range(1_000..40_000),
            Traffic::Bursty | Traffic::Irregular => 100,
        };
        sleep(Duration::from_millis(milliseconds)).await;
    }
}

async fn send((receiver, _): &Target, collector: usize, round: u64) {
    let items = |first: usize, item: fn(String) -> Value| -> Value {
        (first..first + 10).map(|place| item(Item { collector, round, place }.to_string())).collect()
    };
    let spans = items(0, |name| {
        let [trace, span] = [rand::random::<u128>(), rand::random::<u64>().into()];
        json!({"name": "work", "traceState": name, "traceId": format!("{trace:032x}"), "spanId": format!("{span:016x}")})
    });
    let metrics = items(10, |name| json!({"name": name, "gauge": {"dataPoints": [{"asInt": 1}]}}));
    let logs = items(20, |name| json!({"body": {"stringValue": name}}));
    for (path, body) in [
        ("/v1/traces", json!({"resourceSpans": [{"scopeSpans": [{"spans": spans}]}]})),
        ("/v1/metrics", json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": metrics}]}]})),
        ("/v1/logs", json!({"resourceLogs": [{"scopeLogs": [{"logRecords": logs}]}]})),
    ] {
        // The backend notices what is lost.
        let _ = http::post(*receiver, path, &[("Content-Type", "application/json")], body.to_string().as_bytes()).await;
    }
}

impl Item {
    /// Returns the items whose names are in an encoded request.
    pub fn find_all(body: &[u8]) -> Vec<Self> {
        let parse = |text: &str| {
            let mut numbers = text.split_once('>')?.0.split('-');
            let (collector, round) = (numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?);
            Some(Self { collector, round, place: numbers.next()?.parse().ok()? })
        };
        String::from_utf8_lossy(body).split("<item-").skip(1).filter_map(parse).collect()
    }
}

impl fmt::Display for Item {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "<item-{}-{}-{}>", self.collector, self.round, self.place)
    }
}

//! The live page in a real browser. `node/browser.js` has the steps of the user. Screenshots stay in `target/tmp/ui`.
//!
//! These tests need Chromium, so `make e2e` leaves this module to `make browser` and `make bench-page`.

use std::{
    net::SocketAddr,
    process::Stdio,
    time::{Duration, Instant},
};

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::TcpStream,
    process::{Child, ChildStdout, Command},
    time::timeout,
};

use crate::harness::{
    Kind, Load, Operator, Reached, Scenario, fleet, guardian, http,
    real_clients::provided,
    remote_config,
    swarm::{Agents, agents},
    system::{free_address, processor_seconds},
};

const LIMIT: Duration = Duration::from_secs(600);
const IN_USE: &str = "bind 0.0.0.0:4317: address already in use";

struct Browser {
    lines: Lines<BufReader<ChildStdout>>,
    _child: Child,
}

impl Browser {
    fn start(scenario: &str, page: SocketAddr) -> Self {
        let folder = concat!(env!("CARGO_TARGET_TMPDIR"), "/ui");
        std::fs::create_dir_all(folder).unwrap();
        let mut command = Command::new("node");
        command.args([&provided("OPAMP_TEST_BROWSER"), scenario, &format!("http://{page}"), folder]);
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        guardian::watch_process(child.id().unwrap());
        Self { lines: BufReader::new(child.stdout.take().unwrap()).lines(), _child: child }
    }

    async fn reaches(&mut self, step: &str) {
        assert_eq!(timeout(LIMIT, self.lines.next_line()).await.unwrap().unwrap().as_deref(), Some(step));
    }
}

fn offer(scenario: &Scenario, version: &str) {
    let mut base = remote_config("base").file("base.yaml", &format!("version: {version}")).build();
    base["metadata"]["annotations"] = json!({"opamp.dev/commit": if version == "bad" { "f913b6c" } else { "0c5d2e1" }});
    scenario.apply(&[base]);
}

/// Starts a replica. Returns it with the address of its page.
async fn replica(scenario: &Scenario, name: &str) -> (Operator, SocketAddr) {
    let page = free_address();
    (scenario.replica(name, &[&format!("--ui-port={}", page.port())]).await, page)
}

async fn create_fleet(scenario: &Scenario, first_step: Value) {
    let steps = json!({"steps": [first_step, {"agents": "50%"}, {"agents": "100%"}]});
    let edge = fleet("edge").selecting("service.name", "otelcol").offering(&["base", "windows"]);
    let mut edge = edge.rolling_out(steps).build();
    edge["spec"]["remoteConfigs"][1]["selector"] = json!({"matchAttributes": {"os.type": "windows"}});
    offer(scenario, "good");
    scenario.apply(&[remote_config("windows").file("windows.yaml", "events: all").build(), edge]);
    scenario.fleet_is_ready("edge", LIMIT).await;
}

fn hosts(first: usize, count: usize) -> Agents {
    let hosts = agents(count, "otelcol").with("-first", &first.to_string());
    hosts.attribute("host.name", "host-{index}").attribute("os.type", "linux")
}

fn request(path: &str, host: &str, header: &str) -> Vec<u8> {
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{header}\r\n").into()
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_of_one_of_200_agents_appears_within_2_seconds() {
    let scenario = Scenario::begin_with("page", Load::Measuring).await;
    let canaries = json!({"selector": {"matchAttributes": {"ring": "first"}}, "soak": "Manual"});
    let (mut operator, page) = replica(&scenario, "replica-0").await;
    create_fleet(&scenario, canaries).await;
    let failing = hosts(7, 1).with("-refuse", "bad").with("-error", &format!("{IN_USE} <img src=x>"));
    let swarms = [(failing.with("-delay", "2s"), "first"), (hosts(8, 19), "first"), (hosts(27, 180), "second")];
    let swarms = swarms.map(|(hosts, ring)| hosts.attribute("ring", ring).start(&operator.websocket()));
    let mut browser = Browser::start("rollout", page);
    browser.reaches("ready").await;

    offer(&scenario, "bad");
    swarms[0].all(Reached::failed(), LIMIT).await;
    let reported = Instant::now();
    browser.reaches("failure").await;
    println!("the page shows a failure after {:.0?}", reported.elapsed());
    assert!(reported.elapsed() < Duration::from_secs(2));
    browser.reaches("used").await;

    for path in ["/", "/events", "/cell", "/agent"] {
        for (host, header) in [("example.com", ""), ("localhost", "Origin: http://example.com\r\n")] {
            assert_eq!(http::exchange(page, &request(path, host, header)).await.unwrap().status, 403);
        }
    }
    operator.kill().await;
    browser.reaches("grey").await;
    let _operator = operator.revive().await;
    browser.reaches("passed").await;
}

/// Opens the stream of events. Returns it, and what it contains up to the first view.
async fn view(page: SocketAddr) -> (BufReader<TcpStream>, String) {
    let (mut stream, mut text) = (BufReader::new(TcpStream::connect(page).await.unwrap()), String::new());
    stream.write_all(&request("/events", "localhost", "")).await.unwrap();
    while !text.contains("10,000") {
        assert_ne!(stream.read_line(&mut text).await.unwrap(), 0);
    }
    (stream, text)
}

async fn measure(operator: &mut Operator, page: SocketAddr) {
    let began = Instant::now();
    let mut size = view(page).await.1.len();
    for path in ["/", "/ui.css", "/ui.js"] {
        size += http::exchange(page, &request(path, "localhost", "")).await.unwrap().body.len();
    }
    let (time, _viewers) = (began.elapsed(), join_all([page; 10].map(view)).await);
    let before = processor_seconds(operator.pid());
    operator.runs_for(Duration::from_secs(10)).await;
    let percent = (processor_seconds(operator.pid()) - before) * 10.0;
    println!(
        "10,000 agents: the first view has {size} bytes and takes {time:.0?}; with ten viewers, {percent:.1} % CPU"
    );
    assert!(size < 100_000 && time < Duration::from_millis(200) && percent < 5.0);
}

/// A benchmark, which only `make bench-page` runs: its times need an idle machine.
#[tokio::test(flavor = "multi_thread")]
async fn page_for_10000_agents_is_small_and_cheap() {
    let scenario = Scenario::begin_alone("telemetry", Load::Measuring).await;
    // A larger write budget only shortens the setup.
    let operator = scenario.operator_with(&["--write-burst=50000"]).await;
    create_fleet(&scenario, json!({"agents": "20%", "soak": "Manual"})).await;
    let refusing = |first, count, error| hosts(first, count).with("-refuse", "bad").with("-error", error);
    let denied = "open /var/log/pods: permission denied";
    let swarms = [refusing(0, 50, IN_USE), refusing(50, 20, denied), hosts(70, 9_930).with("-start-rate", "300")];
    let swarms = swarms.map(|hosts| hosts.with("-heartbeat", "1h").start(&operator.websocket()));
    scenario.fleet_counts("edge", &[("upToDate", 10_000)], LIMIT).await;
    swarms[2].leave(&(100..230).collect::<Vec<_>>()).await;
    scenario.fleet_counts("edge", &[("connected", 9_870)], LIMIT).await;
    offer(&scenario, "bad");
    scenario.condition((Kind::Fleet, "edge"), ("Ready", "False", "AwaitingContinue"), LIMIT).await;
    operator.settles(LIMIT).await;

    // This replica neither leads nor serves agents, so its processor time is that of the page.
    let (mut second, page) = replica(&scenario, "replica-1").await;
    timeout(LIMIT, measure(&mut second, page)).await.unwrap();
    Browser::start("crowd", page).reaches("passed").await;
}

//! Five collectors under the official supervisor, a real Prometheus, and the query that the docs show.

use std::{fs, net::SocketAddr, path::Path, process::Stdio};

use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::{Layout, Site, Supervisors, Traffic, add_processor};
use crate::harness::{Load, Scenario, guardian, real_clients::provided, system::free_address};

/// The bcrypt hash of `s3cret`, and the header for the user `operator` with that password.
const PASSWORD_HASH: &str = "$2b$04$urmk4gNrzztshbgt8VG2E.SnHL6pddF.WLF/BQlKR2fepVHHeWedO";
const AUTHORIZATION: &str = "Basic b3BlcmF0b3I6czNjcmV0";

#[tokio::test(flavor = "multi_thread")]
async fn shipped_query_waits_for_prometheus_and_stops_changes_that_lose_data() {
    let scenario = Scenario::begin_with("data-queries", Load::Waiting).await;
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "prometheus"},
        "stringData": {"Authorization": AUTHORIZATION},
    });
    scenario.cluster.apply(Some(&scenario.system), &[secret]);
    let address = free_address();
    let flags = [&format!("--prometheus-url=http://{address}"), "--prometheus-secret=prometheus"];
    let layout = Layout { supervisors: Supervisors::Official, collectors: 5, traffic: Traffic::Steady };
    let site = Site::start(scenario, layout, &flags, rollout()).await;

    let mut batched = site.config();
    add_processor(&mut batched, "batch", json!({}));
    let reach = site.change(|| site.offer(&batched)).await;
    let message = site.becomes("False", "WaitingForMetrics").await.message;
    assert!(message.contains("Prometheus does not answer") && !message.contains(&address.to_string()), "{message}");
    site.has_reached_one(&reach).await;
    let _prometheus = start_prometheus(&site, address);
    assert!(!site.becomes("True", "Completed").await.message.contains("not checked"));

    for config in site.bad_configs() {
        let reach = site.change(|| site.offer(&config)).await;
        let (message, _) = site.rolls_back(&reach).await;
        assert!(message.starts_with("query delivered has failed"), "{message}");
    }
}

/// Returns the shipped queries, with a delay that suits a scrape in each second.
fn rollout() -> Value {
    let mut patch: Value = serde_saphyr::from_str(include_str!("../../../config/queries/delivered.yaml")).unwrap();
    let mut rollout = patch["spec"]["rollout"].take();
    rollout["queries"][0]["delay"] = json!("10s");
    rollout["steps"] = json!([{"agents": 1, "soak": "10s"}, {"agents": "100%"}]);
    rollout
}

fn start_prometheus(site: &Site, address: SocketAddr) -> Child {
    let folder = &site.scenario.folder;
    let targets: Vec<_> = site.machines.iter().map(|machine| machine.metrics).collect();
    let job = json!({"job_name": "collectors", "scrape_interval": "1s", "static_configs": [{"targets": targets}]});
    fs::write(folder.join("prometheus.yml"), json!({"scrape_configs": [job]}).to_string()).unwrap();
    fs::write(folder.join("web.yml"), json!({"basic_auth_users": {"operator": PASSWORD_HASH}}).to_string()).unwrap();
    let child = Command::new(Path::new(&provided("OPAMP_TEST_PROMETHEUS")).join("prometheus"))
        .args(["--config.file=prometheus.yml", "--web.config.file=web.yml", "--storage.tsdb.path=data"])
        .arg(format!("--web.listen-address={address}"))
        .current_dir(folder)
        .stdin(Stdio::null())
        .stderr(fs::File::create(folder.join("prometheus.log")).unwrap())
        .kill_on_drop(true)
        .spawn()
        .expect("Prometheus starts");
    guardian::watch_process(child.id().expect("it was just started"));
    child
}

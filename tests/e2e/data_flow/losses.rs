//! Five collectors under `opamp-supervisor`, and no setting for the check.

use std::time::Duration;

use serde_json::{Value, json};

use super::{LIMIT, Layout, Site, Supervisors, Traffic, add_processor};
use crate::harness::{Condition, Kind, Load, Scenario, wait_for};

async fn site(name: &str, rollout: Value) -> Site {
    let layout = Layout { supervisors: Supervisors::Own, collectors: 5, traffic: Traffic::Steady };
    Site::start(Scenario::begin_with(name, Load::Waiting).await, layout, &["--fleet-metrics"], rollout).await
}

fn two_steps() -> Value {
    json!({"steps": [{"agents": 1, "soak": "10s"}, {"agents": "100%"}]})
}

#[tokio::test(flavor = "multi_thread")]
async fn change_that_loses_data_reaches_one_collector_and_is_rolled_back_within_a_minute() {
    let site = site("data-lost", json!({"failurePolicy": "Rollback"})).await;
    let causes = ["has sent nothing of", "has failed to send", "go only to nop", "the receivers have refused"];
    for (config, cause) in site.bad_configs().iter().zip(causes) {
        let reach = site.change(|| site.offer(config)).await;
        let (message, took) = site.rolls_back(&reach).await;
        assert!(message.contains(cause), "{message}");
        assert!(took < Duration::from_secs(60), "{took:?}: {message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_credential_stops_at_one_collector_and_a_filter_waits_for_a_person() {
    let site = site("data-filtered", two_steps()).await;
    let throughput = r#"fleet="edge",signal="spans",outcome="Sent"}"#;
    assert!(site.operator.metrics().await.contains(throughput));

    let reach = site.change(|| site.scenario.apply_secret("backend", "token", "an-expired-token")).await;
    let (message, _) = site.rolls_back(&reach).await;
    assert!(message.contains("exporter otlphttp has failed to send"), "{message}");
    site.change(|| site.scenario.apply_secret("backend", "token", super::TOKEN)).await;

    let mut filtered = site.config();
    add_processor(&mut filtered, "filter", json!({"logs": {"log_record": [r#"not IsMatch(body, "0>")"#]}}));
    let reach = site.change(|| site.offer(&filtered)).await;
    let message = site.becomes("False", "DataChanged").await.message;
    println!("after {:.0?}: {message}", reach.began_at.elapsed());
    assert!(message.contains("log records (before, it sent"), "{message}");
    site.has_reached_one(&reach).await;

    let (_, command) = message.split_once("To accept it: kubectl ").expect("the message has a command");
    site.scenario.cluster.kubectl(&command.split(' ').collect::<Vec<_>>(), "");
    site.becomes("True", "Completed").await;
    assert_eq!(site.status().await["rollout"]["dataFlow"]["result"], "Accepted");
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_of_the_backend_delays_a_good_change_and_blames_nobody() {
    let site = site("data-outage", two_steps()).await;
    let mut batched = site.config();
    add_processor(&mut batched, "batch", json!({}));

    site.backend.go_down();
    let reach = site.change(|| site.offer(&batched)).await;
    println!("{}", site.becomes("False", "BackendDown").await.message);
    agents_have(&site, ("False", "ExporterStalled")).await;
    site.scenario.fleet_counts("edge", &[("losingData", 5)], LIMIT).await;
    // Without an outage, the collector would have been blamed after half of this time.
    wait_for("the outage has lasted", LIMIT, async || {
        assert_eq!(site.status().await["rollout"]["agents"]["given"], 1);
        if reach.began_at.elapsed() > Duration::from_secs(60) { Ok(()) } else { Err("not yet".into()) }
    })
    .await;

    site.backend.come_back();
    site.becomes("True", "Completed").await;
    assert_eq!(site.status().await["rollout"]["dataFlow"]["result"], "Flowing");
    agents_have(&site, ("True", "Flowing")).await;
}

async fn agents_have(site: &Site, (status, reason): (&str, &str)) {
    wait_for(&format!("all Agents have DataFlowing={status}, {reason}"), LIMIT, async || {
        let agents = site.scenario.list(Kind::Agent).await;
        let other = agents.iter().find(|agent| !Condition::of(agent, "DataFlowing").is(status, reason));
        other.map_or(Ok(()), |agent| Err(agent["status"]["conditions"].to_string()))
    })
    .await;
}

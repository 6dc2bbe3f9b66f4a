//! Ten good edits for each of five kinds of traffic. They take a quarter of an hour, so only `make good-edits` runs them.

use futures::future::join_all;
use serde_json::{Value, json};

use super::{LIMIT, Layout, Site, Supervisors, Traffic, add_processor, set_in_pipelines};
use crate::harness::{Condition, Kind, Load, Scenario, wait_for};

type Edit = fn(&mut Value);

/// Each begins with the first configuration, so it also takes back the edit before it.
const EDITS: [(&str, Edit); 10] = [
    ("a setting of the receiver", |config| limit_requests(config, 1_000_000)),
    ("a batch that leaves every 10 s", |config| add_processor(config, "batch", json!({"timeout": "10s"}))),
    ("a tail sampler", |config| {
        config["processors"]["tail_sampling"] = json!({"policies": [{"name": "all", "type": "always_sample"}]});
        config["service"]["pipelines"]["traces"]["processors"] = json!(["tail_sampling"]);
    }),
    ("metrics from spans", |config| {
        config["connectors"]["spanmetrics"] = json!({"metrics_flush_interval": "15s"});
        config["service"]["pipelines"]["traces"]["exporters"] = json!(["otlphttp", "spanmetrics"]);
        config["service"]["pipelines"]["metrics"]["receivers"] = json!(["otlp", "spanmetrics"]);
    }),
    ("two pipelines in a row", |config| {
        config["connectors"]["forward"] = json!({});
        config["service"]["pipelines"]["logs"]["exporters"] = json!(["forward"]);
        config["service"]["pipelines"]["logs/out"] = json!({"receivers": ["forward"], "exporters": ["otlphttp"]});
    }),
    ("another name of the exporter", |config| {
        config["exporters"] = json!({"otlphttp/main": config["exporters"]["otlphttp"]});
        set_in_pipelines(config, "exporters", &["otlphttp/main"]);
    }),
    ("a queue that batches for 20 s", |config| {
        config["exporters"]["otlphttp"]["sending_queue"] = json!({"batch": {"flush_timeout": "20s"}});
    }),
    ("a memory limit with room, and a setting of the receiver", |config| {
        add_processor(config, "memory_limiter", json!({"check_interval": "1s", "limit_mib": 500}));
        limit_requests(config, 2_000_000);
    }),
    ("a filter that drops a fifth", |config| {
        add_processor(config, "filter", json!({"logs": {"log_record": [r#"IsMatch(body, "[01]>")"#]}}));
    }),
    ("a second exporter", |config| {
        config["exporters"]["otlphttp/copy"] = config["exporters"]["otlphttp"].clone();
        set_in_pipelines(config, "exporters", &["otlphttp", "otlphttp/copy"]);
    }),
];

fn limit_requests(config: &mut Value, bytes: u32) {
    config["receivers"]["otlp"]["protocols"]["http"]["max_request_body_size"] = json!(bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn fifty_good_edits_raise_no_alarm() {
    join_all([Traffic::Steady, Traffic::Bursty, Traffic::Irregular, Traffic::Gateway, Traffic::Idle].map(edit)).await;
}

async fn edit(traffic: Traffic) {
    let scenario = Scenario::begin_with(&format!("{traffic:?}").to_lowercase(), Load::Waiting).await;
    let layout = Layout { supervisors: Supervisors::Own, collectors: 4, traffic };
    let rollout = json!({"steps": [{"agents": 1, "soak": "30s"}, {"agents": "100%"}]});
    let site = Site::start(scenario, layout, &[], rollout).await;
    for (name, edit) in EDITS {
        let mut config = site.config();
        edit(&mut config);
        let reach = site.change(|| site.offer(&config)).await;
        let result = wait_for(&format!("{traffic:?}: {name} is completed"), 2 * LIMIT, async || {
            let mut fleet = site.scenario.get(Kind::Fleet, "edge").await.ok_or("no such fleet")?;
            let Condition { reason, message, .. } = Condition::of(&fleet, "Ready");
            match &*reason {
                "Completed" => Ok(fleet["status"]["rollout"]["dataFlow"]["result"].take()),
                "Progressing" | "RollingOut" | "AgentsUnknown" => Err(message),
                _ => panic!("{traffic:?}: {name} raises the alarm {reason}: {message}"),
            }
        })
        .await;
        println!("{traffic:?}: {name}: {result} after {:.0?}", reach.began_at.elapsed());
        assert_eq!(result, if traffic == Traffic::Idle { "NoTraffic" } else { "Flowing" }, "{traffic:?}: {name}");
    }
}

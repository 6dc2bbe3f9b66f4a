//! Real collectors without `opampextension` under `opamp-supervisor`, with the operator as their server.

mod edits;
mod identity;
mod upgrades;

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Condition, Kind, Scenario, remote_config, wait_for};

/// An agent that polls has an interval of 30 s until it is offered another one.
const LIMIT: Duration = Duration::from_secs(120);

/// A configuration that sends metrics to this URL each second, and needs no port.
fn sending_to(url: &str) -> Value {
    let scraping = json!({"collection_interval": "1s", "scrapers": {"memory": {}}});
    json!({
        "receivers": {"hostmetrics": scraping},
        "exporters": {"otlphttp": {"metrics_endpoint": url}},
        "service": {
            "telemetry": {"metrics": {"level": "none"}},
            "pipelines": {"metrics": {"receivers": ["hostmetrics"], "exporters": ["otlphttp"]}},
        },
    })
}

fn offer(scenario: &Scenario, config: &Value) {
    scenario.apply(&[remote_config("base").for_collectors().file("collector.yaml", &config.to_string()).build()]);
}

/// Waits until the fleet has completed another revision than `previous`, and returns it.
async fn completed(scenario: &Scenario, previous: &Value) -> Value {
    wait_for("the fleet has completed a new revision", LIMIT, async || {
        let edge = scenario.get(Kind::Fleet, "edge").await.ok_or("no such fleet")?;
        let revision = &edge["status"]["currentRevision"];
        let is_completed = revision != previous && Condition::of(&edge, "Ready").is("True", "Completed");
        if is_completed { Ok(revision.clone()) } else { Err(edge["status"].to_string()) }
    })
    .await
}

/// Waits until the fleet has rolled back for this cause, and its agents run the current revision again. Returns the
/// message of the fleet.
async fn rolled_back(scenario: &Scenario, cause: &str, agents: usize) -> String {
    wait_for(&format!("the fleet has rolled back because of {cause:?}"), LIMIT, async || {
        let edge = scenario.get(Kind::Fleet, "edge").await.ok_or("no such fleet")?;
        let (ready, counts) = (Condition::of(&edge, "Ready"), &edge["status"]["agents"]);
        let have_returned = counts["upToDate"] == agents && counts["healthy"] == agents;
        if ready.is("False", "RolledBack") && ready.message.contains(cause) && have_returned {
            println!("rolled back: {}", ready.message);
            Ok(ready.message)
        } else {
            Err(edge["status"].to_string())
        }
    })
    .await
}

/// Waits until there is exactly one Agent, and it passes the check. Returns it.
async fn only_agent(scenario: &Scenario, what: &str, check: impl Fn(&Value) -> bool) -> Value {
    wait_for(&format!("the only Agent {what}"), LIMIT, async || match &scenario.list(Kind::Agent).await[..] {
        [agent] if check(agent) => Ok(agent.clone()),
        agents => Err(agents.iter().map(|agent| agent["status"].to_string()).collect::<Vec<_>>().join("\n")),
    })
    .await
}

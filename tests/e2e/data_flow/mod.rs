//! Real collectors between senders and a backend that both count. The tests know what was lost without the operator.

mod backend;
mod good_edits;
mod losses;
mod machine;
mod queries;
mod traffic;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use self::{
    backend::{Backend, TOKEN},
    machine::{Machine, Supervisors},
    traffic::{Senders, Traffic},
};
use crate::harness::{Condition, Kind, Operator, Scenario, fleet, remote_config, system::free_address, wait_for};

const LIMIT: Duration = Duration::from_secs(300);

/// A fleet `edge` whose collectors run [`Site::config`].
struct Site {
    operator: Operator,
    backend: Backend,
    machines: Arc<[Machine]>,
    senders: Senders,
    scenario: Scenario,
}

/// What a site has.
struct Layout {
    supervisors: Supervisors,
    collectors: usize,
    traffic: Traffic,
}

/// How far an edit has got.
struct Reach {
    began_at: Instant,
    first_round: u64,
}

impl Site {
    /// Waits until all collectors run the first revision. Later ones use `rollout`.
    async fn start(scenario: Scenario, layout: Layout, flags: &[&str], rollout: Value) -> Self {
        let (operator, backend) = (scenario.operator_with(flags).await, Backend::start().await);
        let start = |number| Machine::start(&scenario.folder, number, layout.supervisors, &operator);
        let machines: Arc<[_]> = (0..layout.collectors).map(start).collect();
        let senders = Senders::start(layout.traffic, &machines);
        let site = Self { operator, backend, machines, senders, scenario };
        site.scenario.apply_secret("backend", "token", TOKEN);
        site.offer(&site.config());
        site.set_rollout(json!({"steps": [{"agents": "100%"}]}));
        site.scenario.fleet_counts("edge", &[("upToDate", layout.collectors)], LIMIT).await;
        site.becomes("True", "Completed").await;
        site.set_rollout(rollout);
        site
    }

    /// Returns a configuration that passes all signals to the backend.
    fn config(&self) -> Value {
        let pipeline = json!({"receivers": ["otlp"], "processors": [], "exporters": ["otlphttp"]});
        json!({
            "receivers": {"otlp": {"protocols": {"http": {"endpoint": "${env:RECEIVER}"}}}},
            "exporters": {"otlphttp": {
                "endpoint": self.backend.url(), "compression": "none", "headers": {"Authorization": "{{ values.token }}"},
            }},
            "service": {"pipelines": {"traces": pipeline, "metrics": pipeline, "logs": pipeline}},
        })
    }

    fn offer(&self, config: &Value) {
        let file = remote_config("base").for_collectors().templated().file("collector.yaml", &format!("{config:#}"));
        self.scenario.apply(&[file.value_from_secret("token", "backend", "token").build()]);
    }

    fn set_rollout(&self, rollout: Value) {
        self.scenario.apply(&[fleet("edge").offering(&["base"]).rolling_out(rollout).build()]);
    }

    async fn status(&self) -> Value {
        self.scenario.get(Kind::Fleet, "edge").await.expect("the fleet exists")["status"].take()
    }

    /// Makes a change, and waits until its rollout has begun.
    async fn change(&self, change: impl FnOnce()) -> Reach {
        let attempt = self.status().await["rollout"]["attempt"].take();
        let reach = Reach { began_at: Instant::now(), first_round: self.senders.next_round() };
        change();
        wait_for("the next attempt has begun", LIMIT, async || {
            let status = self.status().await;
            if status["rollout"]["attempt"] == attempt { Err(status.to_string()) } else { Ok(()) }
        })
        .await;
        reach
    }

    async fn becomes(&self, status: &str, reason: &str) -> Condition {
        self.scenario.condition((Kind::Fleet, "edge"), ("Ready", status, reason), LIMIT).await
    }

    /// Checks that one collector has restarted, and that the others have delivered each item that was sent to them.
    /// Returns the number of the one.
    async fn has_reached_one(&self, reach: &Reach) -> usize {
        let (reached, spared): (Vec<_>, Vec<_>) = wait_for("all collectors run", LIMIT, async || {
            let mut starts = Vec::new();
            for machine in self.machines.iter() {
                starts.push((machine.number, machine.started_at().await?));
            }
            Ok(starts.into_iter().partition(|(_, started_at)| *started_at > reach.began_at))
        })
        .await;
        assert_eq!(reached.len(), 1, "the change has reached these collectors: {reached:?}");
        let rounds = reach.first_round..self.senders.next_round();
        for (number, _) in spared {
            self.backend.has_all(number, rounds.clone()).await;
        }
        reached[0].0
    }

    /// Waits for the rollback, and until the collector that had the change delivers again. Returns the fleet's message,
    /// and the time until the rollback.
    async fn rolls_back(&self, reach: &Reach) -> (String, Duration) {
        let message = self.becomes("False", "RolledBack").await.message;
        let took = reach.began_at.elapsed();
        println!("rolled back after {took:.0?}: {message}");
        let reached = self.has_reached_one(reach).await;
        self.scenario.fleet_counts("edge", &[("upToDate", self.machines.len())], LIMIT).await;
        let next = self.senders.next_round();
        self.backend.has_all(reached, next..next + 2).await;
        (message, took)
    }

    /// Returns the four changes that start cleanly, and lose everything.
    fn bad_configs(&self) -> [Value; 4] {
        let [mut dead_endpoint, mut wrong_token, mut nop, mut tight_limit] = [(); 4].map(|()| self.config());
        dead_endpoint["exporters"]["otlphttp"]["endpoint"] = json!(format!("http://{}", free_address()));
        wrong_token["exporters"]["otlphttp"]["headers"]["Authorization"] = json!("wrong");
        nop["exporters"] = json!({"nop": {}});
        set_in_pipelines(&mut nop, "exporters", &["nop"]);
        add_processor(&mut tight_limit, "memory_limiter", json!({"check_interval": "100ms", "limit_mib": 1}));
        [dead_endpoint, wrong_token, nop, tight_limit]
    }
}

fn set_in_pipelines(config: &mut Value, key: &str, names: &[&str]) {
    for pipeline in config["service"]["pipelines"].as_object_mut().expect("there are pipelines").values_mut() {
        pipeline[key] = json!(names);
    }
}

fn add_processor(config: &mut Value, name: &str, settings: Value) {
    config["processors"][name] = settings;
    set_in_pipelines(config, "processors", &[name]);
}

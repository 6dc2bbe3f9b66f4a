//! The metrics of the controllers.

use std::{
    fmt,
    sync::{Arc, Weak},
};

use kube::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::AgentFleetStatus,
    condition::{ConditionStatus, ConditionType, find},
    rollout::RolloutPhase,
};
use opamp_operator_core::data_flow::throughput::{Throughput, throughput};
use parking_lot::Mutex;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, MetricEncoder},
    metrics::{MetricType, counter::Counter, family::Family},
    registry::Registry,
};

use super::context::LeaderContext;

/// The metric families of the controllers.
#[derive(Clone, Debug, Default)]
pub struct ControllerMetrics {
    pub(super) plans: Family<[(&'static str, String); 2], Counter>,
    pub(super) fleets: FleetStatusMetrics,
}

impl ControllerMetrics {
    /// Registers the metrics.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register("plans", "Status updates by the leader, by kind and outcome", metrics.plans.clone());
        metrics
    }

    /// Registers the metrics that name fleets.
    pub fn register_fleets(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(self.fleets.clone()));
    }
}

/// Reads the status and the members of all fleets at each scrape. So a deleted fleet or a previous leader leaves no
/// series behind.
#[derive(Clone, Debug, Default)]
pub(super) struct FleetStatusMetrics(Arc<Mutex<Weak<LeaderContext>>>);

/// The values of one fleet in one family, each with an optional label.
type FleetSamples<'a> = Vec<(Option<(&'a str, &'a str)>, i64)>;

impl FleetStatusMetrics {
    /// Exports the fleets of a leader until its context is dropped.
    pub(super) fn export(&self, leader: &Arc<LeaderContext>) {
        *self.0.lock() = Arc::downgrade(leader);
    }

    fn encode_throughput(&self, mut family: MetricEncoder<'_>) -> fmt::Result {
        let Some(members) = self.0.lock().upgrade().map(|leader| leader.members.load_full()) else { return Ok(()) };
        for (fleet, agents) in members.by_fleet() {
            for (signal, Throughput { accepted, refused, sent, failed }) in throughput(agents) {
                for (outcome, rate) in
                    [("Accepted", accepted), ("Refused", refused), ("Sent", sent), ("Failed", failed)]
                {
                    let labels = [
                        ("namespace", &*fleet.namespace),
                        ("fleet", &*fleet.name),
                        ("signal", signal.counter_suffix()),
                        ("outcome", outcome),
                    ];
                    family.encode_family(&labels)?.encode_gauge(&rate)?;
                }
            }
        }
        Ok(())
    }

    fn encode_family(
        &self,
        mut family: MetricEncoder<'_>,
        samples: fn(&AgentFleetStatus) -> FleetSamples<'_>,
    ) -> fmt::Result {
        for fleet in self.0.lock().upgrade().iter().flat_map(|leader| leader.fleets.store.state()) {
            let namespace = fleet.namespace().unwrap_or_default();
            let name = fleet.name_any();
            for (label, value) in fleet.status.iter().flat_map(samples) {
                let mut labels = vec![("namespace", &*namespace), ("fleet", &*name)];
                if let Some(label) = label {
                    labels.push(label);
                }
                family.encode_family(&labels)?.encode_gauge(&value)?;
            }
        }
        Ok(())
    }
}

impl Collector for FleetStatusMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Members of a fleet, by state";
        let gauge = MetricType::Gauge;
        self.encode_family(encoder.encode_descriptor("fleet_agents", help, None, gauge)?, members)?;
        let help = "Whether a fleet is ready, with the reason";
        self.encode_family(encoder.encode_descriptor("fleet_ready", help, None, gauge)?, ready)?;
        let help = "Items that the collectors of a fleet have handled in the last five minutes, by signal and outcome";
        self.encode_throughput(encoder.encode_descriptor("fleet_items_per_second", help, None, gauge)?)?;
        let help = "Agents in the last rollout of a fleet, by state";
        self.encode_family(encoder.encode_descriptor("rollout_agents", help, None, gauge)?, verdicts)?;
        let help = "Time since the step of a rollout began; 0 if the rollout has ended";
        self.encode_family(encoder.encode_descriptor("rollout_step_age_seconds", help, None, gauge)?, step_age)
    }
}

fn members(status: &AgentFleetStatus) -> FleetSamples<'_> {
    let agents = status.agents.clone().unwrap_or_default();
    by_state(&[
        ("Matched", agents.matched),
        ("Connected", agents.connected),
        ("Unhealthy", agents.unhealthy.unwrap_or_default()),
        ("LosingData", agents.losing_data.unwrap_or_default()),
        ("Unknown", agents.unknown.unwrap_or_default()),
        ("UpToDate", agents.up_to_date),
        ("Failed", agents.failed),
    ])
}

fn verdicts(status: &AgentFleetStatus) -> FleetSamples<'_> {
    let agents = status.rollout.as_ref().map(|rollout| rollout.agents).unwrap_or_default();
    by_state(&[
        ("Given", agents.given),
        ("Succeeded", agents.succeeded),
        ("Pending", agents.pending),
        ("Failed", agents.failed),
    ])
}

fn by_state(counts: &[(&'static str, i64)]) -> FleetSamples<'static> {
    counts.iter().map(|&(state, count)| (Some(("state", state)), count)).collect()
}

fn ready(status: &AgentFleetStatus) -> FleetSamples<'_> {
    let Some(ready) = find(&status.conditions, ConditionType::Ready) else { return Vec::new() };
    vec![(Some(("reason", &ready.reason)), i64::from(ConditionStatus::of(ready) == ConditionStatus::True))]
}

fn step_age(status: &AgentFleetStatus) -> FleetSamples<'_> {
    let running = status.rollout.as_ref().filter(|rollout| rollout.phase == RolloutPhase::Progressing);
    let start = running.and_then(|rollout| rollout.step_started_at.as_ref());
    vec![(None, start.map_or(0, |start| opamp_server::now().wall.duration_since(start.0).as_secs()))]
}

//! Metrics of the status writer.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use crate::kubernetes::RequestError;

/// The metric families of the status writer.
#[derive(Clone, Debug, Default)]
pub struct StatusWriterMetrics {
    writes: Family<[(&'static str, &'static str); 2], Counter>,
    pub(super) budget: Gauge<f64, AtomicU64>,
    waiting: Gauge,
    in_flight: Gauge,
    without_object: Gauge,
    pub(super) superseded: Counter,
}

impl StatusWriterMetrics {
    /// Creates the metric families and registers them with the prefix `opamp_operator_`.
    #[must_use]
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let Self { writes, budget, waiting, in_flight, without_object, superseded } = metrics.clone();
        let registry = registry.sub_registry_with_prefix("opamp_operator");
        registry.register("agent_writes", "API requests for Agent objects by operation and outcome", writes);
        registry.register("agent_write_budget", "Agent object writes that the budget permits at this moment", budget);
        registry.register("agent_writes_waiting", "Agents that wait for a write of their object", waiting);
        registry.register("agent_writes_in_flight", "Agents whose object is being written", in_flight);
        registry.register("agents_without_object", "Agents without an object, because of the limit", without_object);
        registry.register("agents_superseded", "Agents whose object was claimed by another replica", superseded);
        metrics
    }

    /// Counts a request, such as `Get`.
    pub(super) fn count_request<T>(&self, operation: &'static str, result: &Result<T, RequestError>) {
        let outcome = match result {
            Ok(_) => "Done",
            Err(RequestError::Conflict) => "Conflict",
            Err(RequestError::AlreadyExists) => "AlreadyExists",
            Err(RequestError::NotFound) => "NotFound",
            Err(RequestError::Throttled { .. }) => "Throttled",
            Err(RequestError::Unreachable(_)) => "Unreachable",
            Err(RequestError::NoAnswer) => "NoAnswer",
            Err(RequestError::Uncertain(_)) => "Uncertain",
            Err(RequestError::Refused(_)) => "Refused",
        };
        self.writes.get_or_create(&[("operation", operation), ("outcome", outcome)]).inc();
    }

    pub(super) fn set_counts(&self, waiting: usize, in_flight: usize, without_object: usize) {
        let value = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.waiting.set(value(waiting));
        self.in_flight.set(value(in_flight));
        self.without_object.set(value(without_object));
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn families_appear_with_prefix_and_labels() {
        let mut registry = Registry::default();
        let metrics = StatusWriterMetrics::register(&mut registry);
        metrics.count_request("Status", &Err::<(), _>(RequestError::Conflict));
        metrics.budget.set(1_999.5);
        metrics.set_counts(3, 1, 0);
        let mut text = String::new();
        encode(&mut text, &registry).expect("text");
        for line in [
            "opamp_operator_agent_writes_total{operation=\"Status\",outcome=\"Conflict\"} 1",
            "opamp_operator_agent_write_budget 1999.5",
            "opamp_operator_agent_writes_waiting 3",
        ] {
            assert!(text.contains(line), "{line} in\n{text}");
        }
    }
}

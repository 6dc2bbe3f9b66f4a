//! The metrics of the controllers.

use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

/// The metric families of the controllers.
#[derive(Clone, Debug, Default)]
pub struct ControllerMetrics {
    pub(super) plans: Family<[(&'static str, String); 2], Counter>,
}

impl ControllerMetrics {
    /// Registers the metrics.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register("plans", "Status updates by the leader, by kind and outcome", metrics.plans.clone());
        metrics
    }
}

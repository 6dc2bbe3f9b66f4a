//! The metrics of the bridge.

use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};

/// The metrics of the bridge. Each agent in the registry has one session, so `sessions` counts both.
#[derive(Clone, Debug, Default)]
pub struct SessionMetrics {
    pub sessions: Gauge,
    pub sessions_refused: Counter,
    pub messages_rejected: Counter,
    pub agents_disconnected: Counter,
    pub pending_refused: Counter,
    pub agents_reidentified: Counter,
    pub pushes: Counter,
    pub requests: Counter,
    pub requests_refused: Counter,
}

/// An event that a decision about an agent counts.
#[derive(Clone, Copy, Debug)]
pub enum CountedEvent {
    AgentDisconnected,
    CertificateRequested,
    CertificateRequestRefused,
}

impl SessionMetrics {
    /// Creates and registers the metrics.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register("sessions", "Agents with a session at this replica", metrics.sessions.clone());
        registry.register("sessions_refused", "Messages refused: too many sessions", metrics.sessions_refused.clone());
        registry.register("messages_rejected", "Messages of agents without access", metrics.messages_rejected.clone());
        registry.register(
            "agents_disconnected",
            "Connected agents that were disconnected because they lost their access or use newer credentials elsewhere",
            metrics.agents_disconnected.clone(),
        );
        registry.register(
            "pending_agents_refused",
            "Messages of agents that were refused because they need approval and have no Agent object",
            metrics.pending_refused.clone(),
        );
        registry.register("agents_reidentified", "Agents with a new instance_uid", metrics.agents_reidentified.clone());
        registry.register("pushes", "Messages that were pushed to agents", metrics.pushes.clone());
        registry.register("certificate_requests", "Valid certificate requests from agents", metrics.requests.clone());
        registry.register("certificate_requests_refused", "CSRs that were refused", metrics.requests_refused.clone());
        metrics
    }

    pub(super) fn count(&self, event: CountedEvent) {
        let counter = match event {
            CountedEvent::AgentDisconnected => &self.agents_disconnected,
            CountedEvent::CertificateRequested => &self.requests,
            CountedEvent::CertificateRequestRefused => &self.requests_refused,
        };
        counter.inc();
    }
}

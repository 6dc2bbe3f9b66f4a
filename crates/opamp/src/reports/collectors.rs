//! The collectors behind the OpAMP bridge of the OpenTelemetry operator.
//!
//! The bridge is one agent. Each file of its configuration is an `OpenTelemetryCollector` resource, and has the name
//! `namespace/name`. The bridge deletes every managed collector that an offer lacks.

use std::time::{Duration, Instant};

use prost::Message as _;

use super::text_bytes;
use crate::{
    messages::{AgentConfigFile, AgentToServer, ComponentHealth, ServerToAgent},
    offers::{EncodedOffer, OfferHash},
    text::{shorten, truncate},
};

/// The `service.name` of the bridge.
pub(crate) const OTEL_BRIDGE_SERVICE_NAME: &str = "io.opentelemetry.operator-opamp-bridge";
/// Maximum number of collectors of one bridge. A bridge that manages more gets no configuration.
const COLLECTORS_LIMIT: usize = 128;
/// Maximum length of `namespace/name` in Kubernetes.
const NAME_LIMIT: usize = 63 + 1 + 253;
/// Maximum length of a status text in bytes. The bridge reports the ready pods, such as `2/3`.
const STATUS_LIMIT: usize = 32;
/// Maximum age of the report that decides about an offer. The bridge does not report a changed label by itself.
const MAX_REPORT_AGE: Duration = Duration::from_secs(5);
/// The same for a withheld offer. Each check costs a full report.
const RECHECK_PERIOD: Duration = Duration::from_secs(120);

/// What a bridge has reported about its collectors.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct OtelBridgeCollectors {
    /// The first level of the health tree.
    pub health: Vec<CollectorHealth>,
    /// The configuration that the server does not send, with the reason for users.
    pub withheld: Option<(OfferHash, String)>,
    /// The collectors that the bridge may delete. `None` until it reports its effective configuration.
    pub(crate) managed: Option<Vec<String>>,
    /// When the bridge reported `managed`.
    reported_at: Option<Instant>,
}

/// The health of one collector.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CollectorHealth {
    /// `namespace/name`.
    pub name: String,
    /// Whether the bridge reports that the collector is healthy.
    pub healthy: bool,
    /// The status text.
    pub status: String,
}

impl OtelBridgeCollectors {
    pub(super) fn memory_bytes(&self) -> usize {
        let health = self.health.iter().flat_map(|it| [&it.name, &it.status]);
        health.chain(self.managed.iter().flatten()).map(|text| text_bytes(text)).sum()
    }
    /// Applies a report. Returns whether the effective configuration is outdated: if a user creates or deletes a
    /// collector, the bridge updates only its health.
    pub(crate) fn update(&mut self, message: &AgentToServer, now: Instant) -> bool {
        let mut has_other_names = false;
        if let Some(root) = &message.health {
            let health: Vec<_> =
                root.component_health_map.iter().take(COLLECTORS_LIMIT).map(collector_health).collect();
            has_other_names = health.iter().map(|it| &it.name).ne(self.health.iter().map(|it| &it.name));
            self.health = health;
        }
        if let Some(config) = &message.effective_config {
            let files = config.config_map.iter().flat_map(|map| &map.config_map);
            // Names without a slash are the instance UIDs of agents behind the bridge.
            let managed = files.filter(|(name, file)| name.contains('/') && !is_only_reported(file));
            let names = managed.take(COLLECTORS_LIMIT + 1).map(|(name, _)| truncate(name, NAME_LIMIT).into());
            (self.managed, self.reported_at) = (Some(names.collect()), Some(now));
            return false;
        }
        self.managed.take_if(|_| has_other_names).is_some()
    }

    /// Returns whether the report is too old to decide about this offer.
    pub(crate) fn is_stale_for(&self, offer: &EncodedOffer, now: Instant) -> bool {
        let is_withheld = self.withheld.as_ref().is_some_and(|(hash, _)| *hash == offer.hash);
        self.reported_at.is_some_and(|at| at + if is_withheld { RECHECK_PERIOD } else { MAX_REPORT_AGE } < now)
    }

    /// Returns why a remote configuration may delete a reported collector.
    pub(crate) fn find_deletion(&self, offer: &EncodedOffer) -> Option<String> {
        let managed = self.managed.as_ref()?;
        if managed.len() > COLLECTORS_LIMIT {
            return Some(format!("not sent, because the bridge manages more than {COLLECTORS_LIMIT} collectors"));
        }
        let offered = ServerToAgent::decode(offer.encoded.clone()).ok().and_then(|it| it.remote_config?.config);
        let files = offered.unwrap_or_default().config_map;
        let name = managed.iter().find(|name| !files.contains_key(*name))?;
        Some(format!(
            "not sent, because the bridge would delete the collector {name}; add a file with this name, or delete the collector in its cluster"
        ))
    }
}

fn collector_health((name, health): (&String, &ComponentHealth)) -> CollectorHealth {
    let status = shorten(&health.status, STATUS_LIMIT);
    CollectorHealth { name: truncate(name, NAME_LIMIT).into(), healthy: health.healthy, status }
}

/// Returns whether the labels of a resource forbid the bridge to change or delete it. An offer with such a resource
/// fails. A search in the text is enough, because any doubt makes the resource count as managed.
fn is_only_reported(file: &AgentConfigFile) -> bool {
    let text = String::from_utf8_lossy(&file.body);
    text.contains("opentelemetry.io/opamp-reporting") && !text.contains("opentelemetry.io/opamp-managed")
}

//! The state that one agent has reported, normalised and truncated on receipt.
//!
//! The decoder limits the depth of a report, and the number of its elements. This module
//! limits what the server *keeps*. It never rejects a report; it truncates what is too long.

mod attribute_map;
mod attributes;
pub mod collectors;
mod components;
mod effective_config;
mod health;
mod words;

pub use attribute_map::AttributeMap;
pub use attributes::{Attributes, attributes};
pub use components::{ComponentsSummary, component_names, count_components};
pub use effective_config::{EffectiveConfigSummary, EffectiveConfigText, summarise};
pub(crate) use health::Continuity;
pub use health::{Health, UnhealthyComponent, health};
pub use words::Words;

use crate::{
    capabilities::CapabilitySet,
    messages::{AgentToServer, AnyValue, any_value::Value},
    offers::{OfferDetails, OfferStatus, PerKind, for_each_error, packages::PackageReports},
};

/// The latest known state of an agent. A newer report replaces a part completely (CMP-03).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AgentRecord {
    /// The agent's attributes. `None` until the server knows them.
    pub description: Option<Attributes>,
    /// The agent's capabilities.
    pub capabilities: CapabilitySet,
    /// The agent's health.
    pub health: Option<Box<Health>>,
    /// The status of each kind of offer.
    pub offers: PerKind<OfferStatus>,
    /// The status of the parts of offers.
    pub details: OfferDetails,
    /// Hash and size of the effective configuration.
    pub effective_config: Option<Box<EffectiveConfigSummary>>,
    /// The components that the agent can run.
    pub available_components: Option<Box<ComponentsSummary>>,
    /// Custom capabilities, which the specification does not define.
    pub custom_capabilities: thin_vec::ThinVec<String>,
    /// `None` unless the agent is the OpAMP bridge of the OpenTelemetry operator.
    pub collectors: Option<Box<collectors::OtelBridgeCollectors>>,
}

impl AgentRecord {
    /// Returns the memory of the parts whose size the agent chooses, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        // No `..`, so that a new part must be counted.
        let Self {
            description,
            capabilities: _,
            health,
            offers,
            details,
            effective_config,
            available_components,
            custom_capabilities,
            collectors,
        } = self;
        let description = description.iter().flat_map(|it| [&it.identifying, &it.non_identifying]);
        let roles = effective_config.iter().flat_map(|it| &it.roles);
        let component_names = available_components.iter().flat_map(|it| &it.names);
        description.chain(roles).map(AttributeMap::memory_bytes).sum::<usize>()
            + health.as_deref().map_or(0, Health::memory_bytes)
            + offers.0.iter().map(OfferStatus::memory_bytes).sum::<usize>()
            + details.packages.as_deref().map_or(0, PackageReports::memory_bytes)
            + component_names.map(|names| text_bytes(names)).sum::<usize>()
            + custom_capabilities.iter().map(|name| text_bytes(name)).sum::<usize>()
            + collectors.as_deref().map_or(0, collectors::OtelBridgeCollectors::memory_bytes)
    }
}

/// Returns the memory of a stored text in bytes, with its pointer and the overhead of the allocator.
pub(crate) fn text_bytes(text: &str) -> usize {
    64 + text.len()
}

/// Calls `visit` with each status text and error in a message. Agents quote their configuration in these texts, so a
/// server may have to remove secrets from them. The texts that the record keeps first come first.
pub fn for_each_text(message: &mut AgentToServer, mut visit: impl FnMut(&mut String)) {
    for_each_error(message, &mut visit);
    let mut components: Vec<_> = message.health.iter_mut().collect();
    while let Some(component) = components.pop() {
        visit(&mut component.status);
        visit(&mut component.last_error);
        component.attributes.iter_mut().flat_map(|it| &mut it.value).for_each(|it| visit_value(it, &mut visit));
        components.extend(component.component_health_map.values_mut().rev());
    }
}

fn visit_value(any: &mut AnyValue, visit: &mut impl FnMut(&mut String)) {
    match &mut any.value {
        Some(Value::StringValue(text)) => visit(text),
        Some(Value::ArrayValue(array)) => array.values.iter_mut().for_each(|it| visit_value(it, visit)),
        Some(Value::KvlistValue(map)) => {
            map.values.iter_mut().flat_map(|it| &mut it.value).for_each(|it| visit_value(it, visit));
        }
        Some(Value::BoolValue(_) | Value::IntValue(_) | Value::DoubleValue(_) | Value::BytesValue(_)) | None => {}
    }
}

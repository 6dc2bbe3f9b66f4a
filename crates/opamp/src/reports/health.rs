//! Converts the `ComponentHealth` tree to a short summary for users.

use jiff::Timestamp;

use super::{attribute_map::AttributeMap, attributes::collect, text_bytes};
use crate::{
    messages::ComponentHealth,
    text::{ERROR_LIMIT, shorten, truncate},
};

/// Maximum number of unhealthy components that are listed. The others are only counted.
const COMPONENTS_LIMIT: usize = 10;
/// Maximum length of a status text in bytes.
const STATUS_LIMIT: usize = 128;
/// Maximum length of a component's error in bytes.
const COMPONENT_ERROR_LIMIT: usize = 256;
/// Maximum length of a component's path in bytes.
const PATH_LIMIT: usize = 256;
/// Maximum number of attributes of the agent, and of each component.
const ATTRIBUTES_LIMIT: usize = 8;

/// The health of an agent, flattened for display.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Health {
    /// Whether the agent reports that it is healthy.
    pub healthy: bool,
    /// The status text of the agent.
    pub status: Box<str>,
    /// The last error of the agent.
    pub last_error: String,
    /// The first attributes in alphabetical order.
    pub attributes: Option<AttributeMap>,
    /// When the agent started. `None` if it is not running. See [`Self::after`].
    pub started_at: Option<Timestamp>,
    /// The last start time that the agent has reported.
    pub reported_start: Option<Timestamp>,
    /// The first unhealthy components, up to a limit.
    pub unhealthy_components: Vec<UnhealthyComponent>,
    /// The number of other unhealthy components.
    pub unhealthy_left_out: u32,
}

/// Whether an agent may have restarted since its last report of a start time.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Continuity {
    /// It has continued its sequence numbers, and has not said that it is down.
    Unbroken,
    /// It has restarted its counter, has begun to poll, is applying an offer, or was told to restart.
    Broken,
}

impl Health {
    /// Decides what the start time in a report means. Collectors send the time of each change of their health as their
    /// start time, and none while a component is unhealthy (opentelemetry-collector-contrib#50197). So a new start time
    /// is a restart only if something else suggests one, too.
    pub(crate) fn after(mut self, previous: &Self, report: &ComponentHealth, continuity: Continuity) -> Self {
        if self.reported_start.is_none() {
            // Only a running process reports on its components.
            if !report.component_health_map.is_empty() {
                self.started_at = previous.started_at;
                self.reported_start = previous.reported_start;
            }
            return self;
        }
        let was_down = previous.started_at.is_none();
        let dates_its_status = ![0, report.start_time_unix_nano].contains(&report.status_time_unix_nano);
        let may_have_restarted = was_down || dates_its_status || continuity == Continuity::Broken;
        if self.reported_start == previous.reported_start || !may_have_restarted {
            self.started_at = previous.started_at;
        }
        self
    }

    /// Makes the agent unhealthy if one of its components is. The OpAMP bridge stays healthy while its collectors fail.
    pub(crate) fn with_components(mut self) -> Self {
        if self.healthy
            && let Some(first) = self.unhealthy_components.first()
        {
            self.healthy = false;
            let cause = if first.last_error.is_empty() { &first.status } else { &first.last_error };
            self.last_error = format!("collector {} is unhealthy: {cause}", first.path);
        }
        self
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let components = &self.unhealthy_components;
        let texts = components.iter().flat_map(|it| [&*it.path, &*it.status, &*it.last_error]);
        let attributes = components.iter().map(|it| &it.attributes).chain([&self.attributes]).flatten();
        texts.chain([&*self.status, &*self.last_error]).map(text_bytes).sum::<usize>()
            + attributes.map(AttributeMap::memory_bytes).sum::<usize>()
    }
}

/// An unhealthy component.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct UnhealthyComponent {
    /// The path in the component tree, for example `pipeline:traces/exporter:otlp`.
    pub path: String,
    /// The status text of the component.
    pub status: String,
    /// The last error of the component.
    pub last_error: String,
    /// The first attributes in alphabetical order.
    pub attributes: Option<AttributeMap>,
}

/// Flattens the tree: returns the health of the root and the unhealthy components, parents before children.
#[must_use]
pub fn health(root: &ComponentHealth) -> Health {
    let mut health = Health {
        healthy: root.healthy,
        status: shorten(&root.status, STATUS_LIMIT).into(),
        last_error: shorten(&root.last_error, ERROR_LIMIT),
        attributes: collect(&root.attributes, ATTRIBUTES_LIMIT, |_| true).unless_empty(),
        started_at: start_time(root.start_time_unix_nano),
        reported_start: start_time(root.start_time_unix_nano),
        unhealthy_components: Vec::new(),
        unhealthy_left_out: 0,
    };
    visit(root, &mut Vec::new(), &mut health);
    health
}

/// Converts a start time. 0 means that the agent is not running.
fn start_time(unix_nanoseconds: u64) -> Option<Timestamp> {
    if unix_nanoseconds == 0 { None } else { Timestamp::from_nanosecond(i128::from(unix_nanoseconds)).ok() }
}

fn visit<'a>(parent: &'a ComponentHealth, path: &mut Vec<&'a str>, health: &mut Health) {
    for (name, component) in &parent.component_health_map {
        path.push(name);
        if !component.healthy {
            if health.unhealthy_components.len() < COMPONENTS_LIMIT {
                health.unhealthy_components.push(unhealthy(component, path));
            } else {
                health.unhealthy_left_out += 1;
            }
        }
        visit(component, path, health);
        path.pop();
    }
}

fn unhealthy(component: &ComponentHealth, path: &[&str]) -> UnhealthyComponent {
    // Cut each name before joining them: there can be a hundred names, each as long as a message.
    let path = path.iter().map(|name| truncate(name, PATH_LIMIT)).collect::<Vec<_>>().join("/");
    UnhealthyComponent {
        path: shorten(&path, PATH_LIMIT),
        status: shorten(&component.status, STATUS_LIMIT),
        last_error: shorten(&component.last_error, COMPONENT_ERROR_LIMIT),
        attributes: collect(&component.attributes, ATTRIBUTES_LIMIT, |_| true).unless_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a component that is healthy if `error` is empty.
    fn component(error: &str, children: Vec<(&str, ComponentHealth)>) -> ComponentHealth {
        ComponentHealth {
            healthy: error.is_empty(),
            last_error: error.into(),
            status: "Status".into(),
            component_health_map: children.into_iter().map(|(name, child)| (name.into(), child)).collect(),
            ..ComponentHealth::default()
        }
    }

    #[test]
    fn unhealthy_component_is_named_by_its_tree_path() {
        // STS-10
        let exporter = component("connection refused", vec![]);
        let pipeline = component("", vec![("exporter:otlp", exporter), ("receiver:otlp", component("", vec![]))]);
        let root = component("degraded", vec![("pipeline:traces", pipeline)]);
        assert_eq!(
            health(&root),
            Health {
                healthy: false,
                status: "Status".into(),
                last_error: "degraded".into(),
                attributes: None,
                started_at: None,
                unhealthy_components: vec![UnhealthyComponent {
                    path: "pipeline:traces/exporter:otlp".into(),
                    status: "Status".into(),
                    last_error: "connection refused".into(),
                    attributes: None,
                }],
                unhealthy_left_out: 0,
                reported_start: None
            }
        );
    }

    #[test]
    fn names_ten_unhealthy_components_and_counts_the_rest() {
        let names: Vec<String> = (0..25).map(|index| format!("c{index:02}")).collect();
        let children = names.iter().map(|name| (name.as_str(), component("down", vec![]))).collect();
        let health = health(&component("", children));
        assert_eq!((health.unhealthy_components.len(), health.unhealthy_left_out), (10, 15));
        assert_eq!(health.unhealthy_components[9].path, "c09");
    }

    #[test]
    fn health_start_time_handles_zero_and_maximum() {
        // STS-10: fixed64 extremes
        assert_eq!(start_time(0), None, "it does not run");
        assert_eq!(start_time(1_000_000_000).map(Timestamp::as_second), Some(1));
        assert_eq!(start_time(u64::MAX).map(Timestamp::as_second), Some(18_446_744_073));
    }

    #[test]
    fn limits_stored_text_of_oversized_health_trees() {
        let long = "x".repeat(100_000);
        let mut tree = component(&long, vec![]);
        for _ in 0..90 {
            tree = component(&long, vec![(long.as_str(), tree)]);
        }
        let health = health(&tree);
        assert_eq!(health.last_error.len(), 1_000);
        assert_eq!((health.unhealthy_components.len(), health.unhealthy_left_out), (10, 80));
        assert!(health.unhealthy_components.iter().all(|it| it.path.len() <= 256 && it.last_error.len() <= 256));
    }
}

//! The sections that define components, and the lists that use them.

/// The top-level sections that define components.
pub(super) const COMPONENT_SECTIONS: &[&str] = &["receivers", "processors", "exporters", "connectors", "extensions"];

/// The key of a list that uses components, and the sections that may define them.
pub(super) type ComponentList = (&'static str, &'static [&'static str]);

pub(super) const SERVICE_LIST: ComponentList = ("extensions", &["extensions"]);
/// The lists of a pipeline. A connector is the exporter of one pipeline and the receiver of another.
pub(super) const PIPELINE_LISTS: [ComponentList; 3] = [
    ("receivers", &["receivers", "connectors"]),
    ("processors", &["processors"]),
    ("exporters", &["exporters", "connectors"]),
];

/// Returns `type` or `type/name` without the spaces around both parts, which the collector ignores.
pub(super) fn normalized_id(id: &str) -> String {
    id.split('/').map(str::trim).collect::<Vec<_>>().join("/")
}

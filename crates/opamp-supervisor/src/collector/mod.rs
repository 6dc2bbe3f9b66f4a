//! What the supervisor knows about the OpenTelemetry Collector: its command line and its configuration. Nothing here
//! does I/O, and nothing needs a particular component in the collector.

pub mod components;
pub mod counters;
pub mod destinations;
pub mod logs;
pub mod readers;
#[cfg(test)]
mod recordings;
pub mod references;
pub mod routes;

use serde_json::{Map, Value};

use crate::yaml;

/// The sections of a configuration that define components.
pub const COMPONENT_KINDS: [&str; 5] = ["receivers", "processors", "exporters", "connectors", "extensions"];

/// The collector logs this when all extensions and pipelines have started.
pub const READY_OUTPUT: &str = "Everything is ready";

/// Returns the arguments that run a collector.
pub fn arguments(own: &[String]) -> Vec<String> {
    let is_placed = own.iter().any(|argument| argument.contains("{config}"));
    let config = if is_placed { Vec::new() } else { vec!["--config".into(), "{config}".into()] };
    [&config, own].concat()
}

/// Returns the command that checks a configuration. It needs the same feature gates as the collector.
pub fn validate_command(own: &[String]) -> Vec<String> {
    [vec!["{executable}".into(), "validate".into()], arguments(own)].concat()
}

/// Merges a file into a configuration. As in the official supervisor, the extensions of all files are started.
pub fn merge_file(config: &mut Value, file: Value) {
    if file.is_null() {
        return;
    }
    let earlier = config.pointer("/service/extensions").and_then(Value::as_array).cloned().unwrap_or_default();
    yaml::merge(config, file);
    if let Some(Value::Array(extensions)) = config.pointer_mut("/service/extensions") {
        let mut seen = std::collections::HashSet::new();
        extensions.splice(..0, earlier);
        extensions.retain(|extension| seen.insert(extension.to_string()));
    }
}

/// A part of the configuration has the wrong type, for example because it is a reference.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("the supervisor must add to {0}, so that must be written out in the configuration")]
pub struct ShapeError(String);

/// Returns the map at a path such as `service.telemetry`, and creates what is missing.
fn map_at<'a>(config: &'a mut Value, path: &str) -> Result<&'a mut Map<String, Value>, ShapeError> {
    let as_map = |value: &'a mut Value| {
        if value.is_null() {
            *value = Value::Object(Map::new());
        }
        value.as_object_mut().ok_or_else(|| ShapeError(path.into()))
    };
    path.split('.').try_fold(as_map(config)?, |map, key| as_map(map.entry(key).or_insert(Value::Null)))
}

/// Returns the list at a path. If it is missing, it begins with what the collector would use.
fn list_at<'a>(config: &'a mut Value, path: &str, default: Vec<Value>) -> Result<&'a mut Vec<Value>, ShapeError> {
    let (parent, key) = path.rsplit_once('.').unwrap_or_default();
    let list = map_at(config, parent)?.entry(key).or_insert(Value::Null);
    if list.is_null() {
        *list = Value::Array(default);
    }
    list.as_array_mut().ok_or_else(|| ShapeError(path.into()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn extensions_of_all_files_are_started() {
        let mut config = json!({"service": {"extensions": ["health_check", "pprof"]}});
        merge_file(&mut config, json!({"service": {"extensions": ["zpages", "pprof"]}}));
        merge_file(&mut config, Value::Null);
        assert_eq!(config, json!({"service": {"extensions": ["health_check", "pprof", "zpages"]}}));
    }
}

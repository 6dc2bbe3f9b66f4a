//! The readers of a collector's own metrics. A list in the configuration replaces the default one, so the supervisor
//! writes that out before it adds its own.

use serde_json::{Value, json};

use super::{ShapeError, list_at, map_at};

/// The variable with the port of the supervisor's reader. With the number itself, the files would differ in each run.
pub const PORT_VARIABLE: &str = "OPAMP_COUNTERS_PORT";

/// What the supervisor adds to the readers of the configuration.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct AddedReaders {
    /// Whether port 8888 stays in a configuration without readers.
    pub keeps_default: bool,
    /// Whether the collector serves its counters to the supervisor.
    pub serves_counters: bool,
}

impl AddedReaders {
    /// Adds the reader for the counters, if it is wanted.
    pub fn add_counters(self, config: &mut Value) -> Result<(), ShapeError> {
        if !self.serves_counters {
            return Ok(());
        }
        // A wrapper may have removed the variable. The collector then takes any port.
        self.add(config, pull_reader("127.0.0.1", &format!("${{env:{PORT_VARIABLE}:-0}}").into()))
    }

    /// Adds a reader beside the others.
    pub fn add(self, config: &mut Value, reader: Value) -> Result<(), ShapeError> {
        let metrics = map_at(config, "service.telemetry.metrics")?;
        // The new reader needs metrics. The others stay off, as the configuration wants.
        if metrics.get("level").and_then(Value::as_str).is_some_and(|level| level.eq_ignore_ascii_case("none")) {
            metrics.remove("level");
            metrics.insert("readers".into(), json!([]));
        }
        let default = if self.keeps_default { vec![pull_reader("localhost", &8888.into())] } else { Vec::new() };
        list_at(config, "service.telemetry.metrics.readers", default)?.push(reader);
        Ok(())
    }
}

/// Returns a reader with the names of metrics that the collector's default reader has.
fn pull_reader(host: &str, port: &Value) -> Value {
    json!({"pull": {"exporter": {"prometheus": {
        "host": host, "port": port, "without_scope_info": true, "without_type_suffix": true, "without_units": true,
    }}}})
}

/// Returns whether a collector has failed in these words because the port of the default reader is taken.
pub fn lacks_default_port(words: &str) -> bool {
    words.contains(":8888: bind: address already in use")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_served_beside_the_readers_that_the_collector_would_have() {
        let ours = json!("${env:OPAMP_COUNTERS_PORT:-0}");
        let users = json!([pull_reader("::", &9999.into())]);
        for (case, metrics, keeps_default, expected) in [
            ("no readers", json!({}), true, json!([8888, ours])),
            ("another process has the default port", json!({}), false, json!([ours])),
            ("readers of the user", json!({"readers": users}), true, json!([9999, ours])),
            ("no metrics", json!({"level": "None", "readers": users}), true, json!([ours])),
        ] {
            let mut config = json!({"service": {"telemetry": {"metrics": metrics}}});
            AddedReaders { keeps_default, serves_counters: true }.add_counters(&mut config).unwrap();
            let metrics = &config["service"]["telemetry"]["metrics"];
            let readers = metrics["readers"].as_array().unwrap().iter();
            let ports: Value = readers.map(|reader| reader["pull"]["exporter"]["prometheus"]["port"].clone()).collect();
            assert_eq!((ports, &metrics["level"]), (expected, &Value::Null), "{case}");
        }
    }
}

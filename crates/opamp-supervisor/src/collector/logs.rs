//! Makes sure that the supervisor sees the line in which a collector says that it is ready.

use serde_json::{Value, json};

use super::{
    ShapeError, list_at, map_at,
    references::{self, Piece},
};

/// The collector's log levels, lowest first.
const LEVELS: [&str; 7] = ["debug", "info", "warn", "error", "dpanic", "panic", "fatal"];
const INFO: usize = 1;

/// The levels that the user has not asked to see in the output.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct HiddenLevels(&'static [&'static str]);

impl HiddenLevels {
    /// Returns whether a line of the log, in either encoding, has one of the levels.
    pub fn hide(self, line: &str) -> bool {
        let of_console = line.split('\t').nth(1);
        let of_json = line.strip_prefix("{\"level\":\"").and_then(|rest| rest.split('"').next());
        of_json.or(of_console).is_some_and(|level| self.0.contains(&level))
    }
}

/// Lets the collector log `info` to its output. Returns what it would not have printed.
pub fn reveal(config: &mut Value, variable: impl Fn(&str) -> Option<String>) -> Result<HiddenLevels, ShapeError> {
    let Some(logs) = config.pointer("/service/telemetry/logs") else { return Ok(HiddenLevels::default()) };
    let level = logs["level"].as_str().map(|level| expand(level, &variable).to_lowercase());
    let level = LEVELS.iter().position(|known| Some(*known) == level.as_deref()).unwrap_or(INFO);
    let is_output = |path: &Value| matches!(path.as_str(), Some("stderr" | "stdout" | "/dev/stderr" | "/dev/stdout"));
    let is_elsewhere = logs["output_paths"].as_array().is_some_and(|paths| !paths.iter().any(is_output));

    let mut hidden = HiddenLevels::default();
    if level > INFO {
        map_at(config, "service.telemetry.logs")?.insert("level".into(), json!("info"));
        hidden = HiddenLevels(&LEVELS[..level]);
    }
    if is_elsewhere {
        list_at(config, "service.telemetry.logs.output_paths", Vec::new())?.push(json!("stderr"));
        hidden = HiddenLevels(&LEVELS);
    }
    Ok(hidden)
}

fn expand(text: &str, variable: impl Fn(&str) -> Option<String>) -> String {
    let value = |piece| match piece {
        Piece::Literal(literal) => Some(literal.to_owned()),
        Piece::Variable { name, default } => variable(name).or_else(|| default.map(String::from)),
        Piece::File(_) | Piece::Other { .. } => None,
    };
    references::split(text).unwrap_or_default().into_iter().filter_map(value).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiet_collector_still_says_that_it_is_ready() {
        for (logs, expected, is_info_hidden, is_error_hidden) in [
            (json!({"level": "debug"}), json!({"level": "debug"}), false, false),
            (json!({"level": "ERROR"}), json!({"level": "info"}), true, false),
            (json!({"level": "${env:LEVEL}"}), json!({"level": "info"}), true, false),
            (json!({"output_paths": ["stdout"]}), json!({"output_paths": ["stdout"]}), false, false),
            (json!({"output_paths": ["/log"]}), json!({"output_paths": ["/log", "stderr"]}), true, true),
        ] {
            let mut config = json!({"service": {"telemetry": {"logs": logs}}});
            let hidden = reveal(&mut config, |_| Some("warn".into())).unwrap();
            assert_eq!(config["service"]["telemetry"]["logs"], expected);
            assert_eq!(hidden.hide("2026-12-29T02:38:02.212Z\tinfo\tservice.go:241\tStarting"), is_info_hidden);
            assert_eq!(hidden.hide(r#"{"level":"error","msg":"Failed"}"#), is_error_hidden);
            assert!(!hidden.hide("panic: runtime error"));
        }
    }
}

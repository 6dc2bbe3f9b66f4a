//! Decides which messages reach the log.
//!
//! Only our own crates may log. Libraries log what they handle: tungstenite the content of each message, and kube the
//! text of the API server, which may quote a Secret. The caller of a library logs its failures instead.

use std::str::FromStr;

use tracing_subscriber::filter::{LevelFilter, Targets};

/// The names of all our crates start with this.
const OWN_PREFIX: &str = "opamp";

/// Our crates that log. The others are pure.
const OWN_CRATES: [&str; 2] = ["opamp_server", "opamp_operator"];

/// The value of `--log-level`, such as `info,opamp_server=debug`. It enables no message of a library.
#[derive(Clone, Debug)]
pub struct LogFilter(Targets);

/// Why a text is not a [`LogFilter`].
#[derive(Debug, Eq, PartialEq, thiserror::Error)]
pub enum LogFilterError {
    /// The text names a library, or misspells one of our crates.
    #[error(
        "{0:?} is no module of the operator, and libraries do not log because they could reveal secrets; use a module \
         such as opamp_server or opamp_operator::bridge"
    )]
    Module(String),
    /// A level is missing or misspelled.
    #[error("{0:?} is no level; use off, error, warn, info, debug or trace")]
    Level(String),
}

impl FromStr for LogFilter {
    type Err = LogFilterError;

    fn from_str(text: &str) -> Result<Self, LogFilterError> {
        // A filter that names only one module must not turn off the audit log.
        let mut targets = Targets::new().with_target(OWN_PREFIX, LevelFilter::INFO);
        // A template may leave a comma at the end.
        for directive in text.trim_end_matches(',').split(',').map(str::trim) {
            let (module, level) = match directive.split_once('=') {
                None => (OWN_PREFIX, directive),
                Some((module, level)) if is_own_module(module) => (module, level),
                Some((module, _)) => return Err(LogFilterError::Module(module.to_owned())),
            };
            targets = targets.with_target(module, parse_level(level)?);
        }
        Ok(Self(targets))
    }
}

impl From<LogFilter> for Targets {
    fn from(filter: LogFilter) -> Self {
        filter.0
    }
}

fn is_own_module(name: &str) -> bool {
    let is_path = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b':');
    let crate_name = name.split_once("::").map_or(name, |(first, _)| first);
    is_path && OWN_CRATES.contains(&crate_name)
}

fn parse_level(text: &str) -> Result<LevelFilter, LogFilterError> {
    match text.parse() {
        // tracing reads an empty text as `error`, which would turn off the audit log.
        Ok(level) if !text.is_empty() => Ok(level),
        Ok(_) | Err(_) => Err(LogFilterError::Level(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn levels_apply_only_to_our_own_crates() {
        for (filter, target, level, is_logged) in [
            ("trace", "opamp_operator::bridge", Level::TRACE, true),
            ("trace", "opamp_server::websocket", Level::TRACE, true),
            ("trace", "tungstenite::protocol", Level::ERROR, false),
            ("trace", "kube_client::client", Level::ERROR, false),
            ("opamp_server=debug", "opamp_operator::audit", Level::INFO, true),
            ("warn", "opamp_operator::audit", Level::INFO, false),
            ("info,", "opamp_operator::audit", Level::INFO, true),
            ("info,opamp_server=debug", "opamp_server::accept", Level::DEBUG, true),
            ("info,opamp_server=debug", "opamp_operator::audit", Level::INFO, true),
            ("info,opamp_server=debug", "opamp_operator::audit", Level::DEBUG, false),
        ] {
            let targets = Targets::from(filter.parse::<LogFilter>().unwrap());
            assert_eq!(targets.would_enable(target, &level), is_logged, "{filter}: {target} at {level}");
        }
    }

    #[test]
    fn filter_that_names_a_library_or_no_level_is_rejected() {
        for (filter, expected) in [
            ("info,tungstenite=trace", LogFilterError::Module("tungstenite".into())),
            ("opamp-server=debug", LogFilterError::Module("opamp-server".into())),
            ("opamp_sever=debug", LogFilterError::Module("opamp_sever".into())),
            ("opamp=warn", LogFilterError::Module("opamp".into())),
            ("=trace", LogFilterError::Module(String::new())),
            ("verbose", LogFilterError::Level("verbose".into())),
            ("info,,opamp_server=debug", LogFilterError::Level(String::new())),
        ] {
            assert_eq!(filter.parse::<LogFilter>().unwrap_err(), expected, "{filter}");
        }
    }
}

//! Decides which messages reach the log.
//!
//! Only our own crates may log. Libraries log what they handle: tungstenite the content of each message, and kube the
//! text of the API server, which may quote a Secret. The caller of a library logs its failures instead.

use std::str::FromStr;

use tracing_subscriber::filter::{ParseError, Targets};

/// The names of all our crates start with this.
const OWN_CRATES: &str = "opamp";

/// The value of `--log-level`, such as `info,opamp_server=debug`. It enables no message of a library.
#[derive(Clone, Debug)]
pub struct LogFilter(Targets);

/// Why a text is not a [`LogFilter`].
#[derive(Debug, thiserror::Error)]
pub enum LogFilterError {
    /// The text is not a list of levels and `module=level`.
    #[error(transparent)]
    Syntax(#[from] ParseError),
    /// The text names a library, or misspells a level.
    #[error(
        "{0} is neither a level nor a module of the operator, and libraries do not log because they could reveal \
         secrets; use a level such as debug, or a module such as opamp_server=debug"
    )]
    ForeignTarget(String),
}

impl FromStr for LogFilter {
    type Err = LogFilterError;

    fn from_str(text: &str) -> Result<Self, LogFilterError> {
        let requested: Targets = text.parse()?;
        // `Targets` applies a default level to all crates.
        let mut own = Targets::new();
        if let Some(level) = requested.default_level() {
            own = own.with_target(OWN_CRATES, level);
        }
        for (target, level) in requested {
            if !target.starts_with(OWN_CRATES) {
                return Err(LogFilterError::ForeignTarget(target));
            }
            own = own.with_target(target, level);
        }
        Ok(Self(own))
    }
}

impl From<LogFilter> for Targets {
    fn from(filter: LogFilter) -> Self {
        filter.0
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
        for (filter, named) in [("info,tungstenite=trace", "tungstenite"), ("verbose", "verbose"), ("=trace", "")] {
            let error = filter.parse::<LogFilter>().unwrap_err();
            assert!(matches!(&error, LogFilterError::ForeignTarget(target) if target == named), "{filter}: {error}");
        }
    }
}

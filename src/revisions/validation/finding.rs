//! Faults in the inputs of a revision, and the object whose conditions report each of them.

use crate::api::reasons::{FleetReason, RemoteConfigReason};

/// A fault in the inputs. The message names the location and never quotes content from a Secret.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Finding {
    /// A fault that the conditions of the fleet report.
    Fleet {
        /// The condition's reason. It also determines whether the author must act.
        reason: FleetReason,
        /// What is wrong.
        message: String,
    },
    /// A fault that the conditions of a `RemoteConfig` report.
    RemoteConfig {
        /// The name of the `RemoteConfig`.
        name: String,
        /// The condition's reason. It also determines whether the author must act.
        reason: RemoteConfigReason,
        /// What is wrong, in which file and where in the file.
        message: String,
    },
}

/// A possible mistake that does not prevent a revision.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Warning {
    /// The name of the `RemoteConfig` that causes the warning.
    pub remote_config: String,
    /// What is wrong, and in which file. Never quotes content from a Secret.
    pub message: String,
}

impl Finding {
    /// Creates a finding that the conditions of the fleet report.
    pub(crate) fn fleet(reason: FleetReason, message: impl Into<String>) -> Self {
        Self::Fleet { reason, message: message.into() }
    }
}

/// Returns the reasons and messages for a fleet's conditions, most important first: the findings of the fleet itself,
/// then the first finding of each invalid `RemoteConfig`.
#[must_use]
pub fn fleet_reasons(findings: &[Finding]) -> Vec<(FleetReason, String)> {
    let (mut reasons, mut of_configs, mut previous) = (Vec::new(), Vec::new(), None);
    for finding in findings {
        match finding {
            Finding::Fleet { reason, message } => reasons.push((*reason, message.clone())),
            Finding::RemoteConfig { name, message, .. } => {
                if previous.replace(name) != Some(name) {
                    of_configs.push((FleetReason::RemoteConfigNotReady, format!("RemoteConfig {name}: {message}")));
                }
            }
        }
    }
    reasons.extend(of_configs);
    reasons
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fleet_reports_each_invalid_remote_config_once() {
        use FleetReason::{FileNameClash, RemoteConfigNotReady};
        let fault = |name: &str| Finding::RemoteConfig {
            name: name.into(),
            reason: RemoteConfigReason::InvalidYaml,
            message: "file a: line 1".into(),
        };
        let clash = Finding::fleet(FleetReason::FileNameClash, "a");
        let reasons = fleet_reasons(&[fault("base"), fault("base"), fault("gpu"), clash]);
        let words: Vec<_> = reasons.iter().map(|(reason, _)| *reason).collect();
        assert_eq!(words, [FileNameClash, RemoteConfigNotReady, RemoteConfigNotReady]);
        assert_eq!(
            (&*reasons[1].1, &*reasons[2].1),
            ("RemoteConfig base: file a: line 1", "RemoteConfig gpu: file a: line 1")
        );
    }
}

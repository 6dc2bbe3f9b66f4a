//! Finds the settings that replace those which the official supervisor adds to the configuration.

use super::{findings::Findings, node::Node};
use crate::revisions::connection_settings::RevisionConnectionSettings;

pub(super) fn check(root: &Node, settings: Option<&RevisionConnectionSettings>, findings: &mut Findings<'_>) {
    // An extension with a name, such as `opamp/vendor`, runs beside that of the supervisor.
    if let Some(extension) = root.get(&["extensions", "opamp"]) {
        let message = "the extension opamp collides with the one through which the official supervisor talks to its \
                       collector; remove it";
        findings.warn(extension.place, message);
    }
    let Some(settings) = settings else { return };
    for (destination, field, signal, key) in [
        (&settings.own_metrics, "ownMetrics", "metrics", "readers"),
        (&settings.own_traces, "ownTraces", "traces", "processors"),
        (&settings.own_logs, "ownLogs", "logs", "processors"),
    ] {
        if destination.is_some()
            && let Some(list) = root.get(&["service", "telemetry", signal, key])
        {
            let message = format!(
                "under the official supervisor, service.telemetry.{signal}.{key} replaces {field} of \
                 ConnectionSettings {}; remove one of them",
                settings.name
            );
            findings.warn(list.place, &message);
        }
    }
}

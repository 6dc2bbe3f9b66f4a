//! The custom capabilities of a fleet.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use crate::connection_settings::{CaSource, SettingsHeader};

/// A custom capability, and the receiver of its messages.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CustomCapability {
    /// The name of the capability: a reverse domain name with an optional
    /// version, such as `com.example.pause/v2`. At most 128 characters.
    #[schemars(length(min = 1, max = 128))]
    #[x_kube(validation = Rule::new("self.matches('^[A-Za-z0-9_-]+([.][A-Za-z0-9_-]+)+(/[A-Za-z0-9._-]+)?$')")
        .message("capability: must be a reverse domain name such as com.example.pause or com.example.pause/v2"))]
    pub capability: String,
    /// The HTTP server that gets the messages of members as CloudEvents. If a
    /// delivery fails, the fleet gets the event `SinkFailed`. If this field is
    /// absent, the operator ignores the messages of members, but clients can
    /// still send messages to them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sink: Option<SinkSpec>,
}

/// An HTTP server that receives CloudEvents.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("self.url.startsWith('https://') || (!has(self.caFrom) && (!has(self.headers) || self.headers.all(header, !has(header.valueFrom))))")
    .message("sink: caFrom and headers from Secrets require an https URL"))]
pub struct SinkSpec {
    /// The `http` or `https` URL, of at most 2048 characters. The operator's
    /// flag `--sink-hosts` must allow the host. By default, it allows none.
    #[schemars(length(min = 1, max = 2048))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^/?#@[:space:]]+(/[^#[:space:]]*)?$')")
        .message("url: must be an http or https URL such as http://discovery.telemetry.svc/events, without user or fragment"))]
    pub url: String,
    /// The CA certificates that verify the sink, in PEM format, at most
    /// 256 KiB.
    /// Default: those of the operator's system; its image contains none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_from: Option<CaSource>,
    /// Additional headers of each request, at most 8. The sink gets them, not
    /// the agents. The operator reads changed values within 30 seconds.
    /// A value from a Secret may have at most 8 KiB.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub headers: Vec<SettingsHeader>,
}

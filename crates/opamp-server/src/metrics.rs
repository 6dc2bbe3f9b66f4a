//! The metrics of the listener. Every label has a fixed set of values.

use std::fmt::Write as _;

use prometheus_client::{
    encoding::{EncodeLabelValue, LabelValueEncoder},
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use super::connection::ConnectionTransport;

/// The name and the value of the only label of a family.
type Label<V> = [(&'static str, V); 1];
type Count<V> = Family<Label<V>, Counter>;

/// The metric families of the listener. Clones share the same values.
#[derive(Clone, Debug, Default)]
pub struct ListenerMetrics {
    /// Open connections. A connection counts as HTTP until it becomes a WebSocket.
    pub connections: Family<Label<ConnectionTransport>, Gauge>,
    /// Handshakes that wait for their turn.
    pub handshakes_waiting: Gauge,
    /// WebSocket handshakes, by outcome.
    pub handshakes: Count<HandshakeOutcome>,
    /// TLS handshakes in progress.
    pub tls_handshakes_open: Gauge,
    /// Finished TLS handshakes, by outcome.
    pub tls_handshakes: Count<TlsOutcome>,
    /// 1 if the listener uses TLS, 0 if it uses plain text.
    pub listener_tls: Gauge,
    /// When the server's certificate expires, in seconds since 1970. 0 if there is no certificate.
    pub server_certificate_not_after: Gauge,
    /// Server certificates that the listener could not use.
    pub server_certificate_failures: Counter,
    /// Missing or invalid PROXY headers.
    pub proxy_header_errors: Counter,
    /// HTTP responses by status code, including rejected handshakes.
    pub responses: Count<u16>,
    /// OpAMP messages received.
    pub messages_received: Count<ConnectionTransport>,
    /// OpAMP messages sent.
    pub messages_sent: Count<ConnectionTransport>,
    /// Bytes received: all bytes of WebSockets, and the bodies of HTTP requests before decompression.
    pub bytes_received: Count<ConnectionTransport>,
    /// Bytes sent: the OpAMP messages on WebSockets, and the bodies of HTTP responses.
    pub bytes_sent: Count<ConnectionTransport>,
    /// Protocol violations, by row of the conformance matrix.
    pub violations: Count<&'static str>,
    /// Closed WebSockets, by cause.
    pub closes: Count<&'static str>,
    /// HTTP connections that the server closed because of a timeout, or because of the connection limit.
    pub timeouts: Counter,
    /// `OpAMP-Instance-UID` headers that differ from the instance UID of the message (AMB-16).
    pub uid_header_mismatches: Counter,
    /// Connections that the server could not accept, usually because of a lack of file descriptors.
    pub accept_errors: Counter,
}

/// The outcome of a WebSocket handshake.
#[derive(Clone, Copy, Debug, EncodeLabelValue, Eq, Hash, PartialEq)]
pub enum HandshakeOutcome {
    /// Status 101: the WebSocket is open.
    Opened,
    /// The request is not a valid handshake.
    Malformed,
    /// Status 401.
    Unauthorized,
    /// Status 429.
    TooManyFailures,
    /// Status 503: authentication is currently not possible.
    Unavailable,
    /// Status 503: too many connections.
    TooManyConnections,
    /// Status 503: too many handshakes are waiting.
    QueueFull,
    /// Status 503: too many WebSockets have not reported yet.
    TooManyUnreported,
    /// Status 503: the server shuts down.
    Draining,
}

/// The outcome of a TLS handshake.
#[derive(Clone, Copy, Debug, EncodeLabelValue, Eq, Hash, PartialEq)]
pub enum TlsOutcome {
    /// A successful full handshake.
    Full,
    /// A successful resumption of an earlier session.
    Resumed,
    /// The server rejected the client's certificate.
    CertificateRefused,
    /// The client aborted the handshake, usually because it does not trust the server's certificate.
    RefusedByPeer,
    /// The client supports only versions or algorithms that are too old or too weak.
    Incompatible,
    /// The client sent plain HTTP.
    PlainHttp,
    /// The client did not send TLS, or violated its rules.
    Malformed,
    /// The handshake was not finished in time.
    TooSlow,
    /// The connection ended during the handshake.
    Lost,
}

impl EncodeLabelValue for ConnectionTransport {
    fn encode(&self, encoder: &mut LabelValueEncoder) -> Result<(), std::fmt::Error> {
        encoder.write_str(&self.to_string().to_lowercase())
    }
}

impl ListenerMetrics {
    /// Creates the metrics and adds them to `registry` with the prefix `opamp_operator_`.
    #[must_use]
    pub fn register(registry: &mut Registry) -> Self {
        let result = Self::default();
        let metrics = result.clone();
        let registry = registry.sub_registry_with_prefix("opamp_operator");
        registry.register("connections", "Open connections", metrics.connections);
        registry.register("handshakes_waiting", "Waiting WebSocket handshakes", metrics.handshakes_waiting);
        registry.register("handshakes", "WebSocket handshakes by outcome", metrics.handshakes);
        registry.register("http_responses", "HTTP responses by status code", metrics.responses);
        registry.register("messages_received", "OpAMP messages received", metrics.messages_received);
        registry.register("messages_sent", "OpAMP messages sent", metrics.messages_sent);
        registry.register("received_bytes", "Bytes received from agents", metrics.bytes_received);
        registry.register("sent_bytes", "Bytes sent to agents", metrics.bytes_sent);
        registry.register("violations", "Protocol violations by rule", metrics.violations);
        registry.register("websocket_closes", "Closed WebSockets by cause", metrics.closes);
        registry.register("http_timeouts", "HTTP connections that timed out or were evicted", metrics.timeouts);
        registry.register("uid_header_mismatches", "Wrong OpAMP-Instance-UID headers", metrics.uid_header_mismatches);
        registry.register("accept_errors", "Failed attempts to accept a connection", metrics.accept_errors);
        registry.register("tls_handshakes_open", "TLS handshakes in progress", metrics.tls_handshakes_open);
        registry.register("tls_handshakes", "TLS handshakes by outcome", metrics.tls_handshakes);
        registry.register("listener_tls", "1 if the listener uses TLS, 0 otherwise", metrics.listener_tls);
        registry.register(
            "server_certificate_not_after_seconds",
            "Expiry of the listener's certificate as a Unix timestamp in seconds",
            metrics.server_certificate_not_after,
        );
        registry.register(
            "server_certificate_failures",
            "Invalid certificates for the listener",
            metrics.server_certificate_failures,
        );
        registry.register("proxy_header_errors", "Missing or invalid PROXY headers", metrics.proxy_header_errors);
        result
    }

    /// Counts an open connection until the result is dropped.
    pub(super) fn count_connection(&self, transport: ConnectionTransport) -> GaugeGuard {
        GaugeGuard::new(&self.connections.get_or_create_owned(&[("transport", transport)]))
    }

    /// Returns how many TLS handshakes had this outcome.
    #[cfg(test)]
    pub(super) fn tls_handshake_count(&self, outcome: TlsOutcome) -> u64 {
        self.tls_handshakes.get_or_create(&[("outcome", outcome)]).get()
    }

    pub(super) fn record_handshake(&self, outcome: HandshakeOutcome) {
        self.handshakes.get_or_create(&[("outcome", outcome)]).inc();
    }

    pub(super) fn record_response(&self, code: u16) {
        self.responses.get_or_create(&[("code", code)]).inc();
    }

    /// Returns the counters of one transport.
    pub(super) fn traffic(&self, transport: ConnectionTransport) -> Traffic {
        let label = [("transport", transport)];
        Traffic {
            messages_received: self.messages_received.get_or_create_owned(&label),
            messages_sent: self.messages_sent.get_or_create_owned(&label),
            bytes_received: self.bytes_received.get_or_create_owned(&label),
            bytes_sent: self.bytes_sent.get_or_create_owned(&label),
        }
    }

    pub(super) fn record_violation(&self, rule: &'static str) {
        self.violations.get_or_create(&[("rule", rule)]).inc();
    }
}

/// The counters of one transport. They are looked up only once, because every heartbeat increments all of them.
#[derive(Debug)]
pub(super) struct Traffic {
    pub(super) messages_received: Counter,
    pub(super) messages_sent: Counter,
    bytes_received: Counter,
    bytes_sent: Counter,
}

impl Traffic {
    pub(super) fn received(&self, bytes: usize) {
        self.bytes_received.inc_by(bytes as u64);
    }

    pub(super) fn sent(&self, bytes: usize) {
        self.bytes_sent.inc_by(bytes as u64);
    }
}

/// Decrements a gauge when it is dropped.
#[derive(Debug)]
pub(super) struct GaugeGuard(Gauge);

impl GaugeGuard {
    /// Increments the gauge.
    pub(super) fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn families_appear_with_prefix_and_labels() {
        let mut registry = Registry::default();
        let metrics = ListenerMetrics::register(&mut registry);
        let open = metrics.count_connection(ConnectionTransport::WebSocket);
        metrics.record_handshake(HandshakeOutcome::QueueFull);
        metrics.record_violation("WS-03");
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        for line in [
            "opamp_operator_connections{transport=\"websocket\"} 1",
            "opamp_operator_handshakes_total{outcome=\"QueueFull\"} 1",
            "opamp_operator_violations_total{rule=\"WS-03\"} 1",
        ] {
            assert!(text.contains(line), "{line} in\n{text}");
        }
        drop(open);
        text.clear();
        encode(&mut text, &registry).unwrap();
        assert!(text.contains("opamp_operator_connections{transport=\"websocket\"} 0"), "{text}");
    }
}

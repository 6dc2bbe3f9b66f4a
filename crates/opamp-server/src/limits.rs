//! The limits and rates that the user of a listener can choose. Fixed ones are constants beside their code.

use std::time::Duration;

use opamp::memory::MemoryBudget;

/// The limits of a listener. The defaults suit one replica with 10,000 agents, 1 GiB of memory and peers that
/// may be hostile.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Open WebSockets. Default 15,000: the 10,000 agents of one replica, and half as many that reconnect from a failed
    /// replica. Further handshakes get 503. Other connections share the remaining slots and 256 more. If all are in
    /// use, the server closes the connection whose last valid request is the oldest. [`Self::within_descriptors`]
    /// lowers this limit.
    pub connections: usize,
    /// WebSocket handshakes per second. Default 1,000: each new connection costs a full report and a status patch, so
    /// 10,000 agents that return together are spread over 10 s. opamp-go clients wait longer than that for the 101
    /// response.
    pub handshakes_per_second: u32,
    /// WebSocket handshakes that wait for their turn. Default 10,000: what [`Self::handshakes_per_second`] serves
    /// within [`Self::handshake_wait`]. Clients share the places of the queue fairly. Further handshakes get 503
    /// and `Retry-After`.
    pub handshake_queue: usize,
    /// Time that a handshake may wait for its turn. Default 10 s: common clients abort a handshake after 30 s or more.
    pub handshake_wait: Duration,
    /// Open WebSockets that have not reported yet. Default 2,000: two seconds of [`Self::handshakes_per_second`].
    /// Honest agents report within a round trip (CONN-02), so only idle sockets reach this limit.
    pub unreported: usize,
    /// Time for the first report on a WebSocket. Default 30 s: the interval at which agents report anyway.
    pub report_timeout: Duration,
    /// Time for the TLS handshake, including the wait for its first byte. Default 10 s, as for the head of a request:
    /// it needs at most three round trips, and a slower client occupies one of [`Self::connections`].
    pub tls_timeout: Duration,
    /// Time for the head of a request, from its first byte, and for the first byte of a connection. Default 10 s:
    /// several round trips to the far side of the world.
    pub head_timeout: Duration,
    /// Time for authentication. Default 5 s: the API server, which may be involved, answers within 2 s even when it is
    /// slow. The client must get a 503 before it gives up.
    pub authentication_timeout: Duration,
    /// Time for the body of a request or a WebSocket message, from its first to its last byte. Default 60 s: the
    /// largest message over a line with 0.6 Mbit/s.
    pub body_timeout: Duration,
    /// Time that a connection may be idle between requests. Applies only to clients with an accepted request. Default
    /// 11 min: agents poll every 30 s by default (HTTP-04), some every few minutes. The value is deliberately not
    /// round: if the server closes the connection while the next poll is on its way, the agent logs an error.
    pub keep_alive: Duration,
    /// Bytes of one message, both before and after decompression. Default 4 MiB: a hundred times a typical full report.
    /// The main branch of the specification mentions 64 MiB (AMB-22).
    pub message_bytes: usize,
    /// The budget from which authenticated clients pay for their connections and messages. Default 512 MiB.
    pub memory: MemoryBudget,
    /// Connections that have begun a TLS handshake or a request, and are not authenticated yet. No client pays for
    /// them, and each can take [`Self::UNAUTHENTICATED_BYTES`]. Default 3,000. Above that, the server closes the
    /// oldest.
    pub unauthenticated: usize,
    /// Messages per second from one connection, including rejected requests. Default 500, which costs about one percent
    /// of a core. Further messages wait in the peer's socket. Each 4 KiB of a message counts as one more message.
    pub messages_per_second: u32,
    /// Messages that a connection may send at once above its rate. Default 2,000: when a configuration changes, a
    /// gateway with 1,000 agents sends two messages for each, a report and a status.
    pub message_burst: u32,
    /// Silence after which the server pings a WebSocket. Default 30 s: below the idle timeouts of common proxies and
    /// load balancers (60 s and more), so the pings also keep the connection of a silent agent open.
    pub ping_after: Duration,
    /// Time for the answer to that ping. Default 20 s: several TCP retransmissions.
    pub pong_timeout: Duration,
    /// Time that a peer may read nothing while the server sends. Default 10 s: the peer has a full receive window and
    /// does not read it, so its answers would be out of date. A whole HTTP response has [`Self::keep_alive`].
    pub write_timeout: Duration,
    /// Time to wait for the peer's Close frame. Default 3 s: a round trip. opamp-go itself waits 5 s.
    pub close_timeout: Duration,
    /// WebSockets that the server closes per second during a drain. Default 500: half of the handshake rate of another
    /// replica. The rate is higher if the server could not close all WebSockets in time otherwise.
    pub drains_per_second: u32,
    /// Minimum value of `Retry-After`. Default 30 s, the shortest interval that the specification recommends (THR-05).
    pub retry_after: Duration,
    /// Maximum random time that is added to `Retry-After`, so that clients that were rejected together do not return
    /// together. Default 30 s: 10,000 agents then return at 333/s.
    pub retry_jitter: Duration,
}

impl Limits {
    /// The most that a connection needs before it is authenticated: the state of TLS, an incomplete record, and the
    /// buffers for the head of a request.
    pub const UNAUTHENTICATED_BYTES: usize = 64 << 10;
}

/// What a client pays for an idle WebSocket: its task, the state of TLS, and the buffers for short messages.
pub const WEBSOCKET_BYTES: usize = 12 << 10;

/// What a client pays for any other connection, besides the body of a request: its task, the buffers of hyper, and the
/// state of TLS.
pub const HTTP_CONNECTION_BYTES: usize = 40 << 10;

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 15_000,
            handshakes_per_second: 1_000,
            handshake_queue: 10_000,
            handshake_wait: Duration::from_secs(10),
            unreported: 2_000,
            report_timeout: Duration::from_secs(30),
            tls_timeout: Duration::from_secs(10),
            head_timeout: Duration::from_secs(10),
            authentication_timeout: Duration::from_secs(5),
            body_timeout: Duration::from_secs(60),
            keep_alive: Duration::from_secs(660),
            message_bytes: 4 << 20,
            memory: MemoryBudget::new(512 << 20),
            unauthenticated: 3_000,
            messages_per_second: 500,
            message_burst: 2_000,
            ping_after: Duration::from_secs(30),
            pong_timeout: Duration::from_secs(20),
            write_timeout: Duration::from_secs(10),
            close_timeout: Duration::from_secs(3),
            drains_per_second: 500,
            retry_after: Duration::from_secs(30),
            retry_jitter: Duration::from_secs(30),
        }
    }
}

/// Returns how many messages a message of `bytes` bytes counts as: decoding a large message takes as long as decoding
/// many small ones.
pub fn message_cost(bytes: usize) -> u32 {
    u32::try_from(1 + bytes / (4 << 10)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_cost_grows_with_its_size() {
        for (bytes, cost) in [(0, 1), (4_095, 1), (4_096, 2), (4 << 20, 1_025)] {
            assert_eq!(message_cost(bytes), cost, "{bytes} bytes");
        }
    }
}

//! Protocol violations and the server's responses to them.

use std::time::{Duration, Instant};

/// A violation of a protocol rule. The server sends the error text to the peer. The text contains nothing from the
/// message except numbers and field names of the schema (ERR-03).
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Violation {
    /// The WebSocket message is empty or ends within its header.
    #[error("message header missing or truncated: a WebSocket message begins with the varint 0")]
    HeaderMissing,
    /// The header has a reserved value, or more than 10 bytes.
    #[error("message header is not 0: no other value is defined")]
    HeaderNotZero,
    /// The peer sent a text frame.
    #[error("text message refused: OpAMP messages must be binary")]
    NotBinary,
    /// The payload is not a valid `AgentToServer`.
    #[error("not a valid AgentToServer: {detail}")]
    Undecodable {
        /// The decoder's error message, truncated. It names fields of the schema.
        detail: String,
    },
    /// The lists and maps of the message would need too much memory (AMB-22).
    #[error("the message has too many elements in lists and maps: they need more than {limit} bytes when decoded")]
    TooManyElements {
        /// Maximum memory in bytes.
        limit: usize,
    },
    /// The payload is empty. That is valid protobuf, but the server cannot tell which agent sent it.
    #[error("instance_uid missing")]
    EmptyMessage,
    /// `instance_uid` has the wrong length.
    #[error("instance_uid has {length} bytes, it must have exactly 16")]
    UidLength {
        /// Length of `instance_uid` in bytes.
        length: usize,
    },
    /// The agent requests connection settings, but the request contains no certificate request.
    #[error("connection_settings_request.opamp has no certificate_request")]
    CertificateRequestMissing,
    /// The certificate request is too long.
    #[error("certificate_request.csr has {length} bytes, the limit is {limit}")]
    CertificateRequestTooLarge {
        /// Length of the request in bytes.
        length: usize,
        /// Maximum length in bytes.
        limit: usize,
    },
}

impl Violation {
    /// Returns the violated rule: its ID in the conformance matrix, which is also the metric label.
    #[must_use]
    pub fn rule(&self) -> &'static str {
        match self {
            Self::HeaderNotZero => "WS-03",
            Self::HeaderMissing => "WS-04",
            Self::NotBinary => "WS-01",
            Self::Undecodable { .. } => "ERR-01",
            Self::TooManyElements { .. } => "AMB-22",
            Self::EmptyMessage => "AMB-17",
            Self::UidLength { .. } => "A2S-02",
            Self::CertificateRequestMissing => "CSR-02",
            Self::CertificateRequestTooLarge { .. } => "CSR-03",
        }
    }
}

/// Counts the violations on one WebSocket. Each one gets an error response. A single invalid message does not end an
/// agent's session, but repeated violations do (AMB-19).
#[derive(Clone, Copy, Debug, Default)]
pub struct ViolationCounter {
    count: u32,
    since: Option<Instant>,
}

impl ViolationCounter {
    /// The server closes the connection after this many violations within [`Self::WINDOW`].
    pub const LIMIT: u32 = 10;
    /// The period in which violations are counted.
    pub const WINDOW: Duration = Duration::from_secs(60);

    /// Counts a violation. Returns whether the server must close the connection after the error response.
    #[must_use]
    pub fn record(&mut self, now: Instant) -> bool {
        match self.since {
            Some(since) if now.saturating_duration_since(since) < Self::WINDOW => self.count += 1,
            Some(_) | None => (self.count, self.since) = (1, Some(now)),
        }
        self.count >= Self::LIMIT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_violation_names_its_cause_and_rule() {
        for (violation, rule, text) in [
            (Violation::HeaderMissing, "WS-04", "header missing"),
            (Violation::HeaderNotZero, "WS-03", "header is not 0"),
            (Violation::NotBinary, "WS-01", "binary"),
            (Violation::TooManyElements { limit: 1234 }, "AMB-22", "1234"),
            (Violation::Undecodable { detail: "AgentToServer.flags".into() }, "ERR-01", "AgentToServer.flags"),
            (Violation::EmptyMessage, "AMB-17", "instance_uid missing"),
            (Violation::UidLength { length: 15 }, "A2S-02", "has 15 bytes"),
            (Violation::CertificateRequestMissing, "CSR-02", "no certificate_request"),
            (Violation::CertificateRequestTooLarge { length: 20_000, limit: 16_384 }, "CSR-03", "limit is 16384"),
        ] {
            assert_eq!(violation.rule(), rule);
            assert!(violation.to_string().contains(text), "{violation}");
        }
    }

    #[test]
    fn tenth_violation_within_a_minute_closes_the_connection() {
        // AMB-19
        let begin = Instant::now();
        let mut violations = ViolationCounter::default();
        for second in 0..9 {
            assert!(!violations.record(begin + Duration::from_secs(second)), "violation {}", second + 1);
        }
        assert!(violations.record(begin + Duration::from_secs(59)));
        assert!(!violations.record(begin + Duration::from_secs(120)), "a new minute");
    }
}

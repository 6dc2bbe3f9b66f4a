//! The audit log: one line for each access decision, in a stable format.
//!
//! Lines have the target `crate::audit`, the level info and the message `access`. Every line has every field;
//! fields that do not apply are empty. Except for the instance UID, no value comes from what an agent reports about
//! itself.

use std::{
    net::{IpAddr, SocketAddr},
    time::Instant,
};

use opamp::InstanceUid;
use opamp_operator_api::identity::{Identity, network_of};

use crate::log_limiter;

/// The result of an access decision.
#[derive(Clone, Copy, Debug, Eq, PartialEq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum AccessOutcome {
    /// The agent was admitted.
    Granted,
    /// The agent was refused.
    Refused,
    /// A connected agent lost its access.
    Disconnected,
    /// The agent was given another `instance_uid`.
    Reidentified,
    /// The agent waits for manual approval.
    #[strum(serialize = "pending")]
    PendingApproval,
}

/// An access decision, with all fields of its audit line.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AccessDecision {
    /// The result.
    pub outcome: AccessOutcome,
    /// The method of the credential: a value of `enrollment.methods`, or `Unknown`.
    pub method: &'static str,
    /// The identity of the agent, if known.
    pub identity: Option<Identity>,
    /// Namespace and name of the fleet, if the decision concerns one.
    pub fleet: Option<(String, String)>,
    /// The instance UID of the agent, if known.
    pub uid: Option<InstanceUid>,
    /// The remote address.
    pub remote: SocketAddr,
    /// The reason, as one fixed word.
    pub reason: &'static str,
}

/// Writes the audit line of a decision.
pub fn record(access: &AccessDecision) {
    write(access, 1);
}

fn write(access: &AccessDecision, count: u64) {
    let AccessDecision { outcome, method, identity, fleet, uid, remote, reason } = access;
    let (namespace, fleet) = fleet.as_ref().map_or(("", ""), |(namespace, fleet)| (namespace, fleet));
    let identity = identity.as_ref().map(Identity::to_string).unwrap_or_default();
    let uid = uid.map(|uid| uid.to_string()).unwrap_or_default();
    let outcome: &str = outcome.into();
    tracing::info!(target: "opamp_operator::audit", outcome, method, identity, namespace, fleet, uid, %remote, reason, count, "access");
}

/// Limits the audit lines for decisions that peers can trigger at any rate, such as refusals. Writes one line every ten
/// seconds for each address and reason, with a count, so that guessing cannot fill the disk or hide other lines.
#[derive(Debug, Default)]
pub struct AccessAuditLog(log_limiter::LogLimiter<(IpAddr, &'static str), AccessDecision>);

impl AccessAuditLog {
    /// Records a refusal, or another decision that a peer can trigger at any rate.
    pub fn refused(&self, access: &AccessDecision, now: Instant) {
        if let Some(count) = self.take(access, now) {
            write(access, count);
        }
    }

    /// Writes the suppressed decisions whose interval has passed. Call this every few seconds.
    pub fn sweep(&self, now: Instant) {
        for (access, count) in self.0.take_suppressed(now) {
            write(&access, count);
        }
    }

    fn take(&self, access: &AccessDecision, now: Instant) -> Option<u64> {
        self.0.record((network_of(access.remote.ip()), access.reason), access, now)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::{
        authentication::tests::CapturedLog,
        log_limiter::{INTERVAL, MAX_KINDS},
    };

    fn refusal(address: [u8; 4], reason: &'static str) -> AccessDecision {
        AccessDecision {
            outcome: AccessOutcome::Refused,
            method: "EnrollmentToken",
            identity: None,
            fleet: None,
            uid: None,
            remote: (address, 4711).into(),
            reason,
        }
    }

    #[test]
    fn every_line_has_every_field() {
        let (lines, _listening) = CapturedLog::capture();
        record(&refusal([192, 0, 2, 1], "UnknownToken"));
        record(&AccessDecision {
            outcome: AccessOutcome::Granted,
            identity: Identity::parse("token:telemetry/*"),
            fleet: Some(("telemetry".into(), "edge".into())),
            uid: InstanceUid::from_name("0190a5c4-7e2f-7cc0-8000-000000000001"),
            ..refusal([192, 0, 2, 1], "Joined")
        });
        let expected = [
            json!({"message": "access", "outcome": "refused", "method": "EnrollmentToken", "identity": "",
                "namespace": "", "fleet": "", "uid": "", "remote": "192.0.2.1:4711", "reason": "UnknownToken", "count": 1}),
            json!({"message": "access", "outcome": "granted", "method": "EnrollmentToken",
                "identity": "token:telemetry/*", "namespace": "telemetry", "fleet": "edge",
                "uid": "0190a5c4-7e2f-7cc0-8000-000000000001", "remote": "192.0.2.1:4711", "reason": "Joined", "count": 1}),
        ];
        let found = lines.all();
        for (found, expected) in found.iter().zip(&expected) {
            assert_eq!((&found["fields"], &found["target"]), (expected, &json!("opamp_operator::audit")));
            assert_eq!(found["level"], "INFO");
        }
        assert_eq!(found.len(), 2);
    }

    #[test]
    fn access_audit_log_reports_repeated_refusals_once_per_10_seconds() {
        let (log, start) = (AccessAuditLog::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        let (guess, other) = (refusal([192, 0, 2, 1], "UnknownToken"), refusal([192, 0, 2, 2], "UnknownToken"));
        for (second, access, expected) in [
            (0, &guess, Some(1)),
            (1, &guess, None),
            (2, &other, Some(1)),
            (3, &refusal([192, 0, 2, 1], "Expired"), Some(1)),
            (9, &guess, None),
            (10, &guess, Some(3)),
            (11, &guess, None),
        ] {
            assert_eq!(log.take(access, at(second)), expected, "after {second} s");
        }
        assert_eq!(log.0.take_suppressed(at(19)), [], "the line of this address is not yet due");
        assert_eq!(log.0.take_suppressed(at(20)), [(guess, 1)]);
        assert!(log.0.is_empty());
    }

    #[test]
    fn refusals_beyond_the_address_limit_share_one_audit_line() {
        let (log, now) = (AccessAuditLog::default(), Instant::now());
        let lines = (0..5_000_u32)
            .filter_map(|number| log.take(&refusal((0x0a00_0000 + number).to_be_bytes(), "UnknownToken"), now));
        assert_eq!(lines.count(), MAX_KINDS + 1);
        let left_over: u64 = log.0.take_suppressed(now + INTERVAL).into_iter().map(|(_, count)| count).sum();
        assert_eq!(left_over, 5_000 - 1_001);
    }
}

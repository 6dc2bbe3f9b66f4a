//! The audit log of certificates: one line for each decision about who gets a certificate, in a stable format.
//!
//! Lines have the target `crate::audit`, the level info and the message `certificate`. Every line has every
//! field. Fields that do not apply are empty. No line contains a key or a CSR.

use std::time::Instant;

use jiff::Timestamp;
use opamp::InstanceUid;

use super::{
    certificate_secret::{AgentCertificate, CertificateHolder, Signer},
    serial::Serial,
};
use crate::log_limiter;

/// A decision about who gets a certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CertificateDecision {
    /// The issuer, as in `enrollment.certificates.issuer`. `None` if no issuer was asked.
    pub issuer: Option<&'static str>,
    /// The agent and fleet that the certificate is for.
    pub holder: CertificateHolder,
    /// The serial number and expiry time of the certificate, or why the request was refused. The agent and its object
    /// get the same text.
    pub result: Result<(Serial, Timestamp), String>,
}

impl CertificateDecision {
    /// Returns the decision in a Secret, or `None` while its request has no answer.
    pub fn from_secret(certificate: &AgentCertificate, signer: Option<Signer>) -> Option<Self> {
        let result = match (&certificate.refusal, &certificate.issued) {
            (Some(refusal), _) => Err(refusal.reason.clone()),
            (None, Some(bundle)) if !certificate.needs_answer() => {
                Ok((bundle.certificate.serial.clone(), bundle.certificate.not_after))
            }
            (None, _) => return None,
        };
        Some(Self { issuer: signer.map(Signer::label), holder: certificate.holder(), result })
    }

    /// Returns the refusal of a request for which no issuer was asked.
    pub fn refusal(holder: CertificateHolder, why: &str) -> Self {
        Self { issuer: None, holder, result: Err(why.to_owned()) }
    }
}

/// Writes the line for a decision that was made `count` times.
pub fn record(decision: &CertificateDecision, count: u64) {
    let CertificateDecision { issuer, holder: CertificateHolder { agent, namespace, fleet }, result } = decision;
    let issuer = issuer.unwrap_or_default();
    let (outcome, serial, not_after, reason) = match result {
        Ok((serial, not_after)) => ("issued", serial.to_string(), not_after.to_string(), ""),
        Err(reason) => ("refused", String::new(), String::new(), reason.as_str()),
    };
    tracing::info!(
        target: "opamp_operator::audit",
        outcome, issuer, namespace, fleet, uid = %agent, serial, not_after, reason, count, "certificate"
    );
}

/// Writes lines for requests that a replica refuses. Each agent gets at most one line in ten seconds, with the number
/// of refusals since the last line, so that an agent that repeats its request cannot fill the disk.
#[derive(Debug, Default)]
pub struct CertificateAuditLog(log_limiter::LogLimiter<InstanceUid, CertificateDecision>);

impl CertificateAuditLog {
    /// Records that a request was refused.
    pub fn refused(&self, decision: &CertificateDecision, now: Instant) {
        if let Some(count) = self.0.record(decision.holder.agent, decision, now) {
            record(decision, count);
        }
    }

    /// Writes the suppressed lines that no later line would report. Call this every few seconds.
    pub fn flush(&self, now: Instant) {
        for (decision, count) in self.0.take_suppressed(now) {
            record(&decision, count);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use parking_lot::Mutex;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        certificates::{
            key::{PrivateKey, PublicKey},
            tests::{
                at, authority,
                certificate_secret::{holder, patched, request},
                issue, uid,
            },
        },
        log_limiter::MAX_KINDS,
    };

    #[test]
    fn audit_decision_exists_only_for_answered_requests() {
        let (key, pair) = PrivateKey::generate().unwrap();
        let issued = authority().issue_agent(
            &holder(1).agent_name("c"),
            &PublicKey::of(&pair).unwrap(),
            Duration::from_secs(600),
            at(0),
        );
        let granted = holder(1).issued_secret(&key, &key.id().unwrap(), &issued.unwrap());
        let asked = holder(1).request_secret(&request(1));
        let read = |secret: &_| AgentCertificate::read(secret).unwrap();
        let refused = read(&patched(&asked, &read(&asked).refusal_patch("the agent is denied", at(5))));
        let outcome = |certificate: &AgentCertificate| {
            CertificateDecision::from_secret(certificate, None).map(|it| it.result.map(|_| ()))
        };
        assert_eq!(outcome(&read(&asked)), None);
        assert_eq!(outcome(&refused), Some(Err("the agent is denied".into())));
        assert_eq!(outcome(&read(&granted)), Some(Ok(())));
    }

    #[test]
    fn every_line_has_every_field() {
        // With two subscribers, tracing asks both about each call site, whichever thread reaches it first.
        let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default());
        let lines = Arc::new(Mutex::new(Vec::new()));
        let written = Arc::clone(&lines);
        let subscriber =
            tracing_subscriber::fmt().json().without_time().with_writer(move || Written(Arc::clone(&written)));
        let issued = issue(&authority(), 0).unwrap();
        tracing::subscriber::with_default(subscriber.finish(), || {
            record(
                &CertificateDecision {
                    issuer: Some(Signer::Operator.label()),
                    holder: holder(1),
                    result: Ok((issued.serial.clone(), issued.not_after)),
                },
                1,
            );
            record(
                &CertificateDecision::refusal(holder(2), "the certificate request is not signed with its own key"),
                3,
            );
        });
        let text = String::from_utf8(lines.lock().clone()).unwrap();
        let expected = [
            json!({"message": "certificate", "outcome": "issued", "issuer": "Internal", "namespace": "telemetry",
                "fleet": "edge", "uid": uid(1).to_string(), "serial": issued.serial.to_string(),
                "not_after": issued.not_after.to_string(), "reason": "", "count": 1}),
            json!({"message": "certificate", "outcome": "refused", "issuer": "", "namespace": "telemetry",
                "fleet": "edge", "uid": uid(2).to_string(), "serial": "", "not_after": "",
                "reason": "the certificate request is not signed with its own key", "count": 3}),
        ];
        let found: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        for (found, expected) in found.iter().zip(&expected) {
            assert_eq!((&found["fields"], &found["target"]), (expected, &json!("opamp_operator::audit")));
            assert_eq!(found["level"], "INFO");
        }
        assert_eq!(found.len(), 2);
    }

    struct Written(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for Written {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn audit_log_reports_repeated_decisions_once_per_10_seconds() {
        let (log, start) = (CertificateAuditLog::default(), Instant::now());
        let decision = CertificateDecision::refusal(holder(1), "no");
        for (second, agent, expected) in [
            (0, 1, Some(1)),
            (1, 1, None),
            (1, 2, Some(1)),
            (9, 1, None),
            (10, 1, Some(3)),
            (11, 1, None),
            (21, 1, Some(2)),
        ] {
            let count = log.0.record(uid(agent), &decision, start + Duration::from_secs(second));
            assert_eq!(count, expected, "agent {agent} after {second} s");
        }
        let _ = log.0.take_suppressed(start + Duration::from_secs(40));
        let many = (0..5_000)
            .filter_map(|_| log.0.record(InstanceUid::generate(), &decision, start + Duration::from_secs(40)));
        assert_eq!(many.count(), MAX_KINDS + 1);
    }
}

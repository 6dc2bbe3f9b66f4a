//! Audit lines: one for each decision, and none while nothing changes.

use std::time::Duration;

use opamp::{
    InstanceUid,
    messages::{AgentToServer, AgentToServerFlags},
};

use super::{
    credentials::{decide, edge, issued_to, manual, next_year, token},
    harness::{Agent, Replica, WRITE_DELAY, advance, new_uid},
};
use crate::authentication::{audit::AccessOutcome, tests::CapturedLog};

const SHORT: [&str; 3] = ["outcome", "fleet", "reason"];

fn audit_line(outcome: AccessOutcome, rest: &str) -> String {
    format!("{} {rest}", <&str>::from(outcome))
}

#[tokio::test(start_paused = true)]
async fn audit_log_contains_one_line_per_access_decision() {
    let (lines, _listening) = CapturedLog::capture();
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    socket.send_one(&agent.heartbeat());
    assert_eq!(lines.take_audit_fields(&SHORT), ["granted  "], "it has not sent its description");
    socket.send_one(&agent.report());
    let fields = ["outcome", "method", "identity", "namespace", "fleet", "uid", "remote", "reason"];
    let line = format!("granted EnrollmentToken token:telemetry/edge telemetry edge {} 10.0.0.7:40000 ", agent.uid);
    assert_eq!(lines.take_audit_fields(&fields), [line]);
    socket.send_one(&agent.heartbeat());
    replica.settled().await;
    replica.publish(vec![]);
    advance(WRITE_DELAY).await;
    replica.publish(vec![edge()]);
    advance(WRITE_DELAY).await;
    assert_eq!(lines.take_audit_fields(&SHORT), [""; 0], "nothing was decided");
    replica.publish(vec![manual()]);
    advance(WRITE_DELAY).await;
    assert_eq!(lines.take_audit_fields(&SHORT), [audit_line(AccessOutcome::PendingApproval, "edge PendingApproval")]);
    replica.settled().await;
    decide(&replica, agent.uid, "Approved");
    advance(WRITE_DELAY).await;
    assert_eq!(lines.take_audit_fields(&SHORT), ["granted edge Approved"]);
    let own = replica.open_by(&issued_to(agent.uid, 1, next_year()));
    own.send_one(&agent.report());
    assert_eq!(
        lines.take_audit_fields(&["outcome", "identity"]),
        [format!("granted certificate:telemetry/edge/{}", agent.uid)]
    );
    decide(&replica, agent.uid, "Revoked");
    advance(WRITE_DELAY).await;
    for _ in 0..3 {
        own.send_one(&agent.heartbeat());
    }
    assert_eq!(
        lines.take_audit_fields(&SHORT),
        [audit_line(AccessOutcome::Disconnected, "edge Revoked"), audit_line(AccessOutcome::Refused, " Revoked")]
    );
}

#[tokio::test(start_paused = true)]
async fn polling_agent_is_logged_once_per_credential() {
    let replica = Replica::alone(vec![edge()]);
    let mut agent = Agent::new();
    let certificate = issued_to(agent.uid, 1, next_year());
    let (lines, _listening) = CapturedLog::capture();
    for principal in [&token(), &token(), &certificate, &certificate] {
        replica.poll_by(principal, &agent.report());
        advance(Duration::from_secs(30)).await;
    }
    let expected = ["EnrollmentToken", "ClientCertificate"].map(|method| format!("granted {method}"));
    assert_eq!(lines.take_audit_fields(&["outcome", "method"]), expected);
}

#[tokio::test(start_paused = true)]
async fn audit_log_contains_the_reason_for_a_new_instance_uid() {
    let replica = Replica::alone(vec![edge()]);
    let (older, newer, mut agent) = (replica.open_by(&token()), replica.open_by(&token()), Agent::new());
    let request_message =
        AgentToServer { flags: AgentToServerFlags::RequestInstanceUid as u64, ..Agent::new().report() };
    agent.join(&older);
    let (lines, _listening) = CapturedLog::capture();
    newer.send_one(&Agent::of(agent.uid).report());
    older.pong();
    assert!(newer.pushed().iter().any(|message| new_uid(message).is_some()));
    assert_eq!(lines.take_audit_fields(&SHORT), [audit_line(AccessOutcome::Reidentified, " Duplicate")]);
    let other = replica.open_by(&token());
    assert!(new_uid(&other.send_one(&request_message)).is_some());
    assert_eq!(lines.take_audit_fields(&SHORT), [audit_line(AccessOutcome::Reidentified, " Requested")]);
}

#[tokio::test(start_paused = true)]
async fn repeated_uid_requests_produce_one_audit_line() {
    let replica = Replica::alone(vec![edge()]);
    let socket = replica.open_by(&token());
    let (lines, _listening) = CapturedLog::capture();
    for _ in 0..500 {
        let request_message =
            AgentToServer { flags: AgentToServerFlags::RequestInstanceUid as u64, ..Agent::new().report() };
        assert!(new_uid(&socket.send_one(&request_message)).is_some());
    }
    let answers = lines.all().iter().filter(|line| line["level"] == "INFO").count();
    assert_eq!(answers, 1);
}

#[tokio::test(start_paused = true)]
async fn flood_of_unknown_uids_does_not_suppress_audit_lines() {
    let replica = Replica::alone(vec![edge()]);
    let (socket, mut agent) = (replica.open_by(&token()), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    decide(&replica, agent.uid, "Denied");
    advance(WRITE_DELAY).await;
    let thief = replica.open_by(&issued_to(InstanceUid::generate(), 1, next_year()));
    for _ in 0..11_000 {
        thief.send_one(&Agent::new().heartbeat());
    }
    let (lines, _listening) = CapturedLog::capture();
    replica.open_by(&token()).send_one(&agent.report());
    assert_eq!(lines.take_audit_fields(&["outcome", "uid", "reason"]), [format!("refused {} Denied", agent.uid)]);
}

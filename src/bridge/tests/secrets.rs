//! Agents quote their configuration in error messages. The operator redacts everything that came from a Secret.

use std::sync::Arc;

use opamp::{
    messages::{AgentToServer, ConnectionSettingsStatus, ConnectionSettingsStatuses, RemoteConfigStatuses as State},
    offers::OfferKind,
};
use opamp_operator_api::enrollment::Approval;
use opamp_operator_core::{
    fleets::FleetEntry,
    revisions::{credentials::Credentials, secret_redactor::SecretRedactor},
};

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, fleet, offered},
    settings::{able, about, by_token, plain, settings},
};

fn edge(secret: &str) -> Vec<opamp_operator_core::fleets::FleetEntry> {
    vec![fleet("telemetry", "edge").giving_secret(secret)]
}

/// Returns everything that was written to the API server.
fn everything(replica: &Replica) -> String {
    replica.server.list().iter().map(ToString::to_string).collect()
}

#[tokio::test(start_paused = true)]
async fn agent_errors_do_not_reveal_current_or_previous_secrets() {
    let replica = Replica::alone(edge("token: canary-one"));
    let (socket, mut agent) = (replica.open(), Agent::new());
    let mut hash = agent.join(&socket).expect("an offer");
    for (number, quoted) in ["canary-one", "canary-two", "canary-three"].into_iter().enumerate() {
        socket.send_one(&agent.about(&hash, State::Failed, &format!("{number}: bad token {quoted}")));
        socket.send_one(&agent.unhealthy(&format!("cannot log in with {quoted}")));
        replica.settled().await;
        let answers = everything(&replica);
        assert!(answers.contains("bad token [redacted]"), "{answers}");
        assert!(!answers.contains("canary"), "{answers}");
        // The next configuration follows at once, while the agent still reports errors about the previous one.
        let next = edge(&format!("token: {}", ["canary-two", "canary-three", "canary-four"][number]));
        replica.publish(rotated(&edge(&format!("token: {quoted}")), &next));
        let next = offered(&socket.due()[0]).expect("an offer");
        socket.send_one(&agent.about(&hash, State::Failed, &format!("late: {quoted}")));
        replica.settled().await;
        let answers = everything(&replica);
        assert!(answers.contains("late: [redacted]") && !answers.contains("canary"), "{answers}");
        hash = next;
    }
}

#[tokio::test(start_paused = true)]
async fn connection_settings_errors_are_redacted() {
    let replica = Replica::alone(edge("token: canary-one"));
    let (socket, mut agent) = (replica.open(), Agent::new());
    let hash = agent.join(&socket).expect("an offer");
    let mut error_text = agent.report_of(&hash, State::Applied);
    let error_message = "bad token canary-one".into();
    error_text.connection_settings_status =
        Some(ConnectionSettingsStatus { error_message, ..ConnectionSettingsStatus::default() });
    socket.send_one(&error_text);
    let kept = replica
        .bridge
        .agents
        .inspect(agent.uid, |state| state.session.record().offers[OfferKind::ConnectionSettings].report.clone());
    assert_eq!(kept.flatten().expect("a status").error, "bad token [redacted]");
}

#[tokio::test(start_paused = true)]
async fn first_error_after_a_restart_is_redacted() {
    let replica = Replica::alone(edge("token: canary-one"));
    let mut agent = Agent::new();
    let hash = agent.join(&replica.open()).expect("an offer");
    replica.settled().await;
    let server = replica.server.clone();
    replica.kill();
    let replica = Replica::with(server, ("opamp-operator-0", "second"), edge("token: canary-one"));
    let mut error_text = agent.report_of(&hash, State::Failed);
    error_text.remote_config_status.as_mut().expect("a status").error_message = "bad token canary-one".into();
    replica.open().send_one(&error_text);
    replica.settled().await;
    let answers = everything(&replica);
    assert!(answers.contains("bad token [redacted]") && !answers.contains("canary"), "{answers}");
}

#[tokio::test(start_paused = true)]
async fn previous_secrets_are_redacted_after_an_agent_reconnects() {
    let replica = Replica::alone(edge("token: canary-one"));
    let (socket, mut agent) = (replica.open(), Agent::new());
    let hash = agent.join(&socket).expect("an offer");
    socket.close();
    replica.settled().await;
    replica.publish(rotated(&edge("token: canary-one"), &edge("token: canary-two")));
    replica.settled().await;
    replica.open().send_one(&agent.about(&hash, State::Failed, "bad token canary-one"));
    replica.settled().await;
    let answers = everything(&replica);
    assert!(answers.contains("bad token [redacted]") && !answers.contains("canary"), "{answers}");
}

/// Returns a fleet after a rotation: the leader has added the previous secrets to its credentials.
fn rotated(previous: &[FleetEntry], next: &[FleetEntry]) -> Vec<FleetEntry> {
    let texts: Vec<String> = previous[0].redactors().flat_map(SecretRedactor::patterns).map(Into::into).collect();
    let credentials = Credentials::default().with_missing_from(&next[0].credentials.clone().unwrap_or_default());
    let credentials = Some(Arc::new(credentials.redacting(&texts, None)));
    vec![FleetEntry { credentials, ..next[0].clone() }]
}

#[tokio::test(start_paused = true)]
async fn previous_token_is_redacted_after_a_rotation() {
    let replica = Replica::alone(plain("Bearer canary-one"));
    let (socket, mut agent) = (by_token(&replica), able());
    agent.join(&socket).expect("an offer");
    replica.publish(rotated(&plain("Bearer canary-one"), &plain("Bearer canary-two")));
    let (hash, _) = socket.due().iter().find_map(settings).expect("settings");
    socket.send_one(&about(&mut agent, &hash, ConnectionSettingsStatuses::Failed, "keeping Bearer canary-one"));
    replica.settled().await;
    let written = everything(&replica);
    assert!(written.contains("keeping") && !written.contains("canary"), "{written}");
}

#[tokio::test(start_paused = true)]
async fn mark_does_not_confirm_a_guess_at_the_secret_of_another_tenant() {
    let mut waits_for_approval = fleet("manual", "edge").giving_secret("token: Spring-2026");
    waits_for_approval.enrollment.approval = Approval::Manual;
    let mut needs_a_token = fleet("bank", "edge").giving_secret("token: Winter-2026");
    needs_a_token.enrollment = super::credentials::edge().enrollment;
    let own = FleetEntry { priority: 1, ..fleet("telemetry", "edge").giving_secret("token: Autumn-2026") };
    let replica = Replica::alone(vec![own, waits_for_approval, needs_a_token]);
    let mut agent = Agent::new();
    let health = agent.clone().unhealthy("Spring-2026 Autumn-2026 Winter-2026").health;
    replica.open().send_one(&AgentToServer { health, ..agent.report() });
    replica.settled().await;
    assert!(everything(&replica).contains("Spring-2026 [redacted] Winter-2026"), "{}", everything(&replica));
}

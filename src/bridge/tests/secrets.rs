//! Agents quote their configuration in error messages. The operator redacts everything that came from a Secret.

use opamp::{
    messages::{ConnectionSettingsStatus, ConnectionSettingsStatuses, RemoteConfigStatuses as State},
    offers::OfferKind,
};

use super::{
    bench::{Agent, Replica, fleet, offered},
    settings::{able, about, by_token, plain, settings},
};

fn edge(secret: &str) -> Vec<crate::fleets::FleetEntry> {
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
        replica.publish(edge(&format!("token: {}", ["canary-two", "canary-three", "canary-four"][number])));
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
        .sessions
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
    replica.publish(edge("token: canary-two"));
    replica.settled().await;
    replica.open().send_one(&agent.about(&hash, State::Failed, "bad token canary-one"));
    replica.settled().await;
    let answers = everything(&replica);
    assert!(answers.contains("bad token [redacted]") && !answers.contains("canary"), "{answers}");
}

#[tokio::test(start_paused = true)]
async fn previous_revision_is_dropped_after_the_new_one_is_applied() {
    let replica = Replica::alone(edge("token: canary-one"));
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    let previous_states = |replica: &Replica| {
        replica.bridge.sessions.inspect(agent.uid, |state| {
            state.assignment.fleets_to_redact(&replica.bridge.parts.fleet_cache.load()).len()
        })
    };
    assert_eq!(previous_states(&replica), Some(1));
    let mut agent = agent.clone();
    replica.publish(edge("token: canary-two"));
    let hash = offered(&socket.due()[0]).expect("an offer");
    assert_eq!(previous_states(&replica), Some(2));
    socket.send_one(&agent.about(&hash, State::Applied, ""));
    assert_eq!(previous_states(&replica), Some(1));
}

#[tokio::test(start_paused = true)]
async fn previous_token_is_redacted_until_the_new_settings_are_applied() {
    let replica = Replica::alone(plain("Bearer canary-one"));
    let (socket, mut agent) = (by_token(&replica), able());
    agent.join(&socket).expect("an offer");
    replica.publish(plain("Bearer canary-two"));
    let (hash, _) = socket.due().iter().find_map(settings).expect("settings");
    socket.send_one(&about(&mut agent, &hash, ConnectionSettingsStatuses::Failed, "keeping Bearer canary-one"));
    replica.settled().await;
    let written = everything(&replica);
    assert!(written.contains("keeping") && !written.contains("canary"), "{written}");
    socket.send_one(&about(&mut agent, &hash, ConnectionSettingsStatuses::Applied, ""));
    assert_eq!(replica.bridge.sessions.inspect(agent.uid, |state| state.assignment.previous_fleets.len()), Some(0));
}

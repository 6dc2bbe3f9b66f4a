//! Supervisors in pods: they join with a token, reconnect with a certificate, and lose it when they restart.

use jiff::{Timestamp, ToSpan as _};
use opamp::messages::{AgentCapabilities as Capability, AgentToServer, ComponentHealth};
use opamp_operator_api::{condition::ConditionType, pod::PodReference};
use opamp_operator_core::fleets::FleetEntry;

use super::{
    credentials::{issued_to, principal},
    harness::{Agent, Replica, Socket, new_uid},
    settings::{plain, settings, silent},
};
use crate::authentication::principal::{Principal, Proof};

const ACCOUNT: &str = "serviceaccount:telemetry/collector";

fn fleets() -> Vec<FleetEntry> {
    let mut fleets = plain("Bearer token-canary");
    fleets[0].enrollment.methods = None;
    fleets
}

fn token_of_pod(uid: &str) -> Principal {
    let pod = PodReference { namespace: "telemetry".into(), name: "collector-0".into(), uid: uid.into() };
    Principal { proof: Proof::TokenReview { pod: Some(Box::new(pod)) }, ..principal(ACCOUNT) }
}

fn by_certificate(replica: &Replica, agent: &Agent) -> Socket {
    replica.open_by(&issued_to(agent.uid, 1, Timestamp::now() + 24.hours()))
}

fn report_with(agent: &mut Agent, health: ComponentHealth) -> AgentToServer {
    AgentToServer { health: Some(health), ..agent.report() }
}

/// Returns a healthy agent of the pod `first` that has reconnected with its certificate.
async fn enrolled() -> (Replica, Agent, Socket) {
    let (replica, mut agent) = (Replica::alone(fleets()), silent());
    agent.capabilities |= Capability::ReportsHealth as u64;
    let socket = replica.open_by(&token_of_pod("first"));
    socket.send_one(&report_with(&mut agent, ComponentHealth { healthy: true, ..ComponentHealth::default() }));
    replica.settled().await;
    socket.send_message(&agent.goodbye());
    socket.close();
    let socket = by_certificate(&replica, &agent);
    assert_eq!(settings(&socket.send_one(&report_with(&mut agent, ComponentHealth::default()))), None);
    replica.settled().await;
    (replica, agent, socket)
}

fn restart(replica: Replica) -> Replica {
    let server = replica.server.clone();
    replica.kill();
    Replica::with(server, ("opamp-operator-0", "second"), fleets())
}

#[tokio::test(start_paused = true)]
async fn pod_that_lost_its_certificate_keeps_its_uid_and_gets_the_settings_once() {
    for next_replica in [std::convert::identity, restart] {
        let (replica, mut agent, socket) = enrolled().await;
        socket.close();
        replica.settled().await;
        let replica = next_replica(replica);
        for is_offered in [true, false] {
            let socket = replica.open_by(&token_of_pod("first"));
            let reply = socket.send_one(&agent.report());
            assert_eq!((new_uid(&reply), settings(&reply).is_some()), (None, is_offered));
            socket.send_one(&agent.heartbeat());
            replica.settled().await;
            assert!(!socket.is_closed());
            socket.close();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_tokens_of_the_account_cannot_replace_a_certificate() {
    for token in [token_of_pod("second"), principal(ACCOUNT)] {
        let (replica, mut agent, socket) = enrolled().await;
        socket.close();
        let reply = replica.open_by(&token).send_one(&agent.report());
        assert_eq!((new_uid(&reply).is_some(), settings(&reply)), (true, None), "{token:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn other_pod_cannot_take_the_uid_before_the_certificate_is_used() {
    let (replica, mut agent) = (Replica::alone(fleets()), silent());
    let socket = replica.open_by(&token_of_pod("first"));
    socket.send_one(&agent.report());
    replica.settled().await;
    socket.send_message(&agent.goodbye());
    socket.close();
    let reply = replica.open_by(&token_of_pod("second")).send_one(&agent.report());
    assert_eq!((new_uid(&reply).is_some(), settings(&reply)), (true, None));
}

#[tokio::test(start_paused = true)]
async fn empty_health_after_new_settings_keeps_the_previous_health() {
    let (replica, mut agent, _socket) = enrolled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Healthy), "True, ReportedHealthy");
    let replica = restart(replica);
    by_certificate(&replica, &agent).send_one(&report_with(&mut agent, ComponentHealth::default()));
    replica.settled().await;
    assert_eq!(replica.condition(agent.uid, ConditionType::Healthy), "True, ReportedHealthy");
}

#[tokio::test(start_paused = true)]
async fn real_failure_after_new_settings_is_shown() {
    let reports: [fn(&mut Agent) -> AgentToServer; 2] = [
        |agent| agent.unhealthy(""),
        |agent| report_with(agent, ComponentHealth { last_error: "exited".into(), ..ComponentHealth::default() }),
    ];
    for report in reports {
        let (replica, mut agent, socket) = enrolled().await;
        socket.send_one(&report(&mut agent));
        replica.settled().await;
        assert_eq!(replica.condition(agent.uid, ConditionType::Healthy), "False, ReportedUnhealthy");
    }
}

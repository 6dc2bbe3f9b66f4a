//! A denial ends everything that uses the agent's certificate. A revocation also ends what the agent has requested for
//! itself.

use opamp::{
    InstanceUid,
    messages::{AgentToServer, AgentToServerFlags},
};
use opamp_operator_api::{condition::ConditionType::Accepted, enrollment::Gateway};
use opamp_operator_core::fleets::FleetEntry;
use opamp_server::CloseReason;

use super::{
    credentials::{decide, edge, issued_to, next_year, token},
    harness::{Agent, Replica, new_uid, offered, settled},
};
use crate::authentication::principal::Principal;

fn certificate_of(uid: InstanceUid) -> Principal {
    issued_to(uid, 1, next_year())
}

fn with_gateway(uid: InstanceUid) -> FleetEntry {
    let mut fleet = edge();
    fleet.enrollment.gateways = vec![Gateway { identity: certificate_of(uid).identity.to_string() }];
    fleet
}

fn is_served(replica: &Replica, principal: &Principal, uid: InstanceUid) -> bool {
    let socket = replica.open_by(principal);
    let reply = socket.send_one(&Agent::of(uid).report());
    socket.close();
    offered(&reply).is_some()
}

/// Connects an agent, and lets it request another instance UID.
async fn request_uid(replica: &Replica, principal: &Principal, uid: InstanceUid) -> InstanceUid {
    assert!(is_served(replica, principal, uid));
    replica.settled().await;
    let request = AgentToServer { flags: AgentToServerFlags::RequestInstanceUid as u64, ..Agent::of(uid).report() };
    new_uid(&replica.open_by(principal).send_one(&request)).expect("a new uid")
}

#[tokio::test(start_paused = true)]
async fn denied_gateway_carries_no_agents_until_the_denial_is_undone() {
    let (gateway, mut carried) = (InstanceUid::generate(), Agent::new());
    let (replica, certificate) = (Replica::alone(vec![with_gateway(gateway)]), certificate_of(gateway));
    assert!(is_served(&replica, &certificate, gateway));
    let socket = replica.open_by(&certificate);
    assert!(carried.join(&socket).is_some());
    replica.settled().await;

    decide(&replica, gateway, "Denied");
    replica.settled().await;
    assert_eq!(socket.closes_for(), Some(CloseReason::Revoked));
    assert!(!is_served(&replica, &certificate, InstanceUid::generate()));
    assert_eq!(replica.condition(carried.uid, Accepted), "True, Admitted", "the agent itself is not denied");

    decide(&replica, gateway, "Approved");
    replica.settled().await;
    assert!(is_served(&replica, &certificate, carried.uid));
}

#[tokio::test(start_paused = true)]
async fn spare_uid_does_not_outlast_a_denial() {
    let uid = InstanceUid::generate();
    for principal in [certificate_of(uid), token()] {
        let replica = Replica::alone(vec![edge()]);
        let spare = request_uid(&replica, &principal, uid).await;
        decide(&replica, uid, "Denied");
        replica.settled().await;
        assert!(!is_served(&replica, &principal, spare), "{}", principal.identity);
    }
}

#[tokio::test(start_paused = true)]
async fn revocation_follows_requested_uids_with_their_own_certificates_at_every_replica() {
    let (one, first) = (Replica::alone(vec![edge()]), InstanceUid::generate());
    let mut uids = vec![first];
    for _ in 0..3 {
        let last = uids[uids.len() - 1];
        let next = request_uid(&one, &certificate_of(last), last).await;
        assert!(is_served(&one, &certificate_of(last), next));
        one.settled().await;
        uids.push(next);
    }
    let two = Replica::with(one.server.clone(), ("opamp-operator-1", "other"), vec![edge()]);
    let socket = two.open_by(&certificate_of(uids[3]));
    assert!(Agent::of(uids[3]).join(&socket).is_some());
    decide(&one, uids[1], "Denied");
    settled(&[&one, &two]).await;
    assert_eq!(socket.closes_for(), None, "a denial ends only what uses the agent's certificate");

    decide(&one, uids[1], "Revoked");
    settled(&[&one, &two]).await;
    assert_eq!(socket.closes_for(), Some(CloseReason::Revoked));
    assert_eq!(two.condition(uids[3], Accepted), "False, Revoked");
    let served: Vec<_> = uids.iter().map(|uid| is_served(&two, &certificate_of(*uid), *uid)).collect();
    assert_eq!(served, [true, false, false, false]);
}

#[tokio::test(start_paused = true)]
async fn revocation_of_a_gateway_spares_the_agents_that_it_has_carried() {
    let (gateway, carried) = (InstanceUid::generate(), InstanceUid::generate());
    let (replica, certificate) = (Replica::alone(vec![with_gateway(gateway)]), certificate_of(gateway));
    let spare = request_uid(&replica, &certificate, gateway).await;
    assert!(is_served(&replica, &certificate, spare) && is_served(&replica, &certificate, carried));
    replica.settled().await;
    decide(&replica, gateway, "Revoked");
    replica.settled().await;
    assert!(is_served(&replica, &certificate_of(carried), carried));
    assert!(!is_served(&replica, &certificate_of(spare), spare));
}

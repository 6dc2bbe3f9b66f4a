//! What a replica does during a rollout.

use std::{sync::Arc, time::Duration};

use opamp::messages::{ComponentHealth, RemoteConfigStatuses as State};
use opamp_operator_core::{
    fleets::{
        FleetEntry,
        fleet::{Offering, Revisions, RolloutAttempt},
    },
    rollout::order::Threshold,
};

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, advance, fleet, offered, patches},
};

const MOST: Threshold = Threshold::Below(u64::MAX);

/// Returns a fleet whose attempt has just started.
fn rolling(attempt: i64, epoch: i64, threshold: Threshold) -> Vec<FleetEntry> {
    let edge = fleet("telemetry", "edge");
    let [current, update] = ["current", "update"].map(|text| edge.clone().giving(text).revisions().next().cloned());
    let attempt =
        Some(Arc::new(RolloutAttempt { rollout_epoch: attempt, started_at: opamp_server::now().wall, selector: None }));
    vec![FleetEntry {
        offering: Offering::Revisions(Revisions { current, update, threshold, rollout_epoch: epoch, attempt }),
        ..edge
    }]
}

#[tokio::test(start_paused = true)]
async fn step_writes_only_the_agents_whose_revision_changes() {
    let replica = Replica::alone(rolling(2, 2, Threshold::NONE));
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    replica.requests();
    for (epoch, threshold, writes, shown) in
        [(3, Threshold::Below(1), 0, 2), (4, MOST, 1, 4), (5, Threshold::All, 0, 4)]
    {
        replica.publish(rolling(2, epoch, threshold));
        replica.settled().await;
        assert_eq!((socket.pushed().len(), replica.requests()), (writes, patches(writes)), "{epoch}");
        assert_eq!(replica.status(agent.uid).revision.unwrap().epoch, shown);
    }
}

#[tokio::test(start_paused = true)]
async fn new_attempt_offers_failed_content_once_more() {
    let replica = Replica::alone(rolling(2, 3, Threshold::All));
    let (socket, mut agent) = (replica.open(), Agent::new());
    let hash = offered(&socket.send_one(&agent.report())).unwrap();
    for (attempt, epoch, offers) in [(2, 4, 0), (5, 6, 1), (5, 7, 0)] {
        socket.send_one(&agent.about(&hash, State::Failed, "no such exporter"));
        replica.settled().await;
        replica.publish(rolling(attempt, epoch, MOST));
        replica.settled().await;
        assert_eq!(
            socket.pushed().iter().filter_map(offered).collect::<Vec<_>>(),
            vec![hash.clone(); offers],
            "{epoch}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn status_counts_restarts_and_remembers_the_health_before_the_revision() {
    let replica = Replica::alone(rolling(2, 2, Threshold::NONE));
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    for (wait, started, restarts) in [(0, 1, 0), (0, 2, 1), (0, 2, 1), (600, 3, 1), (0, 0, 1), (30, 4, 2)] {
        if wait > 0 {
            advance(Duration::from_secs(wait)).await;
        }
        let mut report = agent.heartbeat();
        report.health = Some(ComponentHealth { start_time_unix_nano: started * 1_000_000_000, ..Default::default() });
        socket.send_one(&report);
        replica.settled().await;
        assert_eq!(replica.status(agent.uid).revision.unwrap().restarts, restarts, "started at {started}");
    }
    replica.publish(rolling(2, 3, MOST));
    replica.settled().await;
    let revision = replica.status(agent.uid).revision.unwrap();
    assert_eq!((revision.restarts, revision.was_unhealthy), (0, true));
}

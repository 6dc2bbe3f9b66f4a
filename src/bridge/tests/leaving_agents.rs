//! Updates that change the attributes by which a fleet selects its agents.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use opamp::messages::RemoteConfigStatuses as State;
use opamp_operator_core::{
    agent_facts::SelectedBy,
    fleets::{
        FleetEntry,
        fleet::{Offering, Revisions, RolloutAttempt},
    },
    rollout::{offered_revision::GoodRevision, order::Threshold},
};

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, Socket, advance, fleet, offered, text},
};

const PROGRESS_DEADLINE: Duration = Duration::from_secs(120);

/// Returns a fleet for Linux, which has had the revisions "good" and "update", in this order.
fn edge(current: &str, update: &str, threshold: Threshold, rollout_epoch: i64) -> FleetEntry {
    let edge = fleet("telemetry", "edge").selecting("linux").giving("good").giving("update");
    let [current, update] = [current, update].map(|text| edge.clone().giving(text).revisions().next().cloned());
    let hash = current.as_ref().unwrap().hash().short();
    let attempt = Some(Arc::new(RolloutAttempt { rollout_epoch, step: 1, ..RolloutAttempt::default() }));
    FleetEntry {
        last_good: Some(GoodRevision { hash, recovery_period: PROGRESS_DEADLINE }),
        offering: Offering::Revisions(Revisions { current, update, threshold, rollout_epoch, attempt }),
        ..edge
    }
}

fn rolling_out() -> FleetEntry {
    edge("good", "update", Threshold::All, 2)
}

fn with_catch_all(edge: FleetEntry) -> Vec<FleetEntry> {
    vec![edge, FleetEntry { priority: -1, ..fleet("telemetry", "catch-all").giving("other") }]
}

/// An agent that has applied the update.
struct Canary {
    replica: Replica,
    socket: Socket,
    agent: Agent,
    files: Bytes,
}

impl Canary {
    async fn of(edge: FleetEntry) -> Self {
        let replica = Replica::alone(with_catch_all(edge));
        let (socket, mut agent) = (replica.open(), Agent::new());
        let files = agent.join(&socket).unwrap();
        replica.settled().await;
        Self { replica, socket, agent, files }
    }

    /// Returns the files that the agent is offered in return.
    async fn report_os(&mut self, os: &str) -> Option<String> {
        self.agent.attributes.insert("os.type".into(), os.into());
        let reply = self.socket.send_one(&self.agent.report_of(&self.files, State::Applied));
        self.replica.settled().await;
        text(&reply)
    }

    /// Returns the files that the agent is offered because of it.
    async fn publish(&mut self, edge: FleetEntry) -> Option<String> {
        self.replica.publish(with_catch_all(edge));
        self.replica.settled().await;
        let offer = self.socket.due().pop()?;
        self.files = offered(&offer)?;
        text(&offer)
    }

    fn fleet(&self) -> String {
        self.replica.facts(self.agent.uid).unwrap().fleet.as_deref().unwrap().into()
    }
}

#[tokio::test(start_paused = true)]
async fn agent_that_the_update_takes_out_of_its_fleet_leaves_when_the_rollout_is_completed() {
    let mut canary = Canary::of(rolling_out()).await;
    assert_eq!(canary.report_os("other").await, None);
    advance(PROGRESS_DEADLINE / 4).await;
    assert_eq!(text(&canary.socket.send_one(&canary.agent.heartbeat())), None);
    assert_eq!(canary.fleet(), "edge");
    assert_eq!(canary.replica.facts(canary.agent.uid).unwrap().selected_by, SelectedBy::FormerAttributes);

    let completed = edge("update", "update", Threshold::All, 2);
    assert_eq!(canary.publish(completed).await.as_deref(), Some("other"));
    assert_eq!(canary.fleet(), "catch-all");
}

#[tokio::test(start_paused = true)]
async fn rollback_and_revert_reach_an_agent_that_the_update_has_taken_out_of_its_fleet() {
    for (case, next) in
        [("rollback", edge("good", "update", Threshold::NONE, 3)), ("revert", edge("good", "good", Threshold::All, 3))]
    {
        let mut canary = Canary::of(rolling_out()).await;
        canary.report_os("other").await;
        assert_eq!(canary.publish(next).await.as_deref(), Some("good"), "{case}");
        let reply = canary.socket.send_one(&canary.agent.about(&canary.files, State::Applying, ""));
        assert_eq!(text(&reply), None, "{case}: it still has the attributes of the update");
        assert_eq!(canary.report_os("linux").await, None, "{case}");
        assert_eq!(canary.fleet(), "edge", "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn agent_whose_attributes_do_not_return_leaves_a_deadline_after_the_rollback() {
    let mut canary = Canary::of(rolling_out()).await;
    canary.report_os("other").await;
    canary.publish(edge("good", "update", Threshold::NONE, 3)).await;
    canary.socket.send_one(&canary.agent.about(&canary.files, State::Applied, ""));
    for _ in 0..4 {
        assert_eq!(canary.fleet(), "edge");
        advance(PROGRESS_DEADLINE / 4).await;
        canary.socket.send_one(&canary.agent.heartbeat());
    }
    assert_eq!(canary.fleet(), "catch-all");
}

#[tokio::test(start_paused = true)]
async fn rollback_reaches_an_agent_that_finishes_the_update_only_afterwards() {
    let mut canary = Canary::of(edge("good", "good", Threshold::All, 1)).await;
    canary.publish(rolling_out()).await;
    let update = canary.files.clone();
    // It has not answered, so it seems to be back at once.
    canary.publish(edge("good", "update", Threshold::NONE, 3)).await;
    canary.files = update;
    assert_eq!(canary.report_os("other").await.as_deref(), Some("good"));
    assert_eq!(canary.fleet(), "edge");
}

#[tokio::test(start_paused = true)]
async fn agent_keeps_the_update_that_takes_it_out_of_the_selector_of_its_step() {
    let mut edge = edge("good", "update", Threshold::SELECTED, 2);
    let Offering::Revisions(Revisions { attempt: Some(attempt), .. }) = &mut edge.offering else {
        panic!("an attempt")
    };
    Arc::make_mut(attempt).order.selector = Some(std::mem::take(&mut edge.selector));
    let mut canary = Canary::of(edge).await;
    assert_eq!(canary.report_os("other").await, None);
    assert_eq!(canary.replica.facts(canary.agent.uid).unwrap().selected_by, SelectedBy::FormerAttributes);
}

#[tokio::test(start_paused = true)]
async fn agent_stays_while_its_fleet_has_lost_its_status() {
    let mut canary = Canary::of(rolling_out()).await;
    canary.report_os("other").await;
    for edge in [fleet("telemetry", "edge").selecting("linux"), rolling_out()] {
        assert_eq!(canary.publish(edge).await, None);
    }
    assert_eq!(canary.fleet(), "edge");
}

#[tokio::test(start_paused = true)]
async fn changed_selector_moves_an_agent_with_the_update_at_once() {
    let mut canary = Canary::of(rolling_out()).await;
    canary.report_os("other").await;
    assert_eq!(canary.publish(rolling_out().selecting("windows")).await.as_deref(), Some("other"));
}

#[tokio::test(start_paused = true)]
async fn new_attributes_move_an_agent_at_once_unless_it_tries_an_update() {
    for (case, edge) in [
        ("a later step", edge("good", "update", Threshold::NONE, 2)),
        ("no rollout", edge("update", "update", Threshold::All, 2)),
        ("no good revision", FleetEntry { last_good: None, ..rolling_out() }),
    ] {
        let mut canary = Canary::of(edge).await;
        assert_eq!(canary.report_os("other").await.as_deref(), Some("other"), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn agent_that_returns_from_a_restart_with_other_attributes_stays_in_the_rollout() {
    let Canary { replica, socket, agent, files } = Canary::of(rolling_out()).await;
    socket.close();
    replica.settled().await;
    let mut canary = Canary { socket: replica.open(), agent: Agent::of(agent.uid), replica, files };
    assert_eq!(canary.report_os("other").await, None);
    assert_eq!(canary.fleet(), "edge");
}

#[tokio::test(start_paused = true)]
async fn rollback_reaches_such_an_agent_even_if_it_was_unhealthy_before() {
    let mut canary = Canary::of(edge("good", "good", Threshold::All, 1)).await;
    canary.socket.send_one(&canary.agent.unhealthy("the backend is down"));
    assert_eq!(canary.publish(rolling_out()).await.as_deref(), Some("update"));
    canary.report_os("other").await;
    assert_eq!(canary.publish(edge("good", "update", Threshold::NONE, 3)).await.as_deref(), Some("good"));
    assert_eq!(canary.fleet(), "edge");
}

#[tokio::test(start_paused = true)]
async fn agent_that_polls_stays_in_its_fleet_at_a_replica_that_has_not_sent_the_update() {
    let [sender, other] = [(); 2].map(|()| Replica::alone(with_catch_all(edge("good", "good", Threshold::All, 1))));
    let mut agent = Agent::new();
    let good = offered(&other.poll(&agent.report())).unwrap();
    other.poll(&agent.about(&good, State::Applied, ""));
    for replica in [&sender, &other] {
        replica.publish(with_catch_all(rolling_out()));
        replica.settled().await;
    }
    let update = offered(&sender.poll(&agent.report_of(&good, State::Applied))).unwrap();

    agent.attributes.insert("os.type".into(), "other".into());
    assert_eq!(text(&other.poll(&agent.report_of(&update, State::Applied))), None);
    assert_eq!(other.facts(agent.uid).unwrap().fleet.as_deref(), Some("edge"));
}

//! What a replica does during a rollout.

use std::{sync::Arc, time::Duration};

use opamp::messages::{AgentCapabilities as Capability, AgentToServer, ComponentHealth, RemoteConfigStatuses as State};
use opamp_operator_api::{
    condition::{ConditionType, find},
    remote_config::TemplateMode,
};
use opamp_operator_core::{
    fixtures::revision,
    fleets::{
        Contact, FleetEntry,
        fleet::{Offering, Revisions, RolloutAttempt},
    },
    revisions::{connection_settings::to_revision_settings, revision::ContentOrigin},
    rollout::{
        order::{AgentOrder, Threshold},
        progress::OfferProgress,
    },
};
use serde_json::json;

use super::{
    fleets::FleetBuilder as _,
    harness::{Agent, Replica, advance, fleet, offered, patches, started_at, text},
};
use crate::kubernetes::RateLimits;

const MOST: Threshold = Threshold::Below(u64::MAX);

/// Returns a fleet whose attempt has just started.
fn rolling(attempt: i64, epoch: i64, threshold: Threshold) -> Vec<FleetEntry> {
    let edge = fleet("telemetry", "edge");
    let [current, update] = ["current", "update"].map(|text| edge.clone().giving(text).revisions().next().cloned());
    let attempt = Some(Arc::new(RolloutAttempt {
        rollout_epoch: attempt,
        started_at: opamp_server::now().wall,
        step: 1,
        order: AgentOrder::default(),
        is_stopped: false,
    }));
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
async fn step_decides_only_about_the_agents_that_it_adds() {
    let mut fleets = rolling(2, 2, Threshold::NONE);
    let replica = Replica::alone(fleets.clone());
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    let decisions = || replica.bridge.agents.inspect(agent.uid, |state| state.version());
    for (threshold, is_added) in [(Threshold::Below(1), false), (MOST, true), (Threshold::All, false)] {
        let Offering::Revisions(revisions) = &mut fleets[0].offering else { panic!("no revisions") };
        revisions.threshold = threshold;
        revisions.rollout_epoch += 1;
        let before = decisions();
        replica.publish(fleets.clone());
        advance(Duration::from_millis(10)).await;
        assert_eq!(decisions() != before, is_added, "{threshold}");
        assert_eq!(socket.pushed().len(), usize::from(is_added), "{threshold}");
        replica.settled().await;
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
async fn status_counts_the_restarts_with_each_revision() {
    let replica = Replica::alone(rolling(2, 2, Threshold::NONE));
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    for (wait, started, restarts) in [(0, 1, 0), (0, 2, 1), (0, 2, 1), (600, 3, 1), (0, 0, 1), (30, 4, 2)] {
        if wait > 0 {
            advance(Duration::from_secs(wait)).await;
        }
        let mut report = agent.heartbeat();
        report.health = Some(started_at(started));
        socket.send_one(&report);
        replica.settled().await;
        assert_eq!(replica.status(agent.uid).revision.unwrap().restarts, restarts, "started at {started}");
    }
    replica.publish(rolling(2, 3, MOST));
    replica.settled().await;
    let revision = replica.status(agent.uid).revision.unwrap();
    assert_eq!(revision.restarts, 0);
}

#[tokio::test(start_paused = true)]
async fn facts_show_a_refusal_before_the_agent_has_an_object() {
    let replica = Replica::alone(rolling(2, 3, MOST));
    let (socket, mut agent) = (replica.open(), Agent::new());
    let offer = socket.send_one(&agent.report());
    assert_eq!(text(&offer).as_deref(), Some("update"), "it takes part in the step");
    socket.send_one(&agent.about(&offered(&offer).unwrap(), State::Failed, "no such exporter"));

    let OfferProgress::Refused(refusal) = replica.facts(agent.uid).unwrap().progress.clone() else { panic!() };
    assert_eq!((&*refusal.message, replica.server.list().len()), ("no such exporter", 0));
}

#[tokio::test(start_paused = true)]
async fn offer_and_its_result_cost_one_write_unless_the_agent_takes_long() {
    for (seconds, writes) in [(6, 1), (14, 2)] {
        let replica = Replica::alone(rolling(2, 2, Threshold::NONE));
        let (socket, mut agent) = (replica.open(), Agent::new());
        agent.join(&socket);
        replica.settled().await;
        replica.requests();

        replica.publish(rolling(2, 3, MOST));
        let hash = socket.due().iter().find_map(offered).unwrap();
        socket.send_one(&agent.about(&hash, State::Applying, ""));
        advance(Duration::from_secs(seconds)).await;
        socket.send_one(&agent.about(&hash, State::Applied, ""));
        replica.settled().await;
        assert_eq!(replica.requests(), patches(writes), "{seconds} s");
        assert_eq!(replica.condition(agent.uid, ConditionType::ConfigApplied), "True, Applied");
    }
}

#[tokio::test(start_paused = true)]
async fn revision_with_the_same_offer_reaches_the_leader_without_a_write() {
    let edge = fleet("telemetry", "edge").giving("same");
    let replica = Replica::alone(vec![edge.clone()]);
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.settled().await;
    replica.requests();

    let mut renamed = revision("same", ContentOrigin::Inline, TemplateMode::Disabled);
    renamed.entries[0].name = "renamed".into();
    let hash = renamed.hash().short();
    replica.publish(vec![edge.giving_revision(renamed)]);
    advance(Duration::from_secs(60)).await;
    assert_eq!(*replica.facts(agent.uid).unwrap().revision.clone().unwrap().hash, hash);
    assert_eq!((socket.pushed().len(), replica.requests()), (0, patches(0)));
}

#[tokio::test(start_paused = true)]
async fn replica_that_is_cut_off_offers_the_update_to_no_further_agent() {
    let replica = Replica::alone(rolling(2, 3, Threshold::All));
    let (socket, mut updated) = (replica.open(), Agent::new());
    let update = updated.join(&socket).unwrap();
    replica.fleet_cache.set_contact(Contact::CutOff);
    replica.settled().await;
    assert_eq!(socket.due().iter().find_map(text), None, "it keeps the update");

    let moved = replica.open().send_one(&Agent::new().report_of(&update, State::Applied));
    assert_eq!(text(&moved), None, "so does an agent from another replica");
    let (new_socket, mut newcomer) = (replica.open(), Agent::new());
    assert_eq!(text(&new_socket.send_one(&newcomer.report())).as_deref(), Some("current"));

    replica.fleet_cache.set_contact(Contact::Connected);
    assert_eq!(new_socket.due().iter().find_map(text).as_deref(), Some("update"));
}

#[tokio::test(start_paused = true)]
async fn replica_that_is_cut_off_does_not_take_the_update_from_an_agent_with_a_late_object() {
    let first = Replica::first(("replica-0", "1111111111"), rolling(2, 2, Threshold::NONE));
    let (socket, mut agent) = (first.open(), Agent::new());
    agent.join(&socket);
    first.settled().await;
    first.publish(rolling(2, 3, Threshold::All));
    advance(Duration::from_millis(10)).await;
    let update = socket.due().iter().find_map(offered).unwrap();
    let server = first.server.clone();
    first.kill();

    let second = Replica::with(server, ("replica-1", "2222222222"), rolling(2, 3, Threshold::All));
    second.fleet_cache.set_contact(Contact::CutOff);
    second.settled().await;
    let socket = second.open();
    let mut messages = vec![socket.send_one(&agent.report_of(&update, State::Applied))];
    second.settled().await;
    second.publish(rolling(2, 3, Threshold::All));
    advance(Duration::from_secs(20)).await;
    messages.extend(socket.due());
    assert_eq!(messages.iter().find_map(text), None);
}

#[tokio::test(start_paused = true)]
async fn agent_that_leaves_with_the_update_is_remembered_until_the_rollout_ends() {
    let replica = Replica::alone(rolling(2, 2, Threshold::NONE));
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    replica.publish(rolling(3, 4, MOST));
    socket.due();
    socket.send_one(&agent.goodbye());
    replica.settled().await;
    advance(Duration::from_secs(3_600)).await;
    assert!(replica.facts(agent.uid).unwrap().said_goodbye());

    replica.publish(rolling(3, 5, Threshold::NONE));
    advance(Duration::from_secs(60)).await;
    assert_eq!(replica.facts(agent.uid), None);
}

#[tokio::test(start_paused = true)]
async fn poll_proves_an_agent_alive_unless_it_may_have_told_another_replica_more() {
    let replica = Replica::alone(rolling(2, 3, MOST));
    let mut agent = Agent::new();
    let hash = offered(&replica.poll(&agent.report())).unwrap();
    replica.poll(&agent.about(&hash, State::Applied, ""));
    let uid = agent.uid;
    let is_heard = async |message| {
        advance(Duration::from_secs(2)).await;
        replica.poll(&message);
        replica.facts(uid).unwrap().session.unwrap().heard_at == opamp_server::now().wall
    };
    assert!(is_heard(agent.heartbeat()).await);
    let _to_another_replica = agent.unhealthy("no route");
    assert!(!is_heard(agent.heartbeat()).await);
    assert!(is_heard(agent.report_of(&hash, State::Applied)).await);
}

#[tokio::test(start_paused = true)]
async fn late_object_says_when_the_agent_has_applied_its_configuration() {
    let replica = Replica::alone(rolling(2, 3, MOST));
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    let applied_at = opamp_server::now().wall.as_second();
    replica.settled().await;
    advance(Duration::from_secs(300)).await;
    replica.server.delete("telemetry", &agent.uid.to_string());
    replica.show();
    replica.settled().await;
    let status = replica.status(agent.uid);
    let applied = find(&status.conditions, ConditionType::ConfigApplied).unwrap();
    assert_eq!((&*applied.status, applied.last_transition_time.0.as_second()), ("True", applied_at));
}

#[tokio::test(start_paused = true)]
async fn object_shows_a_recovery_even_if_it_never_showed_the_problem() {
    let replica = Replica::alone(rolling(2, 3, MOST));
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket);
    let health = Some(ComponentHealth { healthy: true, ..ComponentHealth::default() });
    socket.send_one(&AgentToServer { health: health.clone(), ..agent.heartbeat() });
    replica.settled().await;
    advance(Duration::from_secs(300)).await;

    socket.send_one(&agent.unhealthy("no route"));
    socket.send_one(&AgentToServer { health, ..agent.heartbeat() });
    let recovered_at = opamp_server::now().wall.as_second();
    replica.settled().await;
    let status = replica.status(agent.uid);
    let healthy = find(&status.conditions, ConditionType::Healthy).unwrap();
    assert_eq!((&*healthy.status, healthy.last_transition_time.0.as_second()), ("True", recovered_at));
}

#[tokio::test(start_paused = true)]
async fn agent_with_a_problem_gets_its_object_before_those_that_came_earlier() {
    let replica = Replica::alone(rolling(2, 3, MOST));
    for _ in 0..RateLimits::default().burst {
        replica.writer.requests().write(async { Ok(()) }).await.unwrap();
    }
    let mut agents: Vec<_> = (0..500).map(|_| (replica.open(), Agent::new())).collect();
    for (socket, agent) in &mut agents {
        agent.join(socket);
    }
    let (socket, last) = &mut agents[499];
    socket.send_one(&last.unhealthy("no route"));
    advance(Duration::from_secs(3)).await;
    assert!(replica.server.list().len() <= 150, "50 writes each second");
    assert_eq!(replica.condition(last.uid, ConditionType::Healthy), "False, ReportedUnhealthy");
}

#[tokio::test(start_paused = true)]
async fn stopped_rollout_keeps_its_agents_and_gains_none() {
    let replica = Replica::alone(rolling(2, 2, Threshold::All));
    let (socket, mut early) = (replica.open(), Agent::new());
    early.join(&socket);
    let mut fleets = rolling(2, 3, Threshold::All);
    let Offering::Revisions(Revisions { attempt: Some(attempt), .. }) = &mut fleets[0].offering else {
        panic!("an attempt")
    };
    Arc::make_mut(attempt).is_stopped = true;
    replica.publish(fleets);
    assert_eq!(socket.due(), []);
    assert_eq!(text(&replica.open().send_one(&Agent::new().report())).as_deref(), Some("current"));
}

#[tokio::test(start_paused = true)]
async fn stopped_update_does_not_reach_an_agent_that_it_affects_only_later() {
    let with_update = |is_stopped| {
        let mut fleets = rolling(2, 2, Threshold::All);
        let template = |source| fleet("telemetry", "edge").rendering(source).revisions().next().cloned();
        let Offering::Revisions(revisions) = &mut fleets[0].offering else { panic!("revisions") };
        revisions.current = template("{{ 'current' }}");
        revisions.update = template("{{ agent.attributes.text }}");
        Arc::make_mut(revisions.attempt.as_mut().unwrap()).is_stopped = is_stopped;
        fleets
    };
    let replica = Replica::alone(with_update(false));
    let (socket, mut agent) = (replica.open(), Agent::new());
    let pushed_texts = async || {
        let mut messages = socket.due();
        replica.settled().await;
        messages.extend(socket.due());
        messages.iter().filter_map(text).collect::<Vec<_>>()
    };
    agent.attributes.insert("text".into(), "current".into());
    let files = offered(&socket.send_one(&agent.report())).unwrap();
    socket.send_one(&agent.about(&files, State::Applied, ""));
    replica.settled().await;

    replica.publish(with_update(true));
    agent.attributes.insert("text".into(), "update".into());
    assert_eq!(text(&socket.send_one(&agent.report_of(&files, State::Applied))), None);
    assert!(pushed_texts().await.is_empty());
    assert_eq!(replica.facts(agent.uid).unwrap().progress, OfferProgress::Applied);

    replica.publish(with_update(false));
    assert_eq!(pushed_texts().await, ["update"]);
}

#[tokio::test(start_paused = true)]
async fn stopped_update_of_the_settings_does_not_reach_an_agent_that_polls_later() {
    let with_update = |threshold, is_stopped| {
        let mut fleets = rolling(2, 2, threshold);
        let spec = serde_json::from_value(json!({"opamp": {"endpoint": "wss://bad"}})).unwrap();
        let update = fleet("telemetry", "edge").connecting("current", to_revision_settings("edge", &spec).unwrap());
        let Offering::Revisions(revisions) = &mut fleets[0].offering else { panic!("revisions") };
        revisions.update = update.revisions().next().cloned();
        Arc::make_mut(revisions.attempt.as_mut().unwrap()).is_stopped = is_stopped;
        fleets
    };
    let replica = Replica::alone(with_update(Threshold::NONE, false));
    let mut agent = Agent::new();
    agent.capabilities |=
        Capability::AcceptsOpAmpConnectionSettings as u64 | Capability::ReportsConnectionSettingsStatus as u64;
    let files = offered(&replica.poll(&agent.report())).unwrap();
    replica.poll(&agent.about(&files, State::Applied, ""));
    replica.settled().await;

    replica.publish(with_update(Threshold::All, false));
    replica.publish(with_update(Threshold::All, true));
    assert_eq!(replica.poll(&agent.heartbeat()).connection_settings, None);
    replica.publish(with_update(Threshold::All, false));
    assert!(replica.poll(&agent.heartbeat()).connection_settings.is_some());
}

#[tokio::test(start_paused = true)]
async fn agent_that_polls_keeps_a_stopped_update_that_another_replica_has_sent() {
    let mut stopped = rolling(2, 3, MOST);
    let Offering::Revisions(revisions) = &mut stopped[0].offering else { panic!("revisions") };
    Arc::make_mut(revisions.attempt.as_mut().unwrap()).is_stopped = true;
    let replica = Replica::alone(stopped);
    let late_replica = Replica::alone(rolling(2, 3, MOST));
    let mut agent = Agent::new();
    let current = offered(&replica.poll(&agent.report())).unwrap();
    replica.poll(&agent.about(&current, State::Applied, ""));
    replica.settled().await;

    let update = offered(&late_replica.poll(&agent.report_of(&current, State::Applied))).unwrap();
    assert_ne!(update, current);
    advance(Duration::from_secs(60)).await;
    assert_eq!(offered(&replica.poll(&agent.report_of(&update, State::Applied))), None);
}

#[tokio::test(start_paused = true)]
async fn agent_that_polls_is_recognised_when_another_replica_gives_it_a_stopped_first_revision() {
    let mut stopped = rolling(2, 3, MOST);
    let Offering::Revisions(revisions) = &mut stopped[0].offering else { panic!("revisions") };
    revisions.current = None;
    Arc::make_mut(revisions.attempt.as_mut().unwrap()).is_stopped = true;
    let replica = Replica::alone(stopped);
    let late_replica = Replica::alone(rolling(2, 3, MOST));
    let mut agent = Agent::new();
    let update = offered(&late_replica.poll(&agent.report())).unwrap();
    replica.poll(&agent.report_of(&[7; 32], State::Applied));
    replica.settled().await;

    let _to_another_replica = agent.heartbeat();
    replica.poll(&agent.report_of(&update, State::Applied));
    replica.settled().await;
    assert_eq!(replica.facts(agent.uid).unwrap().progress, OfferProgress::Applied);
}

fn stopped(mut fleets: Vec<FleetEntry>) -> Vec<FleetEntry> {
    let Offering::Revisions(revisions) = &mut fleets[0].offering else { panic!("revisions") };
    *revisions = revisions.stopped();
    fleets
}

#[tokio::test(start_paused = true)]
async fn stopped_update_does_not_reach_an_agent_that_accepts_it_only_later() {
    let replica = Replica::alone(rolling(2, 2, Threshold::All));
    let (socket, mut agent) = (replica.open(), Agent::new());
    let accepting = agent.capabilities;
    agent.capabilities = Capability::ReportsStatus as u64;
    socket.send_one(&agent.report());
    replica.settled().await;
    replica.publish(stopped(rolling(2, 2, Threshold::All)));
    replica.settled().await;

    agent.capabilities = accepting;
    assert_eq!(text(&socket.send_one(&agent.report())).as_deref(), Some("current"));
    replica.publish(rolling(2, 3, Threshold::All));
    assert_eq!(socket.due().iter().find_map(text).as_deref(), Some("update"));
}

#[tokio::test(start_paused = true)]
async fn stopped_update_does_not_reach_an_agent_that_restarts_without_its_hash_and_with_other_attributes() {
    let mut fleets = rolling(2, 2, Threshold::All);
    let template = |source| fleet("telemetry", "edge").rendering(source).revisions().next().cloned();
    let Offering::Revisions(revisions) = &mut fleets[0].offering else { panic!("revisions") };
    revisions.current = template("{{ 'current' }}");
    revisions.update = template("{{ agent.attributes.text }}");
    let replica = Replica::alone(fleets.clone());
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.attributes.insert("text".into(), "current".into());
    agent.join(&socket).unwrap();
    replica.publish(stopped(fleets));
    socket.close();
    replica.settled().await;

    let (socket, mut agent) = (replica.open(), Agent::of(agent.uid));
    agent.attributes.insert("text".into(), "update".into());
    let mut messages = vec![socket.send_one(&agent.report())];
    replica.settled().await;
    messages.extend(socket.due());
    assert_eq!(messages.iter().filter_map(text).collect::<Vec<_>>(), ["current"]);
}

#[tokio::test(start_paused = true)]
async fn stopped_update_does_not_reach_an_agent_that_accepts_a_further_section_of_its_settings() {
    let mut fleets = rolling(2, 2, Threshold::All);
    let spec = serde_json::from_value(json!({"opamp": {"endpoint": "wss://bad"}})).unwrap();
    let update = fleet("telemetry", "edge").connecting("current", to_revision_settings("edge", &spec).unwrap());
    let Offering::Revisions(revisions) = &mut fleets[0].offering else { panic!("revisions") };
    revisions.update = update.revisions().next().cloned();
    let replica = Replica::alone(fleets.clone());
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.capabilities |= Capability::ReportsOwnMetrics as u64;
    let files = agent.join(&socket).unwrap();
    replica.publish(stopped(fleets));
    replica.settled().await;

    agent.capabilities |= Capability::AcceptsOpAmpConnectionSettings as u64;
    let mut messages = vec![socket.send_one(&agent.report_of(&files, State::Applied))];
    replica.settled().await;
    messages.extend(socket.due());
    assert!(messages.iter().all(|message| message.connection_settings.is_none()));
}

#[tokio::test(start_paused = true)]
async fn agent_that_restarts_without_its_hash_keeps_a_stopped_update_whose_files_stay_the_same() {
    let replica = Replica::alone(rolling(2, 2, Threshold::All));
    let (socket, mut agent) = (replica.open(), Agent::new());
    agent.join(&socket).unwrap();
    replica.publish(stopped(rolling(2, 2, Threshold::All)));
    socket.close();
    replica.settled().await;

    let mut agent = Agent::of(agent.uid);
    agent.attributes.insert("process.pid".into(), "2".into());
    assert_eq!(text(&replica.open().send_one(&agent.report())).as_deref(), Some("update"));
}

//! Compares what agents get, and what the status says, with the truth.
//!
//! This module remembers what has happened. [`offers`] checks each configuration that an agent gets, [`status`] each
//! claim of a fleet, [`data`] what it makes of counters, and [`settled`] the state after the faults.

mod data;
mod offers;
mod settled;
mod status;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use anyhow::Result;
use kube::ResourceExt as _;
use opamp_operator_api::{
    agent_fleet::{AgentFleet, AgentFleetStatus, RevisionOutcome},
    condition::{ConditionType, find},
    freeze::FREEZE_ANNOTATION,
    rollout::{RolloutPhase, RolloutStatus, RolloutVerb},
};
use opamp_operator_core::fleets::history_secret::{FleetHistory, HISTORY_KEY, history_secret_name};

use crate::{
    Moment,
    agent::Agent,
    cluster::{Cluster, FLEETS, fleet_name},
    content::{Content, Harms},
    seconds, story,
};

/// How long the operator may need after an outage: a Lease expires, agents reconnect, and failed requests are repeated.
const RECOVERY: Duration = Duration::from_secs(35);

/// The real state of the agents.
pub struct Truth<'a> {
    pub agents: &'a [Agent],
    pub harms: &'a Harms,
    pub now: Moment,
}

impl Truth<'_> {
    /// Returns the members of a fleet, with their numbers.
    fn members(&self, fleet: usize) -> impl Iterator<Item = (usize, &Agent)> {
        self.agents.iter().enumerate().filter(move |(_, agent)| agent.fleet == fleet)
    }

    fn is_bad(&self, content: Content) -> bool {
        self.harms.of(content).is_some()
    }
}

/// What a fault of the operator or of the API server may disable.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum Outage {
    /// The status may be old.
    Leader,
    /// The status must stay true.
    Follower,
}

#[derive(Default)]
pub struct Promises {
    fleets: Vec<FleetRecord>,
    agents: BTreeMap<usize, AgentRecord>,
    outages: Vec<(Outage, Range<Moment>)>,
    /// What the RemoteConfig and its Secret ask for, and since when.
    wanted: (Option<Content>, Moment),
    /// How often a user has asked for each content.
    requests: BTreeMap<Content, usize>,
    /// How often a user has done something that lets one more fleet try a shared edit.
    extra_trials: usize,
    /// The contents whose step has passed without evidence in some fleet. The other fleets may follow.
    continued: BTreeSet<Content>,
    /// When etcd last returned to older data.
    older_etcd_at: Option<Moment>,
    /// The last write of the operator, apart from Leases.
    last_write: (String, Moment),
    observed_version: u64,
}

#[derive(Default)]
struct AgentRecord {
    /// Its own faults.
    troubles: Vec<Range<Moment>>,
    /// When each content last made it exit.
    exits: BTreeMap<Content, Moment>,
    received: BTreeSet<Content>,
    /// When it was last connected with each content, and when it was last healthy.
    ran_at: BTreeMap<Content, Moment>,
    healthy_at: Option<Moment>,
}

#[derive(Default)]
struct FleetRecord {
    number: usize,
    /// `None` while it is deleted.
    object: Option<AgentFleet>,
    absent_at: Option<Moment>,
    /// When a user last changed its spec or its annotations, or dropped its status.
    edited_at: Moment,
    current: Option<Content>,
    update: Option<Content>,
    /// The contents that were its current or its update revision, and when last.
    offered_at: BTreeMap<Content, Moment>,
    /// Whether it has had a revision that worked. Until then, new members get any revision at once.
    has_good_revision: bool,
    /// When it last lost something that the operator cannot know without it.
    forgot_at: Option<Moment>,
    lost_revision_at: Option<Moment>,
    /// The attempts in the order in which they were seen, with their content and their start.
    attempts: Vec<(String, Option<Content>, Moment)>,
    /// The attempts after which a user has asked for another one.
    retried: BTreeSet<String>,
    /// The contents that a user has sent past the gate, or that had no good revision before them.
    forced: BTreeSet<Content>,
    /// The contents that followed a forced bad one. Agents that are unhealthy with that one show no further fault.
    excused: BTreeSet<Content>,
    /// The agents that have got each bad content.
    victims: BTreeMap<Content, BTreeMap<usize, Moment>>,
    /// The versions that were applied during the present pause, freeze or pin.
    held_versions: BTreeSet<u32>,
    /// The update that must not spread, and since when.
    stopped: Option<(Content, Moment)>,
    told: String,
}

impl FleetRecord {
    fn name(&self) -> String {
        fleet_name(self.number)
    }

    fn status(&self) -> Option<&AgentFleetStatus> {
        self.object.as_ref()?.status.as_ref()
    }

    fn rollout(&self) -> Option<&RolloutStatus> {
        self.status()?.rollout.as_ref()
    }

    /// Returns the status and the reason of `Ready`.
    fn ready(&self) -> Option<(bool, &str)> {
        let ready = find(&self.status()?.conditions, ConditionType::Ready)?;
        Some((ready.status == "True", &ready.reason))
    }

    fn is_paused(&self) -> bool {
        self.object.as_ref().is_some_and(|fleet| fleet.spec.rollout.paused)
    }

    fn is_pinned(&self) -> bool {
        self.object.as_ref().is_some_and(|fleet| fleet.spec.revision.is_some())
    }

    fn is_held(&self) -> bool {
        let is_frozen = self.object.as_ref().is_some_and(|fleet| fleet.annotations().contains_key(FREEZE_ANNOTATION));
        is_frozen || self.is_paused() || self.is_pinned()
    }

    /// Reads the fleet again. Returns its previous phase and attempt.
    fn read(&mut self, cluster: &mut Cluster, now: Moment) -> Option<(RolloutPhase, String)> {
        let before = self.rollout().map(|rollout| (rollout.phase, rollout.attempt.clone()));
        let stored = cluster.get(FLEETS, &self.name());
        let version = stored.as_ref().and_then(|stored| stored["metadata"]["resourceVersion"].as_str());
        if version == self.object.as_ref().and_then(|fleet| fleet.metadata.resource_version.as_deref()) {
            return before;
        }
        let object: Option<AgentFleet> = stored.map(|stored| serde_json::from_value(stored).unwrap());
        let written_by_user = |fleet: &AgentFleet| (fleet.uid(), fleet.spec.clone(), fleet.annotations().clone());
        if object.as_ref().map(written_by_user) != self.object.as_ref().map(written_by_user) {
            self.edited_at = now;
        }
        self.object = object;
        let status = self.status().cloned().unwrap_or_default();
        self.current = status.current_revision.and_then(|hash| cluster.content(self.number, &hash));
        self.update = status.update_revision.and_then(|hash| cluster.content(self.number, &hash));
        self.has_good_revision |= status.revisions.iter().any(|record| record.outcome == RevisionOutcome::Completed);
        if !self.has_good_revision {
            self.forced.extend(self.update);
        }
        if self.object.is_some() && !self.is_held() {
            self.held_versions.clear();
        }
        self.follow_stop(now);
        self.tell();
        before
    }

    fn follow_stop(&mut self, now: Moment) {
        let Some(rollout) = self.rollout() else { return };
        let is_stopped = match rollout.phase {
            RolloutPhase::Completed => false,
            RolloutPhase::Progressing => self.is_paused(),
            RolloutPhase::Halted | RolloutPhase::RolledBack => true,
        };
        let update = self.update.filter(|update| is_stopped && Some(*update) != self.current);
        if update != self.stopped.map(|(content, _)| content) {
            self.stopped = update.map(|content| (content, now));
        }
    }

    fn tell(&mut self) {
        let (Some(rollout), Some(update)) = (self.rollout(), self.update) else { return };
        let (is_ready, reason) = self.ready().unwrap_or((false, "unknown"));
        let RolloutStatus { phase, step, attempt, .. } = rollout;
        let mut text = format!(
            "{} shows {phase:?} in step {step} of {update} ({attempt}); Ready={is_ready}, {reason}",
            self.name()
        );
        if let Some(failure) = self.status().and_then(|status| status.failures.first()) {
            text = format!("{text}; {}: {}", failure.host.as_deref().unwrap_or_default(), failure.message);
        }
        if text != self.told {
            story::tell(&text);
            self.told = text;
        }
    }
}

impl Promises {
    pub fn new(fleets: usize) -> Self {
        let fleets = (0..fleets).map(|number| FleetRecord { number, ..FleetRecord::default() }).collect();
        Self { fleets, ..Self::default() }
    }

    /// Reads what has changed in the cluster and in the agents, and checks the status.
    pub fn observe(&mut self, cluster: &mut Cluster, truth: &Truth<'_>) -> Result<()> {
        let now = truth.now;
        for write in cluster.take_writes() {
            cluster.check_status(&write)?;
            self.last_write = (format!("{} {}", write.method, write.path), now);
        }
        self.follow_agents(truth);
        if self.observed_version != cluster.server.version() {
            self.observed_version = cluster.server.version();
            self.follow_wanted(cluster.wanted(), now);
            for number in 0..self.fleets.len() {
                let before = self.fleets[number].read(cluster, now);
                self.check_transition(number, before, truth)?;
                self.check_loss_stays_in_first_step(number, truth)?;
                data::check_no_false_alarm(&self.fleets[number], truth)?;
            }
        }
        for fleet in &mut self.fleets {
            fleet.offered_at.extend([fleet.current, fleet.update].iter().flatten().map(|content| (*content, now)));
            if fleet.object.is_none() {
                fleet.absent_at = Some(now);
            }
        }
        if now.subsec_millis() != 0 {
            return Ok(());
        }
        self.fleets.iter().try_for_each(|fleet| self.check_claims(fleet, truth))
    }

    fn follow_agents(&mut self, truth: &Truth<'_>) {
        for (number, agent) in truth.agents.iter().enumerate() {
            let record = self.agents.entry(number).or_default();
            if !agent.is_connected(truth.now) {
                continue;
            }
            record.ran_at.extend(agent.runs(truth.now).map(|content| (content, truth.now)));
            if agent.is_healthy(truth.harms, truth.now) {
                record.healthy_at = Some(truth.now);
            }
        }
    }

    fn follow_wanted(&mut self, wanted: Option<Content>, now: Moment) {
        if wanted == self.wanted.0 {
            return;
        }
        self.wanted = (wanted, now);
        if let Some(content) = wanted {
            *self.requests.entry(content).or_default() += 1;
        }
    }

    /// Returns whether such an outage, or the recovery from it, has touched the time from `since` on.
    pub fn had_outage(&self, outage: Outage, since: Moment) -> bool {
        self.outages.iter().any(|(kind, time)| *kind == outage && since <= time.end + RECOVERY)
    }

    fn had_any_outage(&self, since: Moment) -> bool {
        self.had_outage(Outage::Leader, since) || self.had_outage(Outage::Follower, since)
    }

    fn troubles(&self, agent: usize, since: Moment) -> impl Iterator<Item = &Range<Moment>> {
        let troubles = self.agents.get(&agent).into_iter().flat_map(|record| &record.troubles);
        troubles.filter(move |time| since <= time.end)
    }

    /// Returns whether no agent runs a version, and no fleet has offered it lately.
    pub fn is_unused(&self, version: u32, truth: &Truth<'_>) -> bool {
        let is_recent =
            |(content, time): (&Content, &Moment)| content.version == version && truth.now < *time + seconds(2);
        let is_offered =
            self.fleets.iter().any(|fleet| fleet.rollout().is_none() || fleet.offered_at.iter().any(is_recent));
        let is_kept = truth.agents.iter().any(|agent| agent.stored().is_some_and(|content| content.version == version));
        !is_offered && !is_kept && !self.had_any_outage(truth.now)
    }

    pub fn note_new_version(&mut self, version: u32) {
        for fleet in self.fleets.iter_mut().filter(|fleet| fleet.is_held()) {
            fleet.held_versions.insert(version);
        }
    }

    /// What a user has decided about a version while it worked no longer counts.
    pub fn note_broken_version(&mut self, version: u32) {
        for fleet in self.fleets.iter_mut().filter(|fleet| !fleet.is_pinned()) {
            fleet.forced.retain(|content| content.version != version);
            fleet.victims.retain(|content, _| content.version != version);
        }
    }

    pub fn note_command(&mut self, fleet: usize, verb: RolloutVerb, attempt: &str) {
        self.extra_trials += 1;
        let fleet = &mut self.fleets[fleet];
        if matches!(verb, RolloutVerb::Continue(_)) {
            self.continued.extend(fleet.update);
        }
        match verb {
            RolloutVerb::Abort | RolloutVerb::Continue(0) => {}
            RolloutVerb::Retry | RolloutVerb::Rotate => drop(fleet.retried.insert(attempt.into())),
            RolloutVerb::Continue(_) => fleet.forced.extend(fleet.update),
            RolloutVerb::Promote => {
                fleet.retried.insert(attempt.into());
                fleet.forced.extend(fleet.update);
            }
        }
    }

    pub fn note_undo(&mut self, fleet: usize, content: Option<Content>) {
        self.extra_trials += 1;
        self.fleets[fleet].forced.extend(content);
    }

    /// Call it before the status is dropped.
    pub fn note_lost_status(&mut self, fleet: usize, cluster: &Cluster, now: Moment) {
        self.extra_trials += 1;
        let fleet = &mut self.fleets[fleet];
        fleet.edited_at = now;
        let secret = cluster.get("secrets", &history_secret_name(&fleet.name()));
        let secret = secret.map(|secret| serde_json::from_value::<k8s_openapi::api::core::v1::Secret>(secret).unwrap());
        let stored = secret.and_then(|secret| FleetHistory::parse(&secret.data?.get(HISTORY_KEY)?.0));
        let Some(stored) = stored else {
            story::tell(format!("{} loses both its status and its history", fleet.name()));
            fleet.forgot_at = Some(now);
            fleet.has_good_revision = false;
            return;
        };
        // The Secret is written a moment after the status.
        if fleet.status().and_then(FleetHistory::of).is_some_and(|latest| !latest.is_stored_as(&stored)) {
            story::tell(format!("{} loses its last decision", fleet.name()));
            fleet.forgot_at = Some(now);
        }
    }

    /// Call it before the Secret is deleted.
    pub fn note_deleted_history(&mut self, fleet: usize, now: Moment) {
        let fleet = &mut self.fleets[fleet];
        // The status may have been dropped in this very tick.
        if fleet.rollout().is_none() || fleet.edited_at == now {
            story::tell(format!("{} loses its history before it has its status again", fleet.name()));
            fleet.forgot_at = Some(now);
            fleet.has_good_revision = false;
        }
    }

    pub fn note_deleted_revision(&mut self, fleet: usize, now: Moment) {
        self.fleets[fleet].lost_revision_at = Some(now);
    }

    pub fn note_older_etcd(&mut self, now: Moment) {
        self.older_etcd_at = Some(now);
        self.extra_trials += self.fleets.len();
        for fleet in &mut self.fleets {
            fleet.forgot_at = Some(now);
            fleet.edited_at = now;
            fleet.has_good_revision = false;
            fleet.held_versions.clear();
        }
    }

    pub fn note_trouble(&mut self, agent: usize, time: Range<Moment>) {
        self.extra_trials += 1;
        self.agents.entry(agent).or_default().troubles.push(time);
    }

    pub fn note_exit(&mut self, agent: usize, content: Content, now: Moment) {
        self.agents.entry(agent).or_default().exits.insert(content, now);
    }

    pub fn note_outage(&mut self, outage: Outage, time: Range<Moment>) {
        self.outages.push((outage, time));
    }
}

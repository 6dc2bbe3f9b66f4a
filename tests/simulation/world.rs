//! Lets the time pass for replicas and agents, and carries out the events of a scenario.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use anyhow::{Result, bail};
use fake_api_server::Snapshot;
use jiff::SignedDuration;
use opamp_operator_api::{
    freeze::FREEZE_ANNOTATION,
    rollout::{ROLLOUT_ANNOTATION, RolloutVerb},
};
use opamp_operator_core::{
    fleets::history_secret::history_secret_name,
    revisions::revision_secret::revision_secret_name,
    rollout::history::{previous, short},
};
use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use serde_json::{Value, json};

use crate::{
    Moment, Random, TICK,
    agent::{Agent, Habit},
    cluster::{Cluster, FLEETS, PROGRESS_DEADLINE, REMOTE_CONFIG, REMOTE_CONFIGS, fleet_name},
    collector::BackendFault,
    content::{Content, Harm, Harms},
    network::{ApiLink, ReplicaNetwork, Socket, SocketEnd},
    promises::{Outage, Promises, Truth},
    replica::Replica,
    scenario::{AgentEvent, ClusterEvent, Edit, Event, FIRST_EVENT, FleetEvent, ReplicaEvent, Role, Scenario, between},
    seconds, story, wall,
};

/// How long the fleets may take to settle: several progress deadlines, and the longest delay between retries.
const SETTLE_LIMIT: Duration = Duration::from_secs(720);

/// Runs the scenario of a seed, ends its faults, and lets a user repair what the user has broken.
pub fn simulate(seed: u64) -> Result<()> {
    let mut random = Random::seed_from_u64(seed);
    let scenario = Scenario::new(seed, &mut random);
    let mut world = World::new(&scenario, random);
    let result = world.run();
    if result.is_err() {
        world.cluster.tell_objects();
    }
    result
}

/// The place of one replica. Kubernetes starts a new process if it has none.
#[derive(Default)]
struct Pod {
    replica: Option<Replica>,
    starts_at: Moment,
    stalled_until: Moment,
    cut_from_replicas_until: Moment,
    cut_from_api_server_until: Moment,
    watches_delayed_until: Moment,
}

impl Pod {
    fn api_link(&self, now: Moment) -> ApiLink {
        if now < self.cut_from_api_server_until {
            return ApiLink::Cut;
        }
        if now < self.watches_delayed_until { ApiLink::WatchesDelayed } else { ApiLink::Open }
    }
}

/// What a user or a tool does later.
enum Sequel {
    Create(&'static str, Value),
    PatchFleet(usize, &'static str, Value),
    DeleteAgent(String),
    EndApiFault,
}

struct World<'a> {
    scenario: &'a Scenario,
    now: Moment,
    random: Random,
    cluster: Cluster,
    network: ReplicaNetwork,
    pods: Vec<Pod>,
    started_replicas: u8,
    agents: Vec<Agent>,
    harms: Harms,
    /// The versions that the RemoteConfig has had.
    versions: Vec<u32>,
    last_password: u32,
    sequels: Vec<(Moment, Sequel)>,
    /// One for each of the last seconds.
    etcd_backups: VecDeque<Snapshot>,
    /// When the last fault ends.
    faults_until: Moment,
    promises: Promises,
}

impl<'a> World<'a> {
    fn new(scenario: &'a Scenario, mut random: Random) -> Self {
        let Scenario { replicas, fleets, failure_policy, .. } = scenario;
        story::tell(format!("{replicas} replicas serve {fleets} fleets with failurePolicy {failure_policy}"));
        let cluster = Cluster::new(Random::from_rng(&mut random));
        cluster.server.set_time(wall(Moment::ZERO) - seconds(60));
        cluster.set_password(Content::FIRST.password);
        cluster.set_version(Content::FIRST.version);
        (0..*fleets).for_each(|number| cluster.create_fleet(number, failure_policy));
        cluster.server.set_time(wall(Moment::ZERO));
        if scenario.has_catch_all {
            story::tell("a younger fleet selects all agents");
            cluster.create_catch_all();
        }
        let mut world = Self {
            scenario,
            now: Moment::ZERO,
            random,
            cluster,
            network: ReplicaNetwork::default(),
            pods: (0..*replicas).map(|_| Pod::default()).collect(),
            started_replicas: 0,
            agents: Vec::new(),
            harms: Harms::default(),
            versions: vec![Content::FIRST.version],
            last_password: Content::FIRST.password,
            sequels: Vec::new(),
            etcd_backups: VecDeque::new(),
            faults_until: Moment::ZERO,
            promises: Promises::new(*fleets),
        };
        (0..scenario.agents.len()).for_each(|number| world.add_agent(number % fleets));
        world
    }

    fn run(&mut self) -> Result<()> {
        if self.scenario.begins_calmly {
            self.settle(Promises::check_green)?;
        }
        self.begin_lies();
        let delay = self.now.saturating_sub(FIRST_EVENT);
        for (time, event) in &self.scenario.events {
            while self.now < *time + delay {
                self.tick()?;
            }
            self.carry_out(*event);
        }
        while self.has_faults() {
            self.tick()?;
        }
        story::tell("the faults are over");
        self.settle(Promises::check_settled)?;
        self.accept_changed_data()?;
        if self.promises.check_green(&self.truth()).is_err() {
            self.repair();
            self.settle(Promises::check_green)?;
        }
        if self.scenario.is_about_data() {
            return self.settle(Promises::check_idle_with_counters);
        }
        self.settle(Promises::check_idle)
    }

    fn begin_lies(&mut self) {
        for (agent, workload) in self.agents.iter_mut().zip(&self.scenario.workloads) {
            agent.workload = *workload;
            if let Some(lie) = workload.and_then(|workload| workload.lie) {
                story::tell(format!("{} begins to lie: {lie:?}", agent.name));
            }
        }
    }

    /// Lets a user continue each rollout that asks whether less data is intended.
    fn accept_changed_data(&mut self) -> Result<()> {
        let fleets = self.promises.fleets_with_changed_data();
        if fleets.is_empty() {
            return Ok(());
        }
        for fleet in fleets {
            self.act_on_fleet(fleet, FleetEvent::Continue);
        }
        self.settle(Promises::check_accepted)
    }

    fn add_agent(&mut self, fleet: usize) {
        let number = self.agents.len();
        let habit = self.scenario.agents[number % self.scenario.agents.len()];
        let starts_at = self.now + between(0, 2, &mut self.random);
        story::tell(format!("agent-{number} belongs to {}, and has the habit {habit:?}", fleet_name(fleet)));
        let mut agent = Agent::new(number, fleet, habit, starts_at, &mut self.random);
        agent.workload = self.scenario.workload(number);
        if let Some(workload) = agent.workload {
            story::tell(format!("agent-{number} reports its counters; its traffic is {:?}", workload.traffic));
        }
        self.agents.push(agent);
    }

    fn truth(&self) -> Truth<'_> {
        Truth { agents: &self.agents, harms: &self.harms, now: self.now }
    }

    fn has_faults(&self) -> bool {
        self.now < self.faults_until || !self.sequels.is_empty()
    }

    /// Lets the time pass until a check succeeds.
    fn settle(&mut self, check: fn(&Promises, &Truth<'_>) -> Result<()>) -> Result<()> {
        let limit = self.now + SETTLE_LIMIT;
        loop {
            self.tick()?;
            if self.now.subsec_millis() != 0 {
                continue;
            }
            let result = check(&self.promises, &self.truth());
            if result.is_ok() || limit <= self.now {
                return result;
            }
        }
    }

    fn tick(&mut self) -> Result<()> {
        self.cluster.server.set_time(wall(self.now));
        self.back_up_etcd();
        self.run_sequels();
        self.run_replicas()?;
        self.now += TICK;
        story::set_time(self.now);
        let truth = Truth { agents: &self.agents, harms: &self.harms, now: self.now };
        self.promises.observe(&mut self.cluster, &truth)?;
        self.run_agents()
    }

    fn back_up_etcd(&mut self) {
        if self.now.subsec_millis() == 0 {
            self.etcd_backups.push_front(self.cluster.server.snapshot());
            self.etcd_backups.truncate(30);
        }
    }

    fn run_sequels(&mut self) {
        let now = self.now;
        for (_, sequel) in self.sequels.extract_if(.., |(time, _)| *time <= now) {
            match sequel {
                Sequel::Create(resource, object) => {
                    let name = object["metadata"]["name"].as_str().unwrap();
                    if self.cluster.get(resource, name).is_none() {
                        story::tell(format!("{name} is created again"));
                        self.cluster.server.put(resource, object);
                    }
                }
                Sequel::PatchFleet(fleet, what, patch) => {
                    story::tell(format!("a user {what} {}", fleet_name(fleet)));
                    self.cluster.patch_fleet(fleet, &patch);
                }
                Sequel::DeleteAgent(name) => drop(self.cluster.delete("agents", &name)),
                Sequel::EndApiFault => *self.cluster.fault.lock() = None,
            }
        }
    }

    fn run_replicas(&mut self) -> Result<()> {
        let now = self.now;
        let cut_off = self.pods.iter().filter(|pod| now < pod.cut_from_replicas_until);
        self.network.set_cut_off(cut_off.filter_map(|pod| Some(pod.replica.as_ref()?.address)).collect());
        for pod in &mut self.pods {
            pod.replica.take_if(|replica| replica.has_exited());
            if pod.replica.is_none() && pod.starts_at <= now {
                let skew = SignedDuration::from_secs(*[0, 0, -600, -20, 20, 600].choose(&mut self.random).unwrap());
                self.started_replicas += 1;
                let replica =
                    Replica::start(self.started_replicas, wall(now) + skew, now, &self.cluster.server, &self.network);
                story::tell(format!("{} starts on a node whose clock is off by {skew:#}", replica.name));
                *pod = Pod { replica: Some(replica), ..Pod::default() };
            }
            let link = pod.api_link(now);
            let Some(replica) = &mut pod.replica else { continue };
            replica.api_link.send_if_modified(|previous| std::mem::replace(previous, link) != link);
            if pod.stalled_until <= now {
                replica.run(now);
            }
            if replica.has_failed() {
                bail!("a task of {} has ended", replica.name);
            }
        }
        Ok(())
    }

    fn run_agents(&mut self) -> Result<()> {
        for number in 0..self.agents.len() {
            let activity = self.agents[number].tick(&self.harms, self.now, &mut self.random);
            if let Some(socket) = activity.opened {
                self.balance(socket);
            }
            if activity.is_renamed {
                self.promises.note_trouble(number, self.now..self.now + PROGRESS_DEADLINE);
            }
            if let Some(content) = activity.killed_by {
                self.promises.note_exit(number, content, self.now);
            }
            if let Some(content) = activity.received {
                story::tell(format!("{} gets {content}", self.agents[number].name));
                let truth = Truth { agents: &self.agents, harms: &self.harms, now: self.now };
                self.promises.check_offer(number, content, &truth)?;
            }
        }
        Ok(())
    }

    /// Gives a connection to any replica that is ready.
    fn balance(&mut self, socket: Socket) {
        let running = self.pods.iter_mut().filter(|pod| pod.stalled_until <= self.now);
        let mut ready: Vec<_> = running.filter_map(|pod| pod.replica.as_mut()).filter(|it| it.is_ready()).collect();
        if ready.is_empty() {
            socket.borrow_mut().end = Some(SocketEnd::Closed);
            return;
        }
        let chosen = self.random.random_range(0..ready.len());
        ready[chosen].accept(socket);
    }

    /// Lifts all holds, and makes a good edit.
    fn repair(&mut self) {
        story::tell("a user removes all holds, and repairs the configuration");
        // No rollout can reach agents that exit all the time.
        self.harms.versions.values_mut().filter(|harm| **harm == Harm::Exit).for_each(|harm| *harm = Harm::Unhealthy);
        // A liar can fail each rollout by itself.
        self.agents.iter_mut().flat_map(|agent| &mut agent.workload).for_each(|workload| workload.lie = None);
        for fleet in 0..self.scenario.fleets {
            let metadata = json!({"annotations": {FREEZE_ANNOTATION: null}});
            self.cluster.patch_fleet(
                fleet,
                &json!({"metadata": metadata, "spec": {"revision": null, "rollout": {"paused": null}}}),
            );
        }
        if self.agents.iter().any(|agent| agent.stored() == Some(Content::CATCH_ALL)) {
            self.cluster.delete(FLEETS, "catch-all");
        }
        self.edit(Edit::RightPassword);
        self.edit(Edit::NewVersion(None));
    }

    fn carry_out(&mut self, event: Event) {
        match event {
            Event::Edit(edit) => self.edit(edit),
            Event::Fleet(fleet, event) => self.act_on_fleet(fleet, event),
            Event::Agent(agent, event) => self.disturb_agent(agent, event),
            Event::Replica(role, event) => self.disturb_replica(role, event),
            Event::Cluster(event) => self.disturb_cluster(event),
            Event::Backend(fault, time) => self.disturb_backend(fault, time),
        }
    }

    fn later(&mut self, delay: Duration, sequel: Sequel) {
        self.sequels.push((self.now + delay, sequel));
    }

    fn edit(&mut self, edit: Edit) {
        let newest = *self.versions.iter().max().unwrap();
        match edit {
            Edit::NewVersion(harm) => {
                self.harms.versions.extend(harm.map(|harm| (newest + 1, harm)));
                self.promises.note_new_version(newest + 1);
                self.set_version(newest + 1);
            }
            Edit::Back(harm) => {
                let [.., before, _] = self.versions[..] else { return };
                if let Some(harm) = harm
                    && self.promises.is_unused(before, &self.truth())
                {
                    story::tell(format!("version {before} no longer works"));
                    self.harms.versions.insert(before, harm);
                    self.promises.note_broken_version(before);
                }
                self.set_version(before);
            }
            Edit::RightPassword => self.set_password(None),
            Edit::WrongPassword(harm) => self.set_password(Some(harm)),
        }
    }

    fn set_password(&mut self, harm: Option<Harm>) {
        self.last_password += 1;
        self.harms.wrong_passwords.extend(harm.map(|harm| (self.last_password, harm)));
        let remark = if harm.is_some() { ", which is wrong" } else { "" };
        story::tell(format!("a user sets password {}{remark}", self.last_password));
        self.cluster.set_password(self.last_password);
    }

    fn set_version(&mut self, version: u32) {
        let harm = self.harms.versions.get(&version).map_or_else(|| "good".into(), |harm| format!("bad: {harm:?}"));
        story::tell(format!("a user applies version {version}, which is {harm}"));
        self.versions.push(version);
        self.cluster.set_version(version);
    }

    fn act_on_fleet(&mut self, number: usize, event: FleetEvent) {
        let Some(fleet) = self.cluster.fleet(number) else { return };
        let name = fleet_name(number);
        let status = fleet.status.unwrap_or_default();
        story::tell(format!("{name}: {event:?}"));
        let step = status.rollout.as_ref().map_or(0, |rollout| rollout.step);
        match event {
            FleetEvent::Abort => self.command(number, RolloutVerb::Abort),
            FleetEvent::Retry => self.command(number, RolloutVerb::Retry),
            FleetEvent::Continue => self.command(number, RolloutVerb::Continue(step)),
            FleetEvent::Promote => self.command(number, RolloutVerb::Promote),
            FleetEvent::Rotate => self.command(number, RolloutVerb::Rotate),
            FleetEvent::Pause(time) => {
                self.hold(
                    number,
                    time,
                    "resumes",
                    json!(true),
                    |paused| json!({"spec": {"rollout": {"paused": paused}}}),
                );
            }
            FleetEvent::Freeze(time) => {
                let patch = |until| json!({"metadata": {"annotations": {FREEZE_ANNOTATION: until}}});
                self.hold(number, time, "unfreezes", json!("2999-01-01"), patch);
            }
            FleetEvent::Undo(time) => {
                let previous = previous(&status).map(|record| short(&record.hash));
                let Some(revision) = previous.or(status.current_revision.as_deref()) else { return };
                self.promises.note_undo(number, self.cluster.content(number, revision));
                self.hold(number, time, "unpins", json!(revision), |revision| json!({"spec": {"revision": revision}}));
            }
            FleetEvent::ClearStatus => {
                self.promises.note_lost_status(number, &self.cluster, self.now);
                self.cluster.patch_fleet(number, &json!({"status": null}));
            }
            FleetEvent::Recreate(delay) => {
                self.promises.note_lost_status(number, &self.cluster, self.now);
                let manifest = self.cluster.delete(FLEETS, &name).unwrap();
                self.later(delay, Sequel::Create(FLEETS, manifest));
            }
            FleetEvent::DeleteRevisionSecret => {
                let hash = status.current_revision.unwrap_or_default();
                self.promises.note_deleted_revision(number, self.now);
                self.cluster.delete("secrets", &revision_secret_name(&name, &hash));
            }
            FleetEvent::DeleteHistorySecret => {
                self.promises.note_deleted_history(number, self.now);
                self.cluster.delete("secrets", &history_secret_name(&name));
            }
            FleetEvent::ScaleToZero(time) => self.replace_members(number, time),
            FleetEvent::Grow(agents) => (0..agents).for_each(|_| self.add_agent(number)),
        }
    }

    /// The annotation stays, as it does in Git.
    fn command(&mut self, fleet: usize, verb: RolloutVerb) {
        let Some(rollout) = self.cluster.fleet(fleet).and_then(|fleet| fleet.status?.rollout) else { return };
        self.promises.note_command(fleet, verb, &rollout.attempt);
        let annotations = json!({ROLLOUT_ANNOTATION: rollout.command(verb).to_string()});
        self.cluster.patch_fleet(fleet, &json!({"metadata": {"annotations": annotations}}));
    }

    /// Sets a field of a fleet for some time.
    fn hold(&mut self, fleet: usize, time: Duration, release: &'static str, value: Value, patch: fn(Value) -> Value) {
        self.cluster.patch_fleet(fleet, &patch(value));
        // Some users forget it.
        if self.random.random_bool(0.8) {
            self.later(time, Sequel::PatchFleet(fleet, release, patch(Value::Null)));
        }
    }

    fn replace_members(&mut self, fleet: usize, after: Duration) {
        let members: BTreeSet<_> =
            (0..self.agents.len()).filter(|number| self.agents[*number].fleet == fleet).collect();
        for number in members {
            self.later(seconds(1), Sequel::DeleteAgent(self.agents[number].uid.to_string()));
            self.agents[number].be_replaced(after, self.now, &mut self.random);
            self.promises.note_trouble(number, self.now..self.now + after);
        }
        self.faults_until = self.faults_until.max(self.now + after);
    }

    fn disturb_agent(&mut self, number: usize, event: AgentEvent) {
        story::tell(format!("{}: {event:?}", self.agents[number].name));
        let lasts = match event {
            AgentEvent::Crash(time) | AgentEvent::Unhealthy(time) | AgentEvent::Flap(time) => time,
            AgentEvent::Reboot => seconds(5),
            AgentEvent::Reconnect | AgentEvent::LoseState | AgentEvent::ReturnToSnapshot | AgentEvent::LoseFiles => {
                seconds(1)
            }
            AgentEvent::DeleteObject => {
                self.cluster.delete("agents", &self.agents[number].uid.to_string());
                Duration::ZERO
            }
        };
        self.agents[number].suffer(event, self.now);
        self.promises.note_trouble(number, self.now..self.now + lasts);
        // Its collector starts a second time with the files. A replica that has not seen the offer counts two restarts.
        if matches!(event, AgentEvent::LoseFiles) && self.agents[number].habit == Habit::Polls {
            self.promises.note_trouble(number, self.now..self.now + lasts);
        }
        self.faults_until = self.faults_until.max(self.now + lasts);
    }

    fn disturb_replica(&mut self, role: Role, event: ReplicaEvent) {
        let leader = self.cluster.leader();
        let has_role = |replica: &Replica| (leader.as_ref() == Some(&replica.name)) == matches!(role, Role::Leader);
        let Some(pod) = self.pods.iter_mut().find(|pod| pod.replica.as_ref().is_some_and(has_role)) else { return };
        let replica = pod.replica.as_ref().unwrap();
        story::tell(format!("{}, a {role:?}: {event:?}", replica.name));
        let until = self.now + event.duration();
        match event {
            ReplicaEvent::Kill(_) => *pod = Pod { starts_at: until, ..Pod::default() },
            ReplicaEvent::Terminate(_) => {
                replica.terminate();
                pod.starts_at = until;
            }
            ReplicaEvent::Stall(_) => pod.stalled_until = until,
            ReplicaEvent::CutFromReplicas(_) => pod.cut_from_replicas_until = until,
            ReplicaEvent::CutFromApiServer(_) => pod.cut_from_api_server_until = until,
            ReplicaEvent::CutFromBoth(_) => {
                pod.cut_from_replicas_until = until;
                pod.cut_from_api_server_until = until;
            }
            ReplicaEvent::DelayWatches(_) => pod.watches_delayed_until = until,
        }
        let outage = match role {
            Role::Leader => Outage::Leader,
            // It may be the one that has to take over.
            Role::Follower if self.promises.had_outage(Outage::Leader, self.now) => Outage::Leader,
            Role::Follower => Outage::Follower,
        };
        self.note_outage(outage, until);
    }

    fn note_outage(&mut self, outage: Outage, until: Moment) {
        self.promises.note_outage(outage, self.now..until);
        self.faults_until = self.faults_until.max(until);
    }

    fn disturb_backend(&mut self, fault: BackendFault, time: Duration) {
        story::tell(format!("the backend: {fault:?} for {time:?}"));
        self.harms.backend_faults.push((fault, self.now..self.now + time));
        self.faults_until = self.faults_until.max(self.now + time);
    }

    fn disturb_cluster(&mut self, event: ClusterEvent) {
        story::tell(format!("the cluster: {event:?}"));
        match event {
            ClusterEvent::ApiFault(fault, time) => {
                *self.cluster.fault.lock() = Some(fault);
                self.later(time, Sequel::EndApiFault);
                self.note_outage(Outage::Leader, self.now + time);
            }
            ClusterEvent::Compact => {
                self.cluster.server.compact();
                self.note_outage(Outage::Follower, self.now);
            }
            ClusterEvent::DeleteLeases => {
                self.cluster.delete_all("leases");
                self.note_outage(Outage::Leader, self.now);
            }
            ClusterEvent::RecreateRemoteConfig(delay) => {
                let Some(manifest) = self.cluster.delete(REMOTE_CONFIGS, REMOTE_CONFIG) else { return };
                self.later(delay, Sequel::Create(REMOTE_CONFIGS, manifest));
            }
            ClusterEvent::Restore(backup) => {
                (0..self.scenario.fleets)
                    .for_each(|fleet| self.promises.note_lost_status(fleet, &self.cluster, self.now));
                let starts_at = self.now + seconds(5);
                self.pods.fill_with(|| Pod { starts_at, ..Pod::default() });
                self.cluster.restore(backup);
                self.note_outage(Outage::Leader, starts_at);
            }
            ClusterEvent::RestoreEtcd(age) => {
                let index = usize::try_from(age.as_secs()).unwrap().min(self.etcd_backups.len() - 1);
                self.cluster.server.restore(self.etcd_backups[index].clone());
                self.etcd_backups.clear();
                self.promises.note_older_etcd(self.now);
                self.note_outage(Outage::Leader, self.now);
                self.recreate_missing();
            }
        }
    }

    /// Creates what was missing when the backup of etcd was taken, as a GitOps tool would.
    fn recreate_missing(&mut self) {
        self.etcd_backups.push_front(self.cluster.server.snapshot());
        if self.cluster.get(REMOTE_CONFIGS, REMOTE_CONFIG).is_none() {
            self.cluster.set_version(*self.versions.last().unwrap());
        }
        for fleet in (0..self.scenario.fleets).filter(|fleet| self.cluster.fleet(*fleet).is_none()) {
            self.cluster.create_fleet(fleet, self.scenario.failure_policy);
        }
    }
}

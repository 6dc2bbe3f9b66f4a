//! Makes up a bad day. It depends only on the seed, so a seed keeps its events when the operator changes.

use std::time::Duration;

use rand::{RngExt as _, seq::IndexedRandom as _};

use crate::{
    Moment, Random,
    agent::Habit,
    collector::{BackendFault, Traffic},
    content::{Harm, Loss},
    data_flow::{Lie, Workload},
    seconds,
};

/// The first revision has been rolled out by then, unless its agents are slow.
pub const FIRST_EVENT: Moment = Duration::from_secs(35);

/// A seed with one of these remainders of 20 is about data. Such a day is several times as long, so they are few.
/// Another remainder would change the story of a seed in `regressions.txt`.
const DATA_SEEDS: [u64; 3] = [3, 14, 16];

const FAULTS: [EventKind; 9] = [command, hold, loss, members, agent, agent, replica, replica, cluster];

#[derive(Debug)]
pub struct Scenario {
    pub replicas: usize,
    /// All of them name the same RemoteConfig.
    pub fleets: usize,
    /// Whether a younger fleet selects all agents.
    pub has_catch_all: bool,
    /// `Rollback` or `Pause`.
    pub failure_policy: &'static str,
    pub agents: Vec<Habit>,
    /// One for each agent, or `None` if it reports no counters. Empty unless the day is about data.
    pub workloads: Vec<Option<Workload>>,
    /// Whether the events wait until the first revision is completed.
    pub begins_calmly: bool,
    pub events: Vec<(Moment, Event)>,
}

#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// A change of the RemoteConfig or its Secret.
    Edit(Edit),
    /// What a user does with the fleet that has this number.
    Fleet(usize, FleetEvent),
    /// What happens to the agent that has this number.
    Agent(usize, AgentEvent),
    Replica(Role, ReplicaEvent),
    Cluster(ClusterEvent),
    /// The backend of all collectors is down for this time.
    Backend(BackendFault, Duration),
}

#[derive(Clone, Copy, Debug)]
pub enum Edit {
    NewVersion(Option<Harm>),
    /// Returns to the version before. If it has a harm, that version no longer works.
    Back(Option<Harm>),
    RightPassword,
    WrongPassword(Harm),
}

#[derive(Clone, Copy, Debug)]
pub enum FleetEvent {
    Abort,
    Retry,
    Continue,
    Promote,
    Rotate,
    Pause(Duration),
    Freeze(Duration),
    /// Pins the fleet to its previous revision, or else to the current one.
    Undo(Duration),
    ClearStatus,
    /// Deletes the fleet, and creates it again after this time.
    Recreate(Duration),
    DeleteRevisionSecret,
    DeleteHistorySecret,
    /// All members leave for good, and their objects are deleted. New ones come after this time.
    ScaleToZero(Duration),
    /// Agents join.
    Grow(usize),
}

#[derive(Clone, Copy, Debug)]
pub enum AgentEvent {
    Reconnect,
    /// Its process is killed, and starts again after this time.
    Crash(Duration),
    /// Its machine restarts. The server still has the old connection.
    Reboot,
    /// It restarts with an empty disk.
    LoseState,
    /// It restarts with the state that it had before its last update.
    ReturnToSnapshot,
    /// It restarts without its files, but remembers that it has applied them.
    LoseFiles,
    Unhealthy(Duration),
    /// Its health changes every few seconds.
    Flap(Duration),
    DeleteObject,
}

#[derive(Clone, Copy, Debug)]
pub enum Role {
    Leader,
    Follower,
}

/// Each lasts for its duration.
#[derive(Clone, Copy, Debug)]
pub enum ReplicaEvent {
    Kill(Duration),
    Terminate(Duration),
    /// The process gets no CPU time.
    Stall(Duration),
    CutFromReplicas(Duration),
    CutFromApiServer(Duration),
    CutFromBoth(Duration),
    /// Its requests work, but its watches deliver nothing.
    DelayWatches(Duration),
}

impl ReplicaEvent {
    pub fn duration(self) -> Duration {
        let (Self::Kill(time)
        | Self::Terminate(time)
        | Self::Stall(time)
        | Self::CutFromReplicas(time)
        | Self::CutFromApiServer(time)
        | Self::CutFromBoth(time)
        | Self::DelayWatches(time)) = self;
        time
    }
}

#[derive(Clone, Copy, Debug)]
pub enum ClusterEvent {
    ApiFault(ApiFault, Duration),
    /// All watches get status 410.
    Compact,
    DeleteLeases,
    /// The RemoteConfig is deleted, and created again after this time.
    RecreateRemoteConfig(Duration),
    /// A backup of this moment is restored into a new cluster.
    Restore(Backup),
    /// etcd returns to its state of this long ago.
    RestoreEtcd(Duration),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Backup {
    WithStatus,
    WithoutStatus,
}

/// What the API server does with half of all requests.
#[derive(Clone, Copy, Debug)]
pub enum ApiFault {
    Slow,
    Conflict,
    TooManyRequests,
    InternalError,
    LoseResponse,
}

/// Makes up one event of a kind.
type EventKind = fn(&mut Random, &Scenario) -> Event;

impl Scenario {
    pub fn new(seed: u64, random: &mut Random) -> Self {
        if DATA_SEEDS.contains(&(seed % 20)) {
            return Self::about_data(random);
        }
        let fleets = *[1, 1, 1, 1, 1, 2, 2, 7].choose(random).unwrap();
        let agents = if fleets == 7 { 7 } else { fleets * random.random_range(2..=5) };
        let habits = some_of(&Habit::ALL, random);
        let mut scenario = Self {
            replicas: *[1, 2, 2, 2, 3].choose(random).unwrap(),
            fleets,
            has_catch_all: random.random_bool(0.15),
            failure_policy: if random.random_bool(0.25) { "Pause" } else { "Rollback" },
            agents: (0..agents).map(|_| *habits.choose(random).unwrap()).collect(),
            workloads: Vec::new(),
            begins_calmly: !seed.is_multiple_of(5),
            events: Vec::new(),
        };
        // With all kinds in each seed, they would hide each other.
        let kinds = some_of(&FAULTS, random);
        let mut now = FIRST_EVENT;
        let planned = planned_edits(seed, random);
        let edits = if planned.is_empty() { random.random_range(1..=4_u32) as usize } else { planned.len() };
        for number in 0..edits {
            let (edit, until_next) =
                planned.get(number).copied().unwrap_or_else(|| (edit(random), between(3, 40, random)));
            scenario.events.push((now, Event::Edit(edit)));
            for _ in 0..random.random_range(0..=4) {
                // A fault matters most just before an edit, and during its first step.
                let latest = if random.random_bool(0.5) { seconds(12) } else { until_next + seconds(4) };
                let time = now.saturating_sub(seconds(4)) + random.random_range(Duration::ZERO..latest);
                scenario.events.push((time, kinds.choose(random).unwrap()(random, &scenario)));
            }
            now += until_next;
        }
        scenario.events.sort_by_key(|(time, _)| *time);
        scenario
    }

    /// Makes up a day for one fleet whose agents report their counters.
    fn about_data(random: &mut Random) -> Self {
        let workloads = if random.random_bool(0.35) { workloads_with_liar(random) } else { honest_workloads(random) };
        let habits = some_of(&Habit::ALL, random);
        let mut scenario = Self {
            replicas: one_of([1, 2, 2, 3], random),
            fleets: 1,
            has_catch_all: false,
            failure_policy: if random.random_bool(0.25) { "Pause" } else { "Rollback" },
            agents: workloads.iter().map(|_| *habits.choose(random).unwrap()).collect(),
            workloads,
            begins_calmly: true,
            events: Vec::new(),
        };
        let kinds = some_of(&FAULTS, random);
        // An outage may begin before the edit.
        let mut now = FIRST_EVENT + seconds(20);
        for _ in 0..random.random_range(1..=2) {
            scenario.events.push((now, Event::Edit(data_edit(random))));
            // The counters need most of a minute to decide a step.
            for _ in 0..random.random_range(0..=3) {
                let time = now.saturating_sub(seconds(4)) + between(0, 50, random);
                scenario.events.push((time, kinds.choose(random).unwrap()(random, &scenario)));
            }
            if random.random_bool(0.35) {
                let time = now.saturating_sub(seconds(20)) + between(0, 60, random);
                let fault = one_of([BackendFault::Unreachable, BackendFault::Rejects], random);
                // Longer than the pause between two bursts, so that each agent with traffic notices it.
                scenario.events.push((time, Event::Backend(fault, between(40, 100, random))));
            }
            now += between(10, 70, random);
        }
        scenario.events.sort_by_key(|(time, _)| *time);
        scenario
    }

    pub fn is_about_data(&self) -> bool {
        !self.workloads.is_empty()
    }

    /// Returns the workload with which an agent starts. One that joins later is like one of the first.
    pub fn workload(&self, agent: usize) -> Option<Workload> {
        let workload = self.workloads[agent.checked_rem(self.workloads.len())?]?;
        // A liar could fail the first revision, so it waits for that.
        Some(Workload { lie: None, ..workload })
    }
}

fn honest_workloads(random: &mut Random) -> Vec<Option<Workload>> {
    let kinds = some_of(&[Some(Traffic::Steady), Some(Traffic::Steady), Some(Traffic::Idle), None], random);
    let agents = random.random_range(1..=5);
    let workload = |_| {
        let traffic = if random.random_bool(0.3) { bursts(random) } else { (*kinds.choose(random).unwrap())? };
        Some(Workload { traffic, lie: None })
    };
    (0..agents).map(workload).collect()
}

/// Each agent has at least three witnesses, of which one may be the liar.
fn workloads_with_liar(random: &mut Random) -> Vec<Option<Workload>> {
    let agents = random.random_range(4..=5);
    let liar = random.random_range(0..agents);
    let lie = one_of([Lie::Contrary, Lie::Contrary, Lie::TinyShare, Lie::HugeNumbers], random);
    let workload = |number| {
        let traffic = if random.random_bool(0.3) { bursts(random) } else { Traffic::Steady };
        Some(Workload { traffic, lie: (number == liar).then_some(lie) })
    };
    (0..agents).map(workload).collect()
}

fn bursts(random: &mut Random) -> Traffic {
    Traffic::Bursty(seconds(random.random_range(10..=25)))
}

fn data_edit(random: &mut Random) -> Edit {
    use Loss::{DeadEndpoint, Filter, Nop, RefusedToken, RefusingReceivers};
    let loss = one_of([DeadEndpoint, RefusedToken, Nop, RefusingReceivers, Filter, Filter], random);
    match random.random_range(0..20) {
        0..6 => Edit::NewVersion(None),
        6..16 => Edit::NewVersion(Some(Harm::LosesData(loss))),
        16 => Edit::NewVersion(Some(harm(random))),
        17 => Edit::Back(None),
        18 => Edit::RightPassword,
        _ => Edit::WrongPassword(Harm::LosesData(RefusedToken)),
    }
}

/// Returns at least one of the items.
fn some_of<T: Copy>(items: &[T], random: &mut Random) -> Vec<T> {
    let amount = random.random_range(1..=items.len());
    items.sample(random, amount).copied().collect()
}

fn one_of<T: Copy, const N: usize>(items: [T; N], random: &mut Random) -> T {
    *items.choose(random).unwrap()
}

/// Takes seconds.
pub fn between(shortest: u64, longest: u64, random: &mut Random) -> Duration {
    Duration::from_millis(random.random_range(shortest * 1_000..=longest * 1_000))
}

/// Returns two edits that belong together, and the time after each. Chance would rarely bring them about.
fn planned_edits(seed: u64, random: &mut Random) -> Vec<(Edit, Duration)> {
    match seed % 20 {
        // A version that has worked before returns, and works no longer.
        7 => vec![(Edit::NewVersion(None), seconds(60)), (Edit::Back(Some(harm(random))), seconds(20))],
        // The fix for a bad edit is bad too.
        17 => vec![(Edit::NewVersion(Some(Harm::Unhealthy)), between(5, 25, random)); 2],
        _ => Vec::new(),
    }
}

fn harm(random: &mut Random) -> Harm {
    one_of([Harm::Refused, Harm::Unhealthy, Harm::CrashLoop, Harm::Exit], random)
}

fn edit(random: &mut Random) -> Edit {
    let harm = Some(harm(random));
    match random.random_range(0..20) {
        0..6 => Edit::NewVersion(None),
        6..14 => Edit::NewVersion(harm),
        14 => Edit::Back(None),
        15..17 => Edit::Back(harm),
        17..19 => Edit::RightPassword,
        _ => Edit::WrongPassword(Harm::Unhealthy),
    }
}

fn for_fleet<const N: usize>(events: [FleetEvent; N], random: &mut Random, scenario: &Scenario) -> Event {
    Event::Fleet(random.random_range(0..scenario.fleets), one_of(events, random))
}

fn command(random: &mut Random, scenario: &Scenario) -> Event {
    use FleetEvent::{Abort, Continue, Promote, Retry, Rotate};
    for_fleet([Abort, Retry, Continue, Promote, Rotate], random, scenario)
}

fn hold(random: &mut Random, scenario: &Scenario) -> Event {
    use FleetEvent::{Freeze, Pause, Rotate, Undo};
    let time = between(5, 60, random);
    for_fleet([Pause(time), Pause(time), Freeze(time), Undo(time), Rotate], random, scenario)
}

fn loss(random: &mut Random, scenario: &Scenario) -> Event {
    use FleetEvent::{ClearStatus, DeleteHistorySecret, DeleteRevisionSecret, Recreate};
    let time = between(0, 10, random);
    for_fleet([ClearStatus, Recreate(time), DeleteRevisionSecret, DeleteHistorySecret], random, scenario)
}

fn members(random: &mut Random, scenario: &Scenario) -> Event {
    use FleetEvent::{Grow, ScaleToZero};
    let time = between(10, 30, random);
    for_fleet([Grow(1), Grow(4), ScaleToZero(time)], random, scenario)
}

fn agent(random: &mut Random, scenario: &Scenario) -> Event {
    use AgentEvent::{Crash, DeleteObject, Flap, LoseFiles, LoseState, Reboot, Reconnect, ReturnToSnapshot, Unhealthy};
    let time = between(1, 50, random);
    let events = [
        Reconnect,
        Crash(seconds(1)),
        Crash(time),
        Reboot,
        LoseState,
        ReturnToSnapshot,
        LoseFiles,
        Unhealthy(time),
        Flap(time),
        DeleteObject,
    ];
    Event::Agent(random.random_range(0..scenario.agents.len()), one_of(events, random))
}

fn replica(random: &mut Random, _: &Scenario) -> Event {
    use ReplicaEvent::{CutFromApiServer, CutFromBoth, CutFromReplicas, DelayWatches, Kill, Stall, Terminate};
    let event =
        one_of([Kill, Kill, Terminate, Stall, CutFromReplicas, CutFromApiServer, CutFromBoth, DelayWatches], random);
    Event::Replica(one_of([Role::Leader, Role::Follower], random), event(between(1, 40, random)))
}

fn cluster(random: &mut Random, _: &Scenario) -> Event {
    use ApiFault::{Conflict, InternalError, LoseResponse, Slow, TooManyRequests};
    let time = between(2, 30, random);
    Event::Cluster(match random.random_range(0..12) {
        0..5 => {
            ClusterEvent::ApiFault(one_of([Slow, Conflict, TooManyRequests, InternalError, LoseResponse], random), time)
        }
        5 => ClusterEvent::Compact,
        6 => ClusterEvent::DeleteLeases,
        7 => ClusterEvent::RecreateRemoteConfig(time),
        8 => ClusterEvent::Restore(Backup::WithStatus),
        9 | 10 => ClusterEvent::Restore(Backup::WithoutStatus),
        _ => ClusterEvent::RestoreEtcd(time),
    })
}

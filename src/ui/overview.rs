//! The state of every agent, by fleet and in rollout order.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use jiff::Timestamp;
use opamp::InstanceUid;
use opamp_operator_api::{
    ObjectKey,
    agent_fleet::{AgentFleet, AgentFleetStatus},
    rollout::{RolloutPhase, RolloutStatus},
};
use opamp_operator_core::{
    agent_facts::AgentFacts,
    fleets::fleet::RevisionReferences,
    rollout::{
        order::{AgentOrder, Bucket, Threshold},
        progress::OfferProgress,
    },
};

/// A shorter host name may appear in an error by accident.
const DISTINCT_HOST_LENGTH: usize = 5;

/// What the page says about an agent.
#[derive(Clone, Copy, Debug, Eq, PartialEq, strum::EnumIter, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum CellState {
    /// It runs the update revision.
    New,
    Applying,
    Failed,
    Unhealthy,
    /// It runs the current revision, and the rollout has not reached it.
    Old,
    Offline,
    /// It has no fleet, waits for approval, or accepts no configuration.
    Unmanaged,
    /// The leader has no news from its replica.
    Unknown,
}

/// One agent.
pub(super) struct AgentCell {
    pub agent: Arc<AgentFacts>,
    pub state: CellState,
    /// Present in the state `Failed`.
    pub failure: Option<CellFailure>,
}

pub(super) struct CellFailure {
    pub error: String,
    /// When the agent has reported the error. `None` if the operator has found it.
    pub refused_at: Option<Timestamp>,
    /// What has become of the agent. Empty if it has not moved on.
    pub outcome: &'static str,
}

impl AgentCell {
    fn new(agent: Arc<AgentFacts>, state: CellState) -> Self {
        let state = if agent.is_unknown() {
            CellState::Unknown
        } else if agent.is_connected() {
            state
        } else {
            CellState::Offline
        };
        Self { state, agent, failure: None }
    }

    /// Removes the host name and log times from the error, so that agents with the same fault form one group.
    fn fail(&mut self, error: &str, refused_at: Option<Timestamp>) {
        let host = self.agent.attributes.get("host.name").filter(|host| host.len() >= DISTINCT_HOST_LENGTH);
        let error = host.map_or_else(|| error.into(), |host| error.replace(host, "HOST"));
        let error = error.split_whitespace().filter(|word| !is_log_time(word)).collect::<Vec<_>>().join(" ");
        let outcome = match self.state {
            CellState::Old => "recovered",
            CellState::Offline | CellState::Unhealthy | CellState::Unknown => self.state.into(),
            CellState::New | CellState::Applying | CellState::Failed | CellState::Unmanaged => "",
        };
        (self.state, self.failure) = (CellState::Failed, Some(CellFailure { error, refused_at, outcome }));
    }

    pub fn error(&self) -> &str {
        self.failure.as_ref().map_or("", |failure| &failure.error)
    }

    pub fn outcome(&self) -> &str {
        self.failure.as_ref().map_or("", |failure| failure.outcome)
    }

    pub fn name(&self) -> String {
        let host = self.agent.attributes.get("host.name").filter(|host| !host.trim().is_empty());
        host.map_or_else(|| self.agent.uid.to_string(), Into::into)
    }
}

/// Recognizes the date and the time with which a collector prints a fatal error.
fn is_log_time(word: &str) -> bool {
    let shape = word.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    ["0000/00/00", "00:00:00"].iter().any(|pattern| pattern.bytes().eq(shape.clone()))
}

/// One fleet with its members.
pub(super) struct FleetField {
    pub key: ObjectKey,
    pub fleet: Arc<AgentFleet>,
    pub status: AgentFleetStatus,
    pub rollout: RolloutStatus,
    /// The members in the order in which they get the update.
    pub cells: Vec<AgentCell>,
    /// The number of members that are offered the update.
    pub reached: usize,
}

impl FleetField {
    fn new(fleet: &Arc<AgentFleet>, mut members: Vec<Arc<AgentFacts>>) -> Self {
        let status = fleet.status.clone().unwrap_or_default();
        let rollout = status.rollout.clone().unwrap_or_default();
        let order = AgentOrder::of(&rollout);
        let position = |agent: &Arc<AgentFacts>| {
            let bucket = Bucket::of(&agent.uid, status.update_revision.as_deref().unwrap_or_default());
            order.position(&agent.uid, bucket, |key| agent.attributes.get(key))
        };
        let is_stopped = RevisionReferences::of(fleet).is_stopped();
        members.sort_by_cached_key(position);
        let reached = members.partition_point(|agent| Threshold::of(&rollout).includes(position(agent)));
        let examples: Vec<_> = status.failures.iter().map(|it| (InstanceUid::from_name(&it.agent), it)).collect();
        let cells = members.into_iter().enumerate().map(|(index, agent)| {
            let has_current = agent.revision.as_ref().map(|it| &*it.hash) == status.current_revision.as_deref();
            let gets_update = index < reached && !(is_stopped && has_current);
            let offered = if gets_update { &status.update_revision } else { &status.current_revision };
            let goal = if *offered == status.update_revision { CellState::New } else { CellState::Old };
            let state = deviation(&agent, offered.as_deref()).unwrap_or(goal);
            let mut cell = AgentCell::new(Arc::clone(&agent), state);
            // Only the leader knows of crash loops and missed deadlines.
            let example = examples.iter().find(|(uid, _)| *uid == Some(agent.uid)).map(|(_, it)| (&*it.message, None));
            if let Some((error, at)) = refusal(&agent, &status).or(example) {
                cell.fail(error, at);
            }
            cell
        });
        Self {
            key: ObjectKey::of(&**fleet),
            fleet: Arc::clone(fleet),
            cells: cells.collect(),
            status,
            rollout,
            reached,
        }
    }

    pub fn count(&self, state: CellState) -> usize {
        self.cells.iter().filter(|cell| cell.state == state).count()
    }

    /// Returns the failed members by error and outcome, the largest group first.
    pub fn failures(&self) -> Vec<([&str; 2], Vec<&AgentCell>)> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for cell in self.cells.iter().filter(|cell| cell.state == CellState::Failed) {
            groups.entry([cell.error(), cell.outcome()]).or_default().push(cell);
        }
        let mut groups = Vec::from_iter(groups);
        groups.sort_by_key(|(_, cells)| Reverse(cells.len()));
        groups
    }
}

/// Returns why and when an agent has refused its offer. After a rollback, returns this for the update.
fn refusal<'a>(agent: &'a AgentFacts, status: &'a AgentFleetStatus) -> Option<(&'a str, Option<Timestamp>)> {
    if let OfferProgress::Refused(refusal) = &agent.progress {
        // An agent that is offline keeps its refusal when the fleet moves on.
        let hash = agent.revision.as_ref().map(|revision| &*revision.hash);
        let is_recent = [&status.current_revision, &status.update_revision].map(Option::as_deref).contains(&hash);
        return (is_recent || agent.is_connected()).then_some((&refusal.message, refusal.at));
    }
    let start = status.rollout.as_ref().filter(|it| it.phase == RolloutPhase::RolledBack)?.started_at.as_ref()?;
    let failed = agent.failed.as_ref().filter(|failed| failed.at >= start.0)?;
    // The Agent keeps only both ends of the error. The fleet has longer examples.
    let whole = failed.error.split_once('…').and_then(|(head, tail)| {
        status.failures.iter().map(|it| &it.message).find(|it| it.starts_with(head) && it.ends_with(tail))
    });
    Some((whole.map_or(&*failed.error, String::as_str), Some(failed.at)))
}

/// Returns the state of an agent, unless it is healthy and runs the offered revision.
fn deviation(agent: &AgentFacts, offered: Option<&str>) -> Option<CellState> {
    let has_revision = agent.revision.as_ref().map(|revision| &*revision.hash) == offered;
    if agent.is_unhealthy() || agent.loses_data() {
        Some(CellState::Unhealthy)
    } else if agent.is_pending || offered.is_none() {
        Some(CellState::Unmanaged)
    } else if !has_revision || agent.progress != OfferProgress::Applied {
        Some(CellState::Applying)
    } else if !agent.accepts_remote_config() || agent.lacks_packages() {
        Some(CellState::Unmanaged)
    } else {
        None
    }
}

/// All fleets and all agents.
pub(super) struct Overview {
    pub fleets: Vec<FleetField>,
    /// The agents without a fleet.
    pub unmatched: Vec<AgentCell>,
}

impl Overview {
    pub fn new(fleets: &[Arc<AgentFleet>], agents: &[Arc<AgentFacts>]) -> Self {
        let mut members = BTreeMap::<_, Vec<_>>::new();
        for agent in agents {
            let key = (Some(&*agent.namespace), agent.fleet.as_deref());
            members.entry(key).or_default().push(Arc::clone(agent));
        }
        let fleets = fleets.iter().map(|fleet| {
            let key = (fleet.metadata.namespace.as_deref(), fleet.metadata.name.as_deref());
            FleetField::new(fleet, members.remove(&key).unwrap_or_default())
        });
        let fleets = fleets.collect();
        let unmatched = members.into_values().flatten().map(|agent| AgentCell::new(agent, CellState::Unmanaged));
        Self { fleets, unmatched: unmatched.collect() }
    }

    /// Finds a fleet by `namespace/name`.
    pub fn fleet(&self, key: &str) -> Option<&FleetField> {
        self.fleets.iter().find(|it| key.split_once('/') == Some((&it.key.namespace, &it.key.name)))
    }

    pub fn cells(&self) -> impl Iterator<Item = &AgentCell> {
        self.fleets.iter().flat_map(|field| &field.cells).chain(&self.unmatched)
    }

    /// Finds an agent by `namespace/uid`.
    pub fn agent(&self, key: &str) -> Option<&AgentCell> {
        let (namespace, name) = key.split_once('/')?;
        let uid = InstanceUid::from_name(name)?;
        self.cells().find(|cell| cell.agent.uid == uid && *cell.agent.namespace == *namespace)
    }
}

//! Follows the table of agents, and finds the fleets that must be reconciled because of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{Stream, stream};
use opamp_operator_api::{ObjectKey, agent_fleet::AgentFleet, rollout::RolloutPhase};
use opamp_operator_core::{
    agent_facts::{AgentFacts, News},
    fleets::counters::{FleetMembers, group_by_fleet},
    rollout::urgency::{fails_at_once, may_roll_back},
};
use opamp_server::work::off_runtime;
use tokio::time::{Instant, sleep};

use crate::{
    agent_table::{AgentTable, TableVersion},
    controllers::context::LeaderContext,
};

/// How often the leader looks for news. During a rollout, a small table is read as often.
pub(super) const NEWS_INTERVAL: Duration = Duration::from_millis(250);

/// The longest pause between two passes over a table that changes. A fleet's status is written no more often.
const MAX_PASS_INTERVAL: Duration = Duration::from_secs(1);

/// The pause for each agent, so that the leader spends only a part of its time on a large fleet.
const PAUSE_PER_AGENT: Duration = Duration::from_micros(10);

/// The members of all fleets at one time.
#[derive(Clone)]
pub struct Members {
    fleets: Arc<FleetContents>,
    version: TableVersion,
    /// When the pass ended, so that a slow pass still leaves a pause.
    read_at: Instant,
    pub news: News,
}

struct FleetContents {
    members: FleetMembers,
    without_object: BTreeMap<ObjectKey, usize>,
    /// The members that refuse their revision, or keep crashing.
    failing: FleetMembers,
}

impl Members {
    /// Reads the table, which has at least this news.
    pub fn read(table: &AgentTable, news: News) -> Self {
        let version = table.version();
        let content = table.content();
        let failing = content.agents.iter().filter(|it| fails_at_once(it, news.until)).cloned().collect();
        let failing = group_by_fleet(failing);
        let members = group_by_fleet(content.agents);
        let fleets = FleetContents { members, without_object: content.without_object, failing };
        Self { fleets: Arc::new(fleets), version, read_at: Instant::now(), news }
    }

    /// Returns whether the next pass is due or has begun, and will bring other reports.
    pub fn is_being_replaced(&self, table: &AgentTable) -> bool {
        self.read_at.elapsed() >= MAX_PASS_INTERVAL && !table.version().has_same_reports(self.version)
    }

    /// Returns the members of a fleet, ordered by UID.
    pub fn of(&self, fleet: &ObjectKey) -> &[Arc<AgentFacts>] {
        self.fleets.members.get(fleet).map_or(&[], Vec::as_slice)
    }

    /// Returns the members of each fleet that has any.
    pub fn by_fleet(&self) -> &FleetMembers {
        &self.fleets.members
    }

    /// Returns how many members of a fleet have no object.
    pub fn without_object(&self, fleet: &ObjectKey) -> usize {
        self.fleets.without_object.get(fleet).copied().unwrap_or_default()
    }

    fn total(&self) -> usize {
        self.fleets.members.values().map(Vec::len).sum()
    }

    /// Returns whether the next plan for a fleet may take the update away from agents.
    pub fn may_roll_back(&self, fleet: &AgentFleet) -> bool {
        let failing = self.fleets.failing.get(&ObjectKey::of(fleet)).map_or(&[][..], Vec::as_slice);
        may_roll_back(fleet, failing, self.news.until)
    }

    /// Returns whether the status of a fleet may differ between both.
    fn differs_in(&self, other: &Self, fleet: &ObjectKey) -> bool {
        if self.news.coverage != other.news.coverage || self.news.silent_replicas != other.news.silent_replicas {
            return true;
        }
        let may_have_refused = |news: &News| news.may_have_refused(&fleet.namespace, self.of(fleet));
        if self.news.full_shares != other.news.full_shares
            && may_have_refused(&self.news) != may_have_refused(&other.news)
        {
            return true;
        }
        !Arc::ptr_eq(&self.fleets, &other.fleets) && self.of(fleet) != other.of(fleet)
    }
}

/// Returns how long the leader pauses before it looks at this many agents again, during a rollout.
pub(super) fn pause_for(agents: usize) -> Duration {
    let agents = u32::try_from(agents).unwrap_or(u32::MAX);
    PAUSE_PER_AGENT.saturating_mul(agents).clamp(NEWS_INTERVAL, MAX_PASS_INTERVAL)
}

/// Keeps the members of all fleets up to date. Yields the fleets whose members have changed.
pub(super) fn follow(context: Arc<LeaderContext>) -> impl Stream<Item = Vec<ObjectKey>> {
    stream::unfold(context, async |context| {
        sleep(NEWS_INTERVAL).await;
        let changed = off_runtime(|| update(&context));
        Some((changed, context))
    })
}

fn update(context: &LeaderContext) -> Vec<ObjectKey> {
    let table = &context.replica.table;
    let mut fleets = context.fleets.store.state();
    fleets.sort_by_cached_key(|fleet| ObjectKey::of(&**fleet));
    let previous = context.members.load_full();
    let is_rolling_out = fleets.iter().any(|fleet| fleet.rollout_phase() == RolloutPhase::Progressing);
    let pause = if is_rolling_out { pause_for(previous.total()) } else { MAX_PASS_INTERVAL };

    let news = table.review();
    let version = table.version();
    let members = if version != previous.version && previous.read_at.elapsed() >= pause {
        Arc::new(Members::read(table, news))
    } else if version.has_same_reports(previous.version) {
        // The objects of a large fleet change for minutes after a step. They are no news, so no soak waits for them.
        Arc::new(Members { news, ..Members::clone(&previous) })
    } else {
        Arc::clone(&previous)
    };
    context.members.store(Arc::clone(&members));
    context.queries.retain(&fleets);
    context.comparisons.lock().retain(|fleet, _| !members.of(fleet).is_empty());

    let mut urgent = BTreeSet::new();
    let mut changed = Vec::new();
    for fleet in fleets {
        let key = ObjectKey::of(&*fleet);
        if members.may_roll_back(&fleet) {
            urgent.insert(key.clone());
        }
        if members.differs_in(&previous, &key) {
            changed.push(key);
        }
    }
    context.fleets.set_urgent(urgent);
    changed
}

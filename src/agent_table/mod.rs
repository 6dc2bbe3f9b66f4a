//! The leader's table of all agents. Rollouts, counters and the live page read it, so none of them waits for the write
//! of an Agent object.
//!
//! | module | runs on | job |
//! |---|---|---|
//! | [`changed_agents`] | each replica | which agents the leader must hear of |
//! | [`reporter`] | each replica | finds the leader, sends it a [`batch`] four times a second, and notices a lost contact |
//! | [`sent_attributes`] | each replica | which attributes a batch can leave out |
//! | [`stalls`] | each replica | whether the facts are old, because the process has not run |
//! | [`parts`] | the leader | what each replica has said, and how fresh that is; no I/O |
//! | [`doubts`] | the leader | which agents are unknown |
//! | [`payments`] | the leader | who pays for the facts, and what is dropped if they cannot |
//! | [`recent_shortages`] | the leader | who has lacked memory at a replica a moment ago |
//! | [`snapshot`] | the leader | combines the parts with the Agent objects |
//! | [`versions`] | the leader | which replica is right about an agent that several know |
//!
//! The table is soft state. A new leader begins with an empty one, and each replica lists its agents again.

pub mod batch;
pub mod changed_agents;
mod doubts;
mod parts;
mod payments;
mod recent_shortages;
pub mod reporter;
mod sent_attributes;
mod snapshot;
pub mod stalls;
#[cfg(test)]
mod tests;
mod versions;

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{DefaultBodyLimit, State},
    response::{IntoResponse as _, Response},
    routing::post,
};
use bytes::Bytes;
use http::StatusCode;
use opamp::{InstanceUid, memory::MemoryBudget};
use opamp_operator_core::{agent_facts::News, agent_summary::AgentSummary};
use opamp_server::{now, work::off_runtime};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

pub use self::snapshot::TableContent;
use self::{
    batch::{Batch, BatchRefusal, Receipt, Sender},
    parts::ReplicaParts,
};
use crate::{
    agents::cache::AgentCache,
    fleet_cache::FleetCache,
    kubernetes::leases::{HolderIdentity, SharedLiveness},
};

const ROUTE: &str = "/v1/facts";

/// The maximum size of a batch in bytes. JSON can make the texts in the reporter's limit six times as long.
const BODY_LIMIT: usize = 16 << 20;

/// How long a new leader waits for the listings of all replicas, so that its first status does not say `Unknown`.
const LISTING_TIMEOUT: Duration = Duration::from_secs(3);
const LISTING_CHECK: Duration = Duration::from_millis(50);

/// The table. While this replica is not the leader, it contains only what the Agent objects show.
pub struct AgentTable {
    /// `None` while this replica is not the leader.
    parts: Mutex<Option<ReplicaParts>>,
    objects: AgentCache,
    fleets: Arc<FleetCache>,
    replicas: SharedLiveness,
    budget: MemoryBudget,
}

/// Changes whenever the content of the table may have changed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TableVersion {
    parts: Option<u64>,
    objects: u64,
}

impl TableVersion {
    /// Returns whether both have the same reports of the replicas. The Agent objects may differ.
    pub fn has_same_reports(self, other: Self) -> bool {
        self.parts == other.parts
    }
}

/// The time in which this replica is the leader. Dropping it empties the table.
pub struct Term<'a>(&'a AgentTable);

impl Drop for Term<'_> {
    fn drop(&mut self) {
        *self.0.parts.lock() = None;
    }
}

impl AgentTable {
    pub fn new(
        objects: AgentCache,
        fleets: Arc<FleetCache>,
        replicas: SharedLiveness,
        budget: MemoryBudget,
    ) -> Arc<Self> {
        Arc::new(Self { parts: Mutex::new(None), objects, fleets, replicas, budget })
    }

    /// Accepts the batches of replicas from now on.
    #[must_use]
    pub fn begin_term(&self) -> Term<'_> {
        *self.parts.lock() = Some(ReplicaParts::new(self.budget.clone()));
        Term(self)
    }

    /// Returns the route on which other replicas send their batches.
    pub fn router(self: Arc<Self>) -> Router {
        Router::new().route(ROUTE, post(Self::answer)).layer(DefaultBodyLimit::max(BODY_LIMIT)).with_state(self)
    }

    #[expect(clippy::unused_async, reason = "axum calls only async handlers")]
    async fn answer(State(table): State<Arc<Self>>, body: Bytes) -> Response {
        // Each replica sends one batch at a time. It may have to wait while the leader reads the whole table.
        off_runtime(|| {
            let Ok(batch) = serde_json::from_slice(&body) else { return StatusCode::BAD_REQUEST.into_response() };
            match table.receive(batch, Sender::OtherReplica) {
                Ok(receipt) => Json(receipt).into_response(),
                Err(BatchRefusal::NotLeading) => StatusCode::MISDIRECTED_REQUEST.into_response(),
                Err(BatchRefusal::OutOfSequence) => StatusCode::CONFLICT.into_response(),
            }
        })
    }

    fn receive(&self, batch: Batch, sender: Sender) -> Result<Receipt, BatchRefusal> {
        let fleets = self.fleets.load();
        self.parts.lock().as_mut().ok_or(BatchRefusal::NotLeading)?.receive(batch, sender, &fleets, now())
    }

    /// Waits until all replicas that are alive have listed their agents, but only for a moment.
    pub async fn wait_for_listings(&self) {
        let has_all = || {
            let (is_listed, replicas) = {
                let leases = self.replicas.lock();
                (leases.is_listed(), leases.replicas(now().instant))
            };
            let parts = self.parts.lock();
            let Some(parts) = &*parts else { return true };
            is_listed && replicas.iter().all(|replica| !replica.is_alive || parts.has_listed(&replica.holder))
        };
        let listed = async {
            while !has_all() {
                sleep(LISTING_CHECK).await;
            }
        };
        // Whatever is missing then counts as unknown.
        let _ = timeout(LISTING_TIMEOUT, listed).await;
    }

    /// Finds the replicas that are silent or gone. A [`Self::content`] after this call contains the news.
    pub fn review(&self) -> News {
        let replicas = {
            let leases = self.replicas.lock();
            leases.is_listed().then(|| leases.replicas(now().instant))
        };
        let fleets = self.fleets.load();
        match &mut *self.parts.lock() {
            Some(parts) => parts.review(replicas.as_deref(), &fleets, now()),
            None => News::complete(now().wall),
        }
    }

    pub fn version(&self) -> TableVersion {
        let objects = *self.objects.generation().borrow();
        TableVersion { parts: self.parts.lock().as_ref().map(ReplicaParts::generation), objects }
    }

    /// Returns all agents. It takes tens of milliseconds for 100,000, so call it off the runtime.
    pub fn content(&self) -> TableContent {
        let objects = self.objects.all();
        // The batches of all replicas wait for this lock.
        let snapshot = self.parts.lock().as_mut().map(|parts| {
            parts.forget_returned_agents();
            parts.snapshot()
        });
        snapshot.unwrap_or_default().content(&objects)
    }

    /// Returns whether this replica is the leader, so that the table has more than the objects.
    pub fn is_leading(&self) -> bool {
        self.parts.lock().is_some()
    }

    /// Returns whether an object shows a member as connected to a replica that knows nothing of it. Such an object has
    /// returned with an older state of etcd, and no replica will ever write it.
    pub fn is_abandoned(&self, object: &AgentSummary) -> bool {
        let Some(connection) = &object.connection else { return false };
        if !object.is_connected() || object.facts.fleet.is_none() {
            return false;
        }
        let replica = HolderIdentity::new(&connection.replica, &connection.incarnation);
        self.parts.lock().as_ref().is_some_and(|parts| parts.lacks(&replica, object.uid, connection.since))
    }

    /// Returns whether a replica says that this agent is connected, whatever its object shows.
    pub fn is_connected(&self, uid: InstanceUid) -> bool {
        self.parts.lock().as_ref().is_some_and(|parts| parts.is_connected(uid))
    }
}

//! Sends the facts of this replica's agents to the leader, and notices when the replica is cut off.

use std::{
    collections::HashSet,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use futures::{StreamExt as _, stream::FuturesUnordered};
use http::{Request, StatusCode};
use http_body_util::BodyExt as _;
use jiff::Timestamp;
use opamp::InstanceUid;
use opamp_operator_core::{agent_facts::AgentFacts, fleets::Contact};
use opamp_server::{
    now,
    work::{off_runtime, without_stalling},
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::yield_now,
    time::{sleep, timeout},
};

use super::{
    AgentTable, ROUTE,
    batch::{Batch, FullShares, Listing, Receipt, Sender},
    changed_agents::{Change, ChangedAgents, Priority},
    sent_attributes::SentAttributes,
    stalls::Stalls,
};
use crate::{kubernetes::leases::HolderIdentity, replicas::client::ReplicaClient};

/// The time between two batches, unless more changes wait. It is part of the time in which a failure stops a rollout.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);

/// A batch ends when its facts have this much memory: about 1,000 usual agents.
const BATCH_BYTES: usize = 1 << 20;

/// What a removed agent counts towards [`BATCH_BYTES`].
const REMOVAL_BYTES: usize = 100;

/// How long the leader may take for a batch, and how long a replica may take to say whether it leads.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// After this time without the leader or the API server, a replica is cut off. The promise is 15 s, and the check and
/// its effect take a moment. A new leader needs 10 s.
const CONTACT_LIMIT: Duration = Duration::from_secs(14);

/// The source of the facts. The methods must not block.
pub trait LocalFacts: Send + Sync + 'static {
    /// Returns the agents of this replica.
    fn uids(&self) -> Vec<InstanceUid>;

    /// Returns the facts of an agent. `None` if the leader is to forget this replica's version of it.
    fn facts(&self, uid: InstanceUid) -> Option<Arc<AgentFacts>>;

    /// Adds what the previous replica of an agent knew. The leader has already done so with its copy.
    fn continue_from(&self, earlier: &AgentFacts);

    /// Takes the shares that must not grow, until the next call.
    fn set_full_shares(&self, shares: FullShares);
}

/// The replica that accepts the batches of this one.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Leader {
    This,
    Other(HolderIdentity, SocketAddr),
}

/// Why the leader has not confirmed a batch.
enum SendError {
    /// It is not the leader, or needs a listing.
    Refused,
    /// It may or may not have got the batch.
    Unreachable(anyhow::Error),
}

/// The reporter of one replica.
pub struct Reporter {
    pub holder: HolderIdentity,
    pub local: Arc<dyn LocalFacts>,
    pub changed: Arc<ChangedAgents>,
    pub stalls: Arc<Stalls>,
    /// The table of this replica, which accepts batches while it leads.
    pub table: Arc<AgentTable>,
    pub client: ReplicaClient,
    /// Tells others which replica leads. `None` during the search.
    pub leader: watch::Sender<Option<Leader>>,
    /// Tells others until when a leader has confirmed all facts of this replica.
    pub reported_until: watch::Sender<Option<Instant>>,
}

/// The state of a running reporter.
struct Reporting<'a> {
    reporter: &'a Reporter,
    sequence: u64,
    confirmed_at: &'a Mutex<Instant>,
    sent: SentAttributes,
    /// The leader's time in its last receipt.
    accepted_at: Option<Timestamp>,
}

impl Reporter {
    /// Reports until the future is dropped.
    pub async fn run(self) {
        let confirmed_at = Mutex::new(now().instant);
        let sent = SentAttributes::default();
        let reporting =
            Reporting { reporter: &self, sequence: 0, confirmed_at: &confirmed_at, sent, accepted_at: None };
        let observe_stalls = async {
            loop {
                self.stalls.observe(now());
                sleep(BATCH_INTERVAL).await;
            }
        };
        tokio::join!(reporting.run(), self.follow_contact(&confirmed_at), observe_stalls);
    }

    /// Tells the fleets whether this replica is cut off. The watch shows its own heartbeats only while it can write to
    /// the API server, and read from it.
    async fn follow_contact(&self, confirmed_at: &Mutex<Instant>) {
        let started_at = now().instant;
        let mut contact = Contact::Connected;
        loop {
            sleep(BATCH_INTERVAL).await;
            let heartbeat = self.table.replicas.lock().last_heartbeat(&self.holder).unwrap_or(started_at);
            let lost = lost_contact(heartbeat, *confirmed_at.lock(), now().instant);
            let next = if lost.is_some() { Contact::CutOff } else { Contact::Connected };
            if next == contact {
                continue;
            }
            contact = next;
            self.table.fleets.set_contact(contact);
            if let Some(lost) = lost {
                tracing::warn!("this replica has no contact with {lost}; it offers updates to no further agent");
            } else {
                tracing::info!("this replica has contact with the leader and the API server again");
            }
        }
    }

    async fn send(&self, leader: &Leader, batch: Batch, limit: Duration) -> Result<Receipt, SendError> {
        let Leader::Other(_, address) = leader else {
            return off_runtime(|| self.table.receive(batch, Sender::ThisReplica)).map_err(|_| SendError::Refused);
        };
        let answer = timeout(limit, self.post(*address, &batch)).await.context("it does not answer");
        answer.flatten().map_err(SendError::Unreachable)?.ok_or(SendError::Refused)
    }

    /// Returns `None` if the replica refuses the batch.
    async fn post(&self, address: SocketAddr, batch: &Batch) -> anyhow::Result<Option<Receipt>> {
        let agents = batch.changed.len() + batch.with_same_attributes.len();
        let body = without_stalling(agents * size_of::<AgentFacts>(), || serde_json::to_vec(batch))?;
        let response = self.client.send(address, ROUTE, Request::post("/"), body.into()).await?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::CONFLICT | StatusCode::MISDIRECTED_REQUEST => return Ok(None),
            status => anyhow::bail!("it answers {status}"),
        }
        let body = response.into_body().collect().await?.to_bytes();
        Ok(Some(without_stalling(body.len(), || serde_json::from_slice(&body))?))
    }
}

impl Reporting<'_> {
    async fn run(mut self) {
        loop {
            self.reporter.changed.clear();
            if let Some((leader, receipt)) = self.find_leader().await {
                self.record_confirmation(&receipt);
                self.reporter.leader.send_replace(Some(leader.clone()));
                self.report_to(&leader).await;
                self.reporter.leader.send_replace(None);
            }
            sleep(BATCH_INTERVAL).await;
        }
    }

    /// Asks all replicas to begin a listing. Only the leader agrees.
    async fn find_leader(&mut self) -> Option<(Leader, Receipt)> {
        let reporter = self.reporter;
        self.accepted_at = None;
        let replicas = reporter.table.replicas.lock().replicas(now().instant);
        let others = replicas.into_iter().filter(|replica| replica.holder != reporter.holder);
        let others = others.filter_map(|replica| Some(Leader::Other(replica.holder, replica.address?)));
        let ask = |candidate: Leader| {
            let batch = self.empty_batch(Listing::Begins);
            async move { (reporter.send(&candidate, batch, SEARCH_TIMEOUT).await, candidate) }
        };
        let mut answers: FuturesUnordered<_> = others.chain([Leader::This]).map(ask).collect();
        while let Some((answer, candidate)) = answers.next().await {
            match answer {
                Ok(receipt) => return Some((candidate, receipt)),
                Err(SendError::Refused) => {}
                Err(SendError::Unreachable(error)) => {
                    tracing::debug!(?candidate, error = format!("{error:#}"), "cannot reach a replica");
                }
            }
        }
        None
    }

    /// Lists all agents, and then sends their changes, for as long as this replica seems to lead.
    async fn report_to(&mut self, leader: &Leader) {
        let Reporter { local, changed, .. } = self.reporter;
        let began_at = now().instant;
        changed.list(local.uids().into_iter().map(|uid| Change { uid, at: began_at }));
        self.sent = SentAttributes::default();
        let mut listing = Listing::Continues;
        loop {
            let (mut batch, changes, is_full) = self.next_batch(leader);
            if !changed.is_listing() {
                listing = Listing::Complete;
            }
            batch.listing = listing;
            let complete_until = now().instant.checked_sub(batch.backlog);
            match self.reporter.send(leader, batch, BATCH_TIMEOUT).await {
                Ok(receipt) => {
                    self.record_confirmation(&receipt);
                    if listing == Listing::Complete {
                        self.reporter.reported_until.send_replace(complete_until);
                    }
                    local.set_full_shares(receipt.full_shares);
                    receipt.moved.iter().for_each(|earlier| local.continue_from(earlier));
                    for uid in receipt.wanted.iter().filter_map(|uid| InstanceUid::from_wire(uid)) {
                        self.sent.forget(uid);
                        changed.list([Change { uid, at: now().instant }]);
                    }
                }
                Err(SendError::Refused) => return,
                Err(SendError::Unreachable(error)) => {
                    tracing::debug!(?leader, error = format!("{error:#}"), "cannot reach the leader");
                    if self.is_lost(leader) {
                        return;
                    }
                    changes.iter().for_each(|change| self.sent.forget(change.uid));
                    changed.list(changes);
                    sleep(BATCH_INTERVAL).await;
                    continue;
                }
            }
            if is_full {
                yield_now().await;
            } else {
                sleep(BATCH_INTERVAL).await;
            }
        }
    }

    fn record_confirmation(&mut self, receipt: &Receipt) {
        *self.confirmed_at.lock() = now().instant;
        self.accepted_at = receipt.accepted_at;
    }

    /// Returns whether to look for another leader. A new listing is expensive, so a busy leader gets more attempts.
    fn is_lost(&self, leader: &Leader) -> bool {
        let Leader::Other(holder, _) = leader else { return false };
        let table = &self.reporter.table;
        let now = now().instant;
        let is_alive = table.replicas.lock().is_alive(holder, now);
        !is_alive || table.is_leading() || now.saturating_duration_since(*self.confirmed_at.lock()) >= CONTACT_LIMIT
    }

    /// Returns the next batch, the changes in it, and whether more are due.
    fn next_batch(&mut self, leader: &Leader) -> (Batch, Vec<Change>, bool) {
        let Reporter { local, changed, .. } = self.reporter;
        let now = now().instant;
        let mut batch = self.empty_batch(Listing::Continues);
        let mut changes = Vec::new();
        let (mut included, mut repeated) = (HashSet::new(), Vec::new());
        let mut bytes = 0;
        while bytes < BATCH_BYTES {
            let preferred = if bytes < BATCH_BYTES / 2 { Priority::Problem } else { Priority::Ordinary };
            let Some(change) = changed.take(preferred, now) else { break };
            changes.push(change);
            // An agent can wait in several queues. The leader reads the lists of a batch in its own order.
            if !included.insert(change.uid) {
                repeated.push(change);
                continue;
            }
            let Some(facts) = local.facts(change.uid) else {
                bytes += REMOVAL_BYTES;
                self.sent.forget(change.uid);
                batch.removed.push(*change.uid.as_bytes());
                continue;
            };
            bytes += facts.memory_bytes();
            if *leader == Leader::This {
                // The table shares the facts with the bridge.
                batch.changed.push(facts);
            } else if let Some(rest) = self.sent.without_known(&facts) {
                batch.with_same_attributes.push(Arc::new(rest));
            } else {
                bytes += facts.attributes.memory_bytes();
                batch.changed.push(facts);
            }
        }
        for change in repeated {
            changed.mark(change.uid, Priority::Problem, change.at);
        }
        let unsent_for = changed.oldest().map_or(Duration::ZERO, |oldest| now.saturating_duration_since(oldest));
        batch.backlog = batch.backlog.max(unsent_for);
        (batch, changes, bytes >= BATCH_BYTES)
    }

    fn empty_batch(&mut self, listing: Listing) -> Batch {
        self.sequence += 1;
        let since_receipt = now().instant.saturating_duration_since(*self.confirmed_at.lock());
        let budget = &self.reporter.table.budget;
        let mut full_shares = budget.full_shares();
        // A large message or a burst can be refused although the share has room now.
        full_shares.extend(budget.take_refused_clients());
        Batch {
            replica: self.reporter.holder.clone(),
            sequence: self.sequence,
            listing,
            created_at: self.accepted_at.and_then(|accepted_at| accepted_at.checked_add(since_receipt).ok()),
            backlog: self.reporter.stalls.unread_for(now()),
            is_cut_off: self.reporter.table.fleets.contact() == Contact::CutOff,
            full_shares,
            changed: Vec::new(),
            with_same_attributes: Vec::new(),
            removed: Vec::new(),
        }
    }
}

/// Returns whom a replica has not reached for too long, given the times of its last contacts.
fn lost_contact(api_server: Instant, leader: Instant, now: Instant) -> Option<&'static str> {
    let contacts = [("the API server", api_server), ("the leader", leader)];
    contacts.into_iter().find(|(_, last)| now.saturating_duration_since(*last) >= CONTACT_LIMIT).map(|(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_is_cut_off_before_it_has_lacked_either_contact_for_15_seconds() {
        let start = Instant::now();
        let [after_election, now] = [10_000, 14_500].map(|millis| start + Duration::from_millis(millis));
        assert_eq!(lost_contact(start, start, after_election), None);
        assert_eq!(lost_contact(start, now, now), Some("the API server"));
        assert_eq!(lost_contact(now, start, now), Some("the leader"));
    }
}

//! The content of the table: one part for each replica, and how fresh it is. This module does no I/O, and the time is
//! an argument.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::{SignedDuration, Timestamp};
use opamp::{InstanceUid, memory::MemoryBudget, reports::Attributes, time::Now};
use opamp_operator_api::reasons::AgentReason;
use opamp_operator_core::{
    agent_facts::{AgentFacts, ConditionFacts, Coverage, Doubt, News},
    agent_summary::Interner,
    fleets::FleetSnapshot,
};

use super::{
    batch::{Batch, BatchRefusal, FullShares, Listing, Receipt, Sender},
    doubts::{Doubts, Unheard},
    payments::Payments,
    recent_shortages::RecentShortages,
    snapshot::{PartSnapshot, Snapshot},
    versions::latest,
};
use crate::kubernetes::leases::{HolderIdentity, KnownReplica};

/// After this time without a batch, the agents of a replica are unknown. It sends four each second.
const SILENCE_LIMIT: Duration = Duration::from_secs(4);

/// After a silence of this length, the agents of a replica get time to catch up. Shorter ones may be frequent under
/// load, and must not keep a rollout from failing.
const LONG_SILENCE: Duration = Duration::from_secs(15);

/// Agents get that time at most once in this period. Otherwise a replica that comes and goes would prevent each rollback.
const RESUMPTION_PERIOD: SignedDuration = SignedDuration::from_mins(3);

/// How long the agents of a replica that is gone stay in the table, unless their share is full. A replica keeps
/// a disconnected agent as long.
const RETENTION: Duration = Duration::from_secs(600);

/// How many agents a receipt asks to send again. Each of them may take the room for all others.
const WANTED_PER_RECEIPT: usize = 16;

/// How many earlier sessions a receipt adds to those of its batch. They have about 1 kB each.
const LATE_MOVES_PER_RECEIPT: usize = 4_000;

/// The parts of all replicas.
pub(super) struct ReplicaParts {
    parts: BTreeMap<HolderIdentity, Part>,
    budget: MemoryBudget,
    /// The shares that are full at any replica.
    full: RecentShortages,
    interner: Interner,
    /// Grows with each change of any facts.
    generation: u64,
    /// See [`News::resumed_at`].
    resumed_at: Option<Timestamp>,
}

/// What one replica has reported.
struct Part {
    agents: BTreeMap<InstanceUid, Arc<AgentFacts>>,
    /// Pays for `agents`.
    payments: Payments,
    /// The agents from before the current listing that it has not repeated yet. `None` after the listing.
    unlisted: Option<HashSet<InstanceUid>>,
    /// The agents whose attributes did not fit into the memory, and their size in bytes. Connected ones are unknown,
    /// because nobody can tell what the fleet offers to them.
    without_attributes: BTreeMap<InstanceUid, usize>,
    /// The agents whose previous replica has reported them only after this one. That happens when the leader changes.
    late_moves: BTreeSet<InstanceUid>,
    sequence: u64,
    heard_at: Instant,
    /// When the last batch has arrived that was in time, and did not say that the replica is cut off.
    reported_at: Instant,
    /// The facts contain everything that has happened until then.
    news_until: Timestamp,
    state: PartState,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum PartState {
    Reporting,
    /// The replica may have failed, may serve its agents out of reach, or says that it is cut off. They are unknown.
    Silent,
    /// The replica has stopped. Its agents count as disconnected since its last news.
    Gone,
}

impl ReplicaParts {
    /// Creates a table without parts. The clients of the agents pay for it from this budget.
    pub fn new(budget: MemoryBudget) -> Self {
        Self {
            parts: BTreeMap::new(),
            budget,
            full: RecentShortages::default(),
            interner: Interner::default(),
            generation: 0,
            resumed_at: None,
        }
    }

    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Adds the changes of a replica.
    pub fn receive(
        &mut self,
        batch: Batch,
        sender: Sender,
        fleets: &FleetSnapshot,
        now: Now,
    ) -> Result<Receipt, BatchRefusal> {
        let Batch {
            replica,
            sequence,
            listing,
            created_at,
            backlog,
            is_cut_off,
            full_shares,
            changed,
            with_same_attributes,
            removed,
        } = batch;
        let known = self.parts.get(&replica);
        let is_delayed = known.is_some_and(|part| sequence <= part.sequence);
        let can_continue = known.is_some_and(|part| part.state != PartState::Gone);
        let lacks_listing = listing != Listing::Begins && !can_continue;
        let is_known = |facts: &Arc<AgentFacts>| known.is_some_and(|part| part.agents.contains_key(&facts.uid));
        let lacks_attributes = !with_same_attributes.iter().all(is_known);
        if is_delayed || lacks_listing || lacks_attributes {
            return Err(BatchRefusal::OutOfSequence);
        }

        // Without this part, `self.parts` has only the other replicas.
        let mut part = self.parts.remove(&replica).unwrap_or_else(|| Part::new(self.payments_for(sender), now));
        self.full.update(&full_shares, now.instant);
        let created_at = created_at.map_or(now.wall, |created_at| created_at.min(now.wall));
        let was_held_up = now.wall.duration_since(created_at).unsigned_abs() >= SILENCE_LIMIT;
        let state = if is_cut_off || was_held_up { PartState::Silent } else { PartState::Reporting };
        let has_other_doubts = part.state != state || listing == Listing::Begins;
        let mut has_changed = changed.len() + with_same_attributes.len() + removed.len() > 0 || has_other_doubts;
        if listing == Listing::Begins {
            part.unlisted = Some(part.agents.keys().copied().collect());
        }
        part.enter(state);
        if has_other_doubts {
            part.mark_unknown_agents(fleets);
        }
        part.sequence = sequence;
        part.heard_at = now.instant;
        if state == PartState::Reporting {
            self.note_silence(now.instant.saturating_duration_since(part.reported_at), now.wall);
            part.reported_at = now.instant;
        }
        part.news_until = created_at.checked_sub(backlog).unwrap_or(Timestamp::MIN);

        for facts in removed.iter().filter_map(|uid| part.agents.remove(&InstanceUid::from_wire(uid)?)) {
            part.payments.refund(&facts);
        }
        let mut receipt = Receipt { accepted_at: Some(now.wall), ..Receipt::default() };
        for mut facts in with_same_attributes {
            if let Some(previous) = part.agents.get(&facts.uid) {
                Arc::make_mut(&mut facts).attributes = previous.attributes.clone();
            }
            receipt.moved.extend(self.insert(&mut part, facts, fleets));
        }
        for facts in changed {
            part.without_attributes.remove(&facts.uid);
            receipt.moved.extend(self.insert(&mut part, facts, fleets));
        }
        if listing == Listing::Complete
            && let Some(unlisted) = part.unlisted.take()
        {
            part.retain(|facts| !unlisted.contains(&facts.uid));
            has_changed = true;
        }
        has_changed |= !part.late_moves.is_empty();
        receipt.moved.extend(self.continue_late_moves(&mut part, fleets));
        receipt.wanted = part.wanted_attributes();
        receipt.full_shares = FullShares { at_leader: self.budget.full_shares(), at_any_replica: self.full.digests() };
        self.parts.insert(replica, part);
        self.generation += u64::from(has_changed);
        Ok(receipt)
    }

    fn payments_for(&self, sender: Sender) -> Payments {
        match sender {
            // So a replica needs no more memory for its own agents when it becomes the leader.
            Sender::ThisReplica => Payments::new(MemoryBudget::unlimited()),
            Sender::OtherReplica => Payments::new(self.budget.clone()),
        }
    }

    /// Records that a replica reports again after this long.
    fn note_silence(&mut self, silence: Duration, now: Timestamp) {
        let is_repetition = self.resumed_at.is_some_and(|last| now.duration_since(last) < RESUMPTION_PERIOD);
        if silence >= LONG_SILENCE && !is_repetition {
            self.resumed_at = Some(now);
        }
    }

    /// Adds facts to a part. Returns what another replica knew, if the agent has just moved during a rollout.
    fn insert(
        &mut self,
        part: &mut Part,
        mut facts: Arc<AgentFacts>,
        fleets: &FleetSnapshot,
    ) -> Option<Arc<AgentFacts>> {
        let uid = facts.uid;
        let previous = part.agents.remove(&uid);
        if let Some(previous) = &previous {
            part.payments.refund(previous);
        }
        if previous.is_none() && fleets.attempt_with(&facts).is_some() {
            self.note_late_move(&facts);
        }
        let earlier = self.session_before_move(&facts, previous.as_ref());
        // An agent without an object looks new to each replica.
        let joined = earlier.iter().chain(&previous).filter_map(|known| known.joined).min();
        if joined.is_some() && joined < facts.joined {
            Arc::make_mut(&mut facts).joined = joined;
        }
        let earlier = earlier.filter(|earlier| fleets.attempt_with(earlier).is_some());
        if let Some(earlier) = &earlier {
            Arc::make_mut(&mut facts).continue_from(earlier);
        }
        // The facts of this replica's own agents are shared with its bridge, and a change would copy them.
        if let Some(received) = Arc::get_mut(&mut facts) {
            received.share_texts(&mut self.interner);
            self.fit_into_share(part, received, previous.as_deref());
            // Each plan compares the attributes with those that it has rendered. Shared ones are equal at a glance.
            if let Some(previous) = previous.filter(|previous| previous.attributes == received.attributes) {
                received.attributes = previous.attributes.clone();
            }
        }
        if let Some(unlisted) = &mut part.unlisted {
            unlisted.remove(&uid);
        }
        part.doubts(fleets).mark(&mut facts);
        part.payments.charge(&facts);
        part.agents.insert(uid, facts);
        earlier
    }

    /// Drops what the agent's client cannot pay for.
    fn fit_into_share(&self, part: &mut Part, facts: &mut AgentFacts, previous: Option<&AgentFacts>) {
        let was_dropped = part.without_attributes.contains_key(&facts.uid);
        if !was_dropped && !part.payments.covers_attributes(facts, previous) {
            part.without_attributes.insert(facts.uid, mem::take(&mut facts.attributes).memory_bytes());
            self.budget.count_refusal();
        }
        facts.lacks_attributes = part.without_attributes.contains_key(&facts.uid);
        if part.payments.account(facts).is_overdrawn() {
            facts.shrink();
        }
    }

    /// Marks the later sessions of an agent at other replicas that have begun without the results of this one.
    fn note_late_move(&mut self, earlier: &AgentFacts) {
        let Some(before) = earlier.session else { return };
        for part in self.parts.values_mut() {
            let session = part.agents.get(&earlier.uid).and_then(|facts| facts.session);
            if session.is_some_and(|session| before.since < session.since && session.continued_from.is_none()) {
                part.late_moves.insert(earlier.uid);
            }
        }
    }

    /// Adds the results of earlier sessions to the marked agents of a part. Returns these results for its replica.
    fn continue_late_moves(&self, part: &mut Part, fleets: &FleetSnapshot) -> Vec<Arc<AgentFacts>> {
        let mut moved = Vec::new();
        while moved.len() < LATE_MOVES_PER_RECEIPT
            && let Some(uid) = part.late_moves.pop_first()
        {
            let Some(facts) = part.agents.get_mut(&uid) else { continue };
            let Some(earlier) = self.session_before_move(facts, None) else { continue };
            if fleets.attempt_with(&earlier).is_some() {
                Arc::make_mut(facts).continue_from(&earlier);
                moved.push(Arc::new(AgentFacts { attributes: Attributes::default(), ..AgentFacts::clone(&earlier) }));
            }
        }
        moved
    }

    /// Returns the latest version at another replica, if these facts begin the session that follows it.
    fn session_before_move(&self, facts: &AgentFacts, previous: Option<&Arc<AgentFacts>>) -> Option<Arc<AgentFacts>> {
        let since = |facts: &AgentFacts| facts.session.map(|session| session.since);
        if previous.is_some_and(|previous| since(previous) == since(facts)) {
            return None;
        }
        let elsewhere = self.parts.values().filter_map(|part| part.agents.get(&facts.uid));
        let earlier = latest(elsewhere.chain(previous).filter(|version| version.fleet == facts.fleet))?;
        // The replica itself follows an agent that connects to it again.
        if previous.is_some_and(|previous| Arc::ptr_eq(previous, earlier)) {
            return None;
        }
        (earlier.namespace == facts.namespace && since(earlier) < since(facts)).then(|| Arc::clone(earlier))
    }

    /// Finds the replicas that are silent or gone, and returns how far the news reaches. `replicas` is `None` until
    /// the Leases are listed.
    pub fn review(&mut self, replicas: Option<&[KnownReplica]>, fleets: &FleetSnapshot, now: Now) -> News {
        for (holder, part) in &mut self.parts {
            let silence = now.instant.saturating_duration_since(part.heard_at);
            let may_run = replicas.is_none_or(|replicas| replicas.iter().any(|replica| replica.holder == *holder));
            let state = match part.state {
                state if silence < SILENCE_LIMIT => state,
                PartState::Reporting | PartState::Silent if may_run => PartState::Silent,
                PartState::Reporting | PartState::Silent | PartState::Gone => PartState::Gone,
            };
            let agents = part.agents.len();
            let has_changed = part.state != state;
            if has_changed {
                part.enter(state);
                part.mark_unknown_agents(fleets);
            }
            if state == PartState::Gone {
                // Their memory must not keep the same agents from returning.
                let is_retained = |facts: &AgentFacts| silence < RETENTION && !self.full.contains(facts.share);
                part.retain(|facts| is_retained(facts) || fleets.rollout_needs(facts));
            }
            self.generation += u64::from(has_changed || part.agents.len() != agents);
        }
        self.parts.retain(|_, part| part.state != PartState::Gone || !part.agents.is_empty());

        let reporting = self.parts.values().filter(|part| part.state == PartState::Reporting);
        let until = reporting.map(|part| part.news_until).fold(now.wall, Timestamp::min);
        let holders = replicas.unwrap_or_default().iter().map(|replica| &replica.holder);
        let is_complete = replicas.is_some() && holders.clone().all(|holder| self.has_listed(holder));
        let silent = holders.filter(|holder| !self.is_current(holder));
        News {
            until,
            coverage: if is_complete { Coverage::Complete } else { Coverage::Partial },
            silent_replicas: silent.map(|holder| holder.replica.clone()).collect(),
            resumed_at: self.resumed_at,
            full_shares: self.full.digests(),
        }
    }

    /// Returns whether this replica has told the leader of all its agents.
    pub fn has_listed(&self, replica: &HolderIdentity) -> bool {
        self.parts.get(replica).is_some_and(|part| part.unlisted.is_none())
    }

    fn is_current(&self, replica: &HolderIdentity) -> bool {
        self.parts.get(replica).is_some_and(Part::is_current)
    }

    /// Returns whether a replica that reports has a session with this agent.
    pub fn is_connected(&self, uid: InstanceUid) -> bool {
        let mut versions = self.parts.values().filter_map(|part| part.agents.get(&uid));
        versions.any(|facts| facts.is_connected() && facts.doubt != Some(Doubt::NoNews))
    }

    /// Returns whether a replica has reported everything since this time, but nothing about this agent.
    pub fn lacks(&self, replica: &HolderIdentity, uid: InstanceUid, since: Timestamp) -> bool {
        let Some(part) = self.parts.get(replica) else { return false };
        part.complete_until().is_some_and(|until| since < until) && !part.agents.contains_key(&uid)
    }

    /// Forgets what replicas that are gone knew about the agents that have returned to another one.
    pub fn forget_returned_agents(&mut self) {
        let gone = self.parts.iter().filter(|(_, part)| part.state == PartState::Gone);
        for holder in gone.map(|(holder, _)| holder.clone()).collect::<Vec<_>>() {
            let Some(mut part) = self.parts.remove(&holder) else { continue };
            part.retain(|facts| {
                let mut elsewhere = self.parts.values().filter_map(|other| other.agents.get(&facts.uid));
                !elsewhere.any(|other| other.is_connected() && other.namespace == facts.namespace)
            });
            self.parts.insert(holder, part);
        }
    }

    /// Copies the facts of all parts, so that they can be combined without a lock.
    pub fn snapshot(&self) -> Snapshot {
        let parts = self.parts.iter().map(|(holder, part)| PartSnapshot {
            holder: holder.clone(),
            complete_until: part.complete_until(),
            agents: part.agents.iter().map(|(uid, facts)| (*uid, Arc::clone(facts))).collect(),
        });
        Snapshot(parts.collect())
    }
}

impl Part {
    fn new(payments: Payments, now: Now) -> Self {
        Self {
            agents: BTreeMap::new(),
            payments,
            unlisted: None,
            without_attributes: BTreeMap::new(),
            late_moves: BTreeSet::new(),
            sequence: 0,
            heard_at: now.instant,
            reported_at: now.instant,
            news_until: now.wall,
            state: PartState::Reporting,
        }
    }

    fn is_current(&self) -> bool {
        self.state == PartState::Reporting && self.unlisted.is_none()
    }

    /// An object contains whole seconds, and the clocks of replicas differ a little, so this leaves a margin.
    fn complete_until(&self) -> Option<Timestamp> {
        self.is_current().then(|| self.news_until.checked_sub(SILENCE_LIMIT).unwrap_or(Timestamp::MIN))
    }

    /// Returns agents without attributes whose clients have room for them now.
    fn wanted_attributes(&mut self) -> Vec<[u8; 16]> {
        self.without_attributes.retain(|uid, _| self.agents.contains_key(uid));
        let has_room = |uid, bytes| self.agents.get(uid).is_some_and(|it| bytes <= self.payments.account(it).room());
        let wanted = self.without_attributes.iter().filter(|(uid, bytes)| has_room(*uid, **bytes));
        wanted.take(WANTED_PER_RECEIPT).map(|(uid, _)| *uid.as_bytes()).collect()
    }

    fn enter(&mut self, state: PartState) {
        self.state = state;
        if state == PartState::Gone {
            let left = ConditionFacts::next(None, AgentReason::ConnectionClosed, self.news_until);
            for facts in self.agents.values_mut().filter(|facts| facts.is_connected()) {
                Arc::make_mut(facts).connected = Some(left);
            }
        }
    }

    fn doubts<'a>(&'a self, fleets: &'a FleetSnapshot) -> Doubts<'a> {
        let unheard = match (self.state, &self.unlisted) {
            (PartState::Silent, _) => Unheard::All,
            (PartState::Reporting, Some(unlisted)) => Unheard::These(unlisted),
            (PartState::Reporting, None) | (PartState::Gone, _) => Unheard::Nobody,
        };
        Doubts { unheard, fleets }
    }

    /// Decides again which agents are unknown.
    fn mark_unknown_agents(&mut self, fleets: &FleetSnapshot) {
        // The doubts need the rest of `self`.
        let mut agents = mem::take(&mut self.agents);
        let doubts = self.doubts(fleets);
        agents.values_mut().for_each(|facts| doubts.mark(facts));
        self.agents = agents;
    }

    fn retain(&mut self, is_needed: impl Fn(&AgentFacts) -> bool) {
        self.agents.retain(|_, facts| {
            let is_kept = is_needed(facts);
            if !is_kept {
                self.payments.refund(facts);
            }
            is_kept
        });
    }
}

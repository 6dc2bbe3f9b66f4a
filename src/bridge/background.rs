//! Updates agents when a fleet, an Agent object, a certificate or a credential changes, and when a deadline
//! expires.

use std::{mem, sync::Arc, time::Duration};

use opamp::{
    InstanceUid,
    session::{Channel, SILENCE_LIMIT},
};
use opamp_operator_core::{
    agent_summary::AgentSummary,
    fleets::{FleetSnapshot, threshold_change::ThresholdChange},
};
use opamp_server::{CloseReason, now};
use tokio::{
    sync::broadcast::error::RecvError,
    time::{MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;

use super::{
    Bridge,
    agent_state::AgentState,
    client::AgentClient,
    deadlines::{AgentDeadline, TimerEvent},
};
use crate::{agents::cache::AgentChange, authentication::principal::Principal};

/// Number of agents that are processed before other tasks can run.
const BATCH_SIZE: usize = 256;
/// How often the states of disconnected agents are dropped.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// How long the state of a disconnected agent is kept. An agent that returns within this time does not have to report
/// everything again (STS-02).
const AGENT_RETENTION: Duration = Duration::from_secs(600);
/// How long to wait for the second poll of an agent whose client has many agents, when the registry is
/// nearly full. Most agents poll every 30 s.
const SECOND_POLL_TIMEOUT: Duration = Duration::from_secs(60);

#[expect(clippy::redundant_closure_for_method_calls, reason = "the path of a method is not generic over its lifetime")]
impl Bridge {
    /// Processes changes and deadlines until `stop` is cancelled.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.follow_access() => {}
            () = self.follow_offers() => {}
            () = self.submit_requests() => {}
        }
    }

    /// Follows changes that can end an agent's access. This is a separate loop, so that a revocation does not wait
    /// while all agents are refreshed.
    async fn follow_access(&self) {
        let mut changes = self.parts.agent_cache.changes();
        let mut certificates = self.parts.certificates.subscribe_to_agents();
        let mut credentials = self.parts.credentials.changed();
        let mut trust = self.parts.trust.subscribe_to_changes();
        loop {
            tokio::select! {
                Ok(()) = credentials.changed() => self.check_credentials().await,
                Ok(()) = trust.changed() => self.check_credentials().await,
                change = changes.recv() => match change {
                    Ok(change) => self.follow_object(&change).await,
                    Err(RecvError::Lagged(_)) => self.reconcile_all().await,
                    Err(RecvError::Closed) => return,
                },
                agent = certificates.recv() => match agent {
                    Ok(uid) => self.reconcile(uid),
                    Err(RecvError::Lagged(_)) => self.reconcile_all().await,
                    Err(RecvError::Closed) => return,
                },
            }
        }
    }

    /// Follows changes that can affect offers, and all deadlines.
    async fn follow_offers(&self) {
        let mut generation = self.parts.fleet_cache.generation();
        let mut fleets = self.parts.fleet_cache.load();
        let mut trust = self.parts.trust.subscribe_to_changes();
        let mut server_certificate = self.parts.listener.subscribe();
        let mut sweep = interval(SWEEP_INTERVAL);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Ok(()) = generation.changed() => {
                    let previous = mem::replace(&mut fleets, self.parts.fleet_cache.load());
                    self.follow_fleets(&previous, &fleets).await;
                }
                Ok(()) = trust.changed() => self.reconcile_all().await,
                // Offers contain the CAs of the server. An agent that does not know a new CA cannot reconnect.
                Ok(()) = server_certificate.changed() => self.reconcile_all().await,
                due = self.deadlines.expired() => in_batches(due, |deadline| self.handle_deadline(deadline)).await,
                _ = sweep.tick() => {
                    self.sweep().await;
                    // Some credentials may have expired.
                    self.check_credentials().await;
                }
            }
        }
    }

    /// Updates the agents that may get something else from the new fleets.
    async fn follow_fleets(&self, previous: &FleetSnapshot, fleets: &FleetSnapshot) {
        let change = ThresholdChange::between(previous, fleets);
        let mut due = Vec::new();
        in_batches(self.agents.uids(), |uid| {
            let is_affected = change.as_ref().is_none_or(|change| change.affects(&uid));
            self.agents.inspect(uid, |state| {
                // An agent that has moved here may wait until this replica has caught up with its previous one.
                if is_affected || state.assignment.deadline().is_some() {
                    due.push((state.session.channel().and_then(Channel::socket), uid));
                }
            });
        })
        .await;
        // The offers for one gateway then share their writes, and so do the answers.
        due.sort_unstable();
        in_batches(due, |(_, uid)| self.reconcile(uid)).await;
    }

    /// Updates an agent whose object has changed. If it was denied, also updates all who use its certificate.
    async fn follow_object(&self, change: &AgentChange) {
        self.reconcile(change.uid);
        let is_denied = |object: &Option<Arc<AgentSummary>>| object.as_ref().is_some_and(|object| object.is_denied());
        let is_newly_denied = is_denied(&change.after) && !is_denied(&change.before);
        if !is_newly_denied {
            return;
        }
        in_batches(self.agents.uids(), |uid| {
            let Some(principal) = self.principal_of(uid) else { return };
            if principal.identity.issued_to() == Some(change.uid) {
                self.reconcile(uid);
            }
        })
        .await;
    }

    fn principal_of(&self, uid: InstanceUid) -> Option<Arc<Principal>> {
        self.agents.find(uid)?.lock().principal().cloned()
    }

    async fn reconcile_all(&self) {
        in_batches(self.agents.uids(), |uid| self.reconcile(uid)).await;
    }

    /// Updates an agent from the caches. Drops its state if the agent is disconnected here and uses another replica,
    /// because its session is out of date.
    pub(super) fn reconcile(&self, uid: InstanceUid) {
        self.update(uid, |update| update.reconcile());
        self.drop_agent_if(uid, |state| {
            state.may_be_dropped(AGENT_RETENTION, &self.settings.owner, now()) && !self.rollout_needs(state)
        });
    }

    /// Closes all connections whose credentials are no longer valid. Agents that poll are refused at their next
    /// request, but their status changes at once.
    pub(super) async fn check_credentials(&self) {
        let is_invalid = |principal: Arc<Principal>| !self.parts.credentials.is_valid(&principal, now().wall);
        let check_connection = |connection| {
            if is_invalid(AgentClient::of(&connection).principal) {
                connection.close(CloseReason::Revoked);
            }
        };
        let check_agent = |uid| {
            if self.principal_of(uid).is_some_and(is_invalid) {
                self.update(uid, |update| update.enforce_access());
            }
        };
        in_batches(self.connections.all(), check_connection).await;
        in_batches(self.agents.uids(), check_agent).await;
    }

    /// Handles an expired deadline, unless a heartbeat has postponed it or an earlier deadline has replaced it.
    fn handle_deadline(&self, AgentDeadline { at, uid }: AgentDeadline) {
        let Some(event) = self.agents.inspect(uid, |state| state.expire_timer(at, now().instant)) else { return };
        match event {
            TimerEvent::Obsolete => {}
            TimerEvent::Postponed(later) => self.deadlines.add(later, uid),
            TimerEvent::Due => self.update(uid, |update| update.expire()),
        }
    }

    /// Drops the states of agents that disconnected long ago. Does so sooner when the registry is nearly full, or
    /// their share of the memory is.
    pub(super) async fn sweep(&self) {
        let is_nearly_full = self.agents.is_nearly_full();
        let mut full_shares = self.settings.memory.full_shares();
        full_shares.extend(&self.full_shares.lock().at_leader);
        let second_poll_timeout = if is_nearly_full { SECOND_POLL_TIMEOUT } else { SILENCE_LIMIT };
        in_batches(self.agents.uids(), |uid| {
            if self.agents.inspect(uid, AgentState::retry_offers) == Some(true) {
                self.reconcile(uid);
            }
            let now = now();
            self.drop_agent_if(uid, |state| {
                if state.has_missed_second_poll(second_poll_timeout, now) {
                    return true;
                }
                let is_in_the_way = is_nearly_full || state.share_key().is_among(&full_shares);
                let kept_for = if is_in_the_way { Duration::ZERO } else { AGENT_RETENTION };
                state.may_be_dropped(kept_for, &self.settings.owner, now)
                    && (is_nearly_full || !self.rollout_needs(state))
            });
        })
        .await;
        self.access_log.sweep(now().instant);
        self.write_warning_limiter.take_suppressed(now().instant);
        self.memory_warning_limiter.take_suppressed(now().instant);
        self.certificate_log.flush(now().instant);
    }
}

/// Calls `work` for each item, and lets other tasks run in between.
async fn in_batches<T>(all: Vec<T>, mut work: impl FnMut(T)) {
    for (item, count) in all.into_iter().zip(1_usize..) {
        work(item);
        if count % BATCH_SIZE == 0 {
            tokio::task::yield_now().await;
        }
    }
}

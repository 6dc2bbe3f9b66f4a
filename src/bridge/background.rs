//! Updates sessions when the catalog, an Agent object, a certificate or a credential changes, and when a deadline
//! expires.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use opamp::{
    InstanceUid,
    session::{Channel, SILENCE_LIMIT},
    time::Now,
};
use tokio::{
    sync::broadcast::error::RecvError,
    time::{MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;

use super::{Bridge, agent_state::AgentState, deadlines::AgentDeadline, now};

/// Number of sessions that are processed before other tasks can run.
const BATCH_SIZE: usize = 256;
/// How often old sessions are dropped.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// How long the session of a disconnected agent is kept. An agent that returns within this time does not have to report
/// everything again (STS-02).
const SESSION_RETENTION: Duration = Duration::from_secs(600);
/// How long to wait for the second poll of an agent whose client has many sessions, when the number of sessions is
/// close to its limit. Most agents poll every 30 s.
const SECOND_POLL_TIMEOUT: Duration = Duration::from_secs(60);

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
        let (mut changes, mut certificates) = (self.agent_cache.changes(), self.certificates.subscribe_to_agents());
        let (mut credentials, mut trust) = (self.credentials.changed(), self.trust.subscribe_to_changes());
        loop {
            tokio::select! {
                Ok(()) = credentials.changed() => self.check_credentials().await,
                Ok(()) = trust.changed() => self.check_credentials().await,
                change = changes.recv() => match change {
                    Ok(change) => self.update_from_cache(change.uid),
                    Err(RecvError::Lagged(_)) => self.for_each_session(|uid| self.update_from_cache(uid)).await,
                    Err(RecvError::Closed) => return,
                },
                agent = certificates.recv() => match agent {
                    Ok(uid) => self.handle_certificate_change(uid),
                    Err(RecvError::Lagged(_)) => self.for_each_session(|uid| self.handle_certificate_change(uid)).await,
                    Err(RecvError::Closed) => return,
                },
            }
        }
    }

    /// Follows changes that can affect offers, and all deadlines.
    async fn follow_offers(&self) {
        let (mut generation, mut trust) = (self.catalog.generation(), self.trust.subscribe_to_changes());
        let mut server_certificate = self.listener.subscribe();
        let mut sweep = interval(SWEEP_INTERVAL);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Ok(()) = generation.changed() => {
                    self.connections.all().iter().for_each(|connection| connection.wake());
                    self.refresh_all().await;
                }
                Ok(()) = trust.changed() => self.for_each_session(|uid| self.handle_certificate_change(uid)).await,
                // Offers contain the CAs of the server. An agent that does not know a new CA cannot reconnect.
                Ok(()) = server_certificate.changed() => {
                    self.for_each_session(|uid| self.handle_certificate_change(uid)).await;
                }
                due = self.deadlines.expired() => in_batches(due, |(deadline, uid): AgentDeadline| self.handle_deadline(uid, deadline)).await,
                _ = sweep.tick() => {
                    self.sweep().await;
                    // Some credentials may have expired.
                    self.check_credentials().await;
                }
            }
        }
    }

    /// Updates the status of all agents after a change of the catalog, and the offers of agents that poll. The tasks of
    /// the WebSockets push the new offers to the others. Skips agents that have disconnected and need no further write.
    async fn refresh_all(&self) {
        self.for_each_session(|uid| {
            self.sessions.update(uid, |state| {
                if state.was_seen() && state.status_claim.finished_at().is_none() {
                    // Load the catalog for each agent, because a newer snapshot may have replaced it.
                    let (catalog, now) = (self.catalog.load(), now());
                    self.refresh(state, &catalog, now);
                    self.enforce_admission(state, &catalog, now);
                    // A denial takes effect in each namespace where the agent can join a fleet.
                    self.enforce_denial(state, now);
                }
            });
        })
        .await;
    }

    /// Updates an agent from its objects in the cache. Drops the session if the agent is disconnected here and uses
    /// another replica, because the session is out of date.
    fn update_from_cache(&self, uid: InstanceUid) {
        let owner = &self.settings.owner;
        self.sessions.update(uid, |state| {
            let previous = state.object.clone();
            let urgency = state.update_objects(&self.agent_cache.get(&uid), owner);
            self.schedule_write(state, urgency);
            self.enforce_denial(state, now());
            if state.has_granted_reoffer(previous.as_deref(), owner) {
                state.session.reoffer();
                self.wake_connection(state);
            }
            if let Some(object) = state.object.clone() {
                self.handle_existing_claim(state, &object);
            }
            self.refresh_and_push(state, now());
        });
        self.sessions.drop_if(uid, |state| state.may_be_dropped(SESSION_RETENTION, owner, now()));
    }

    /// Handles an expired deadline, unless a heartbeat has postponed it.
    fn handle_deadline(&self, uid: InstanceUid, deadline: Instant) {
        self.sessions.with_fast_path(uid, |state| {
            if state.timer.take_if(|set| *set == deadline).is_none() {
                // An earlier deadline has replaced this one.
                return;
            }
            if state.deadline().is_some_and(|next| next <= now().instant) {
                state.fast_path_until = None;
                self.expire(state, now());
            } else {
                self.deadlines.set(uid, state.deadline(), &mut state.timer);
            }
        });
    }

    fn expire(&self, state: &mut AgentState, now: Now) {
        let (uid, previous) = (state.session.uid(), state.session.liveness().channel());
        let effects = state.session.expire(now);
        self.apply_effects(state, effects, None, now);
        if let Some(Channel::WebSocket(connection)) = previous.filter(|previous| !state.session.uses_channel(*previous))
        {
            // The connection can then carry another agent (AMB-15). An empty message still comes from its only agent
            // (AMB-17).
            if self.connections.single_agent(connection) != Some(uid) {
                self.connections.remove_agent(connection, uid);
            }
        }
        self.refresh_and_push(state, now);
    }

    /// Drops the sessions of agents that disconnected long ago. Does so sooner when the number of sessions is close to
    /// its limit.
    pub(super) async fn sweep(&self) {
        let (kept_for, returns_in) = if self.sessions.is_nearly_full() {
            (Duration::ZERO, SECOND_POLL_TIMEOUT)
        } else {
            (SESSION_RETENTION, SILENCE_LIMIT)
        };
        self.for_each_session(|uid| {
            let now = now();
            self.sessions.drop_if(uid, |state| {
                state.may_be_dropped(kept_for, &self.settings.owner, now) || state.has_not_returned(returns_in, now)
            });
        })
        .await;
        self.access_log.sweep(now().instant);
        self.write_warning_limiter.take_suppressed(now().instant);
        self.certificate_log.flush(now().instant);
        self.release_unused_slots();
    }

    pub(super) async fn for_each_session(&self, work: impl FnMut(InstanceUid)) {
        in_batches(self.sessions.uids().collect(), work).await;
    }
}

/// Calls `work` for each item, and lets other tasks run in between.
pub(super) async fn in_batches<T>(all: Vec<T>, mut work: impl FnMut(T)) {
    let mut left = all.into_iter();
    loop {
        for one in left.by_ref().take(BATCH_SIZE) {
            work(one);
        }
        if left.len() == 0 {
            return;
        }
        tokio::task::yield_now().await;
    }
}

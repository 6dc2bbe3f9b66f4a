//! Decides what the agent should run next, and what a failure means. Does no I/O, and reads no clock.

use std::{collections::BTreeMap, time::Duration};

use opamp::time::retry_delay;
use opamp_client::Outcome;
use tokio::time::Instant;

use crate::{
    release::{Change, ChangeKind, Release, Releases},
    settings::AgentSettings,
};

/// The delay before an agent that has failed starts again, and its maximum.
const FIRST_RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);

/// A release that is not proven is given up after this many failures. One can be an accident.
const FAILURES_TO_REVERT: u32 = 3;

/// How a change has ended. One that was applied can still fail later.
pub struct Verdict {
    pub change: Change,
    pub outcome: Outcome,
}

/// A change, and the release that it leads to.
#[derive(Clone)]
pub struct Attempt {
    pub change: Change,
    pub release: Release,
}

/// What the runner must do next.
pub enum Step {
    /// Stop the agent, so that it starts again.
    Stop,
    /// Answer with [`Schedule::refuse`], [`Schedule::begin_trial`] or [`Schedule::commit`].
    Try(Box<Attempt>),
    /// Make sure that the agent runs the current release.
    StartCurrent,
}

/// What the agent's process is running.
enum Running {
    Current,
    Trial(Box<Attempt>),
    /// What the policy allows in place of the current release.
    Substitute,
    /// Nothing, or a trial that has ended without success.
    Other,
}

/// A configuration that has failed while nothing has ever worked. The cause may pass, such as a port that the previous
/// pod still has, so the schedule takes turns with everything that could work.
struct Retry {
    config: Change,
    reason: String,
    turn: usize,
}

pub struct Schedule {
    releases: Releases,
    has_local_config: bool,
    running: Running,
    waiting: BTreeMap<ChangeKind, Change>,
    /// When to start something. A trial postpones it.
    start_at: Option<Instant>,
    wants_restart: bool,
    retry: Option<Retry>,
    /// How often the agent has failed since the last change, or since it was proven.
    failures: u32,
    /// The parts that have come back with a return. The server may have been told that they have failed.
    returning: Vec<Change>,
    verdicts: Vec<Verdict>,
    has_unstored_releases: bool,
}

impl Schedule {
    pub fn new(releases: Releases, settings: &AgentSettings, now: Instant) -> Self {
        Self {
            releases,
            has_local_config: settings.has_local_config(),
            running: Running::Other,
            waiting: BTreeMap::new(),
            start_at: Some(now),
            wants_restart: false,
            retry: None,
            failures: 0,
            returning: Vec::new(),
            verdicts: Vec::new(),
            has_unstored_releases: false,
        }
    }

    pub fn releases(&self) -> &Releases {
        &self.releases
    }

    pub fn trial(&self) -> Option<&Attempt> {
        match &self.running {
            Running::Trial(attempt) => Some(attempt),
            Running::Current | Running::Substitute | Running::Other => None,
        }
    }

    pub fn take_verdicts(&mut self) -> Vec<Verdict> {
        std::mem::take(&mut self.verdicts)
    }

    /// Returns the releases if they have changed without a commit.
    pub fn take_unstored_releases(&mut self) -> Option<&Releases> {
        std::mem::take(&mut self.has_unstored_releases).then_some(&self.releases)
    }

    /// Takes a change. It replaces an earlier one of its kind, even during its trial.
    pub fn offer(&mut self, change: Change, now: Instant) {
        self.withdraw(change.kind(), now);
        self.waiting.insert(change.kind(), change);
    }

    /// Forgets the change of this kind that has not been applied.
    pub fn withdraw(&mut self, kind: ChangeKind, now: Instant) {
        self.waiting.remove(&kind);
        if kind == ChangeKind::Config {
            self.retry = None;
        }
        if self.trial().is_some_and(|trial| trial.change.kind() == kind) {
            self.running = Running::Other;
            self.start_at = Some(now);
        }
    }

    pub fn restart(&mut self) {
        self.wants_restart = true;
    }

    /// Renders the current release again, because something else than an offer has changed its files.
    pub fn refresh(&mut self, now: Instant) {
        self.start_at.get_or_insert(now);
    }

    /// Returns when [`Self::next_step`] has a step, unless something happens first.
    pub fn deadline(&self) -> Option<Instant> {
        if self.trial().is_some() { None } else { self.start_at }
    }

    pub fn next_step(&mut self, now: Instant) -> Option<Step> {
        if self.trial().is_some() {
            return None;
        }
        if std::mem::take(&mut self.wants_restart) {
            self.running = Running::Other;
            self.start_at = Some(now);
            return Some(Step::Stop);
        }
        if let Some((_, change)) = self.waiting.pop_first() {
            let release = self.releases.current().with(&change);
            return Some(Step::Try(Box::new(Attempt { change, release })));
        }
        self.start_at.take_if(|at| *at <= now)?;
        if let Some(attempt) = self.next_retry() {
            return Some(Step::Try(Box::new(attempt)));
        }
        self.running = Running::Current;
        Some(Step::StartCurrent)
    }

    /// Returns `None` if it is the turn of the current release.
    fn next_retry(&mut self) -> Option<Attempt> {
        let retry = self.retry.as_mut()?;
        let current = self.releases.current();
        let release = current.with(&retry.config);
        let mut choices = Vec::new();
        if self.has_local_config || current.config.is_some() {
            choices.push(None);
        }
        choices.push(Some(release.clone()));
        // A package that came before any configuration has never run, and may be the cause.
        if release.package().is_some() {
            choices.push(Some(Release { packages: None, ..release }));
        }
        let choice = choices.swap_remove(retry.turn % choices.len());
        retry.turn += 1;
        choice.map(|release| Attempt { change: retry.config.clone(), release })
    }

    /// The agent now starts with this attempt.
    pub fn begin_trial(&mut self, attempt: Attempt) {
        self.running = Running::Trial(Box::new(attempt));
        self.start_at = None;
    }

    /// Ends a change without success, before or after its trial.
    pub fn refuse(&mut self, change: Change, reason: String, now: Instant) {
        if self.trial().is_some() {
            self.running = Running::Other;
        }
        if change.kind() == ChangeKind::Config && (self.retry.is_some() || !self.releases.current().has_run()) {
            self.start_later(now);
            // The server already has the first reason.
            if self.retry.is_some() {
                return;
            }
            self.retry = Some(Retry { config: change.clone(), reason: reason.clone(), turn: 0 });
        } else if matches!(self.running, Running::Other) && self.start_at.is_none() {
            self.start_at = Some(now);
        }
        self.verdicts.push(Verdict { change, outcome: Outcome::Failed(reason) });
    }

    /// Makes a change current. `stored` are the releases with it, and they are on the disk.
    pub fn commit(&mut self, change: Change, stored: Releases) {
        let previous = std::mem::replace(&mut self.releases, stored);
        self.returning.clear();
        if self.trial().is_some() {
            self.running = Running::Current;
        }
        if !self.releases.current().runs_like(previous.current()) {
            self.failures = 0;
        }
        if change.kind() == ChangeKind::Config
            && let Some(Retry { reason, .. }) = self.retry.take()
            && self.releases.current().packages.is_none()
            && let Some(packages) = previous.current().packages.clone()
        {
            self.verdicts.push(Verdict { change: Change::Packages(packages), outcome: Outcome::Failed(reason) });
        }
        if self.releases.current().has_run()
            && let Some(Retry { config, .. }) = self.retry.take()
        {
            // It gets one more attempt, now with a way back.
            self.waiting.insert(ChangeKind::Config, config);
        }
        self.verdicts.push(Verdict { change, outcome: Outcome::Applied });
    }

    /// The agent is ready with these files, outside of a trial.
    pub fn ready(&mut self, rendition: &str) {
        if matches!(self.running, Running::Current) {
            self.retry = None;
            self.set_rendition(rendition);
            self.verdicts.extend(self.returning.drain(..).map(|change| Verdict { change, outcome: Outcome::Applied }));
        }
    }

    /// The current release works with these files, so there is a way back.
    pub fn set_rendition(&mut self, rendition: &str) {
        self.has_unstored_releases |= self.releases.set_rendition(rendition);
    }

    pub fn proven(&mut self) {
        self.failures = 0;
        self.has_unstored_releases |= self.releases.prove();
    }

    /// The agent has ended, or cannot start.
    pub fn fail(&mut self, reason: String, now: Instant) {
        match std::mem::replace(&mut self.running, Running::Other) {
            Running::Trial(attempt) => self.refuse(attempt.change, reason, now),
            Running::Current => {
                self.start_later(now);
                if self.failures.is_multiple_of(FAILURES_TO_REVERT)
                    && let Some(given_up) = self.releases.revert()
                {
                    self.has_unstored_releases = true;
                    self.blame(&given_up, &reason);
                    // Only the first return is quick. If all releases fail, the machine is the cause.
                    if self.failures == FAILURES_TO_REVERT {
                        self.start_at = Some(now);
                    }
                }
            }
            Running::Substitute => self.start_later(now),
            Running::Other => self.refresh(now),
        }
    }

    /// The supervisor's file no longer allows the current release, so the agent runs a substitute or nothing. The release
    /// stays current, and runs again when the file is corrected.
    pub fn substitute(&mut self, substitute: &Release, reason: &str) {
        self.running = Running::Substitute;
        let current = self.releases.current();
        let parts = [
            current.config.clone().filter(|config| substitute.config.as_ref() != Some(config)).map(Change::Config),
            match substitute.destinations {
                Some(_) => None,
                None => current.destinations.clone().map(|offer| Change::Destinations(Box::new(offer))),
            },
        ];
        let fail = |change| Verdict { change, outcome: Outcome::Failed(reason.into()) };
        self.verdicts.extend(parts.into_iter().flatten().map(fail));
    }

    /// The supervisor stops in good order.
    pub fn end(&mut self) {
        self.has_unstored_releases |= self.releases.end_run();
    }

    fn start_later(&mut self, now: Instant) {
        self.start_at = Some(now + retry_delay(FIRST_RESTART_DELAY, self.failures, MAX_RESTART_DELAY));
        self.failures = self.failures.saturating_add(1);
    }

    /// Reports the parts of a release that has been given up.
    fn blame(&mut self, given_up: &Release, reason: &str) {
        for change in given_up.changes_since(self.releases.current()) {
            self.verdicts.push(Verdict { change, outcome: Outcome::Failed(reason.into()) });
        }
        self.running = Running::Other;
        self.returning = self.releases.current().changes_since(given_up);
    }
}

//! The rollout of a fleet: its strategy in the spec, its progress in the status, and the commands of users.

use std::{borrow::Cow, fmt, str::FromStr, time::Duration};

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::{apis::meta::v1::Time, util::intstr::IntOrString};
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    data_check::{AcceptedLoss, DataCheckMode, DataFlowStatus, QueryStatus, RolloutQuery},
    duration,
    selector::AttributeSelector,
};

/// The annotation of a fleet that contains a [`RolloutCommand`].
pub const ROLLOUT_ANNOTATION: &str = "opamp.dev/rollout";

/// How a new revision reaches the members.
#[derive(Clone, Debug, Deserialize, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RolloutStrategy {
    /// If true, no further agent gets the update revision, and no new rollout
    /// starts. A rollback, an abort and a return to the current revision still
    /// work. While a change waits, the fleet is `Ready=False, Paused`.
    /// Default: `false`.
    #[serde(default)]
    pub paused: bool,
    /// The steps, from 1 to 16. The last one must have `agents: 100%`. A step
    /// begins when the agents of the previous one have succeeded. The operator
    /// skips steps that add no agent. `[{agents: 100%}]` updates all at once.
    /// Default: 1 agent for 30s, 1% for 30s, 10% for 1m, 50% for 2m, and 100%
    /// for 30s.
    #[serde(default = "default_steps")]
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(
        merge_strategy = ListMerge::Atomic,
        validation = Rule::new("size(self) == 0 || (has(self[size(self) - 1].agents) && self[size(self) - 1].agents == '100%')")
            .message("steps: the last step must have agents: 100%"),
        validation = Rule::new("size(self) == 0 || size(self.filter(step, has(step.selector))) == (has(self[0].selector) ? 1 : 0)")
            .message("steps: only the first step may have a selector; use several fleets for several rings")
    )]
    pub steps: Vec<RolloutStep>,
    /// How long an agent may apply the update, be unhealthy or be disconnected
    /// before it counts as failed. The format is hours, minutes and seconds,
    /// such as `1h30m`; at least `10s`. A step fails if it takes longer than
    /// twice the sum of this time and its `soak`. Each percent of a package's
    /// download starts both periods again. Default: `10m`.
    #[serde(default = "default_progress_deadline")]
    #[schemars(length(min = 2, max = 32))]
    #[x_kube(validation = Rule::new("self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') && duration(self) >= duration('10s')")
        .message("progressDeadline: must be at least 10s, in hours, minutes and seconds such as 1h30m"))]
    pub progress_deadline: String,
    /// How many agents may fail: a number, or a percentage of the connected
    /// agents whose offer changes. Each step tolerates its share of them,
    /// rounded down. If more connected members refuse a completed revision, the
    /// fleet is `Stalled, AgentsFailed`. Default: `2%`.
    #[serde(default = "default_max_failures")]
    #[schemars(extend("minimum" = 0, "maximum" = 1_000_000, "pattern" = "^(100|[1-9]?[0-9])%$"))]
    pub max_failures: IntOrString,
    /// What happens if too many agents fail.
    ///
    /// Possible values:
    /// - `Rollback`: all agents return to the current revision. The first
    ///   revision of a fleet, a promoted one and an undo use `Pause` instead.
    /// - `Pause`: all agents keep the revision that they have.
    ///
    /// Default: `Rollback`.
    #[serde(default)]
    pub failure_policy: FailurePolicy,
    /// Whether a step checks that collectors deliver their data as before. It
    /// needs agents that report their counters, as `opamp-supervisor` does.
    ///
    /// Possible values:
    /// - `Enabled`: an agent that loses data has failed. If much less data
    ///   arrives or leaves, the fleet is `Ready=False, DataChanged` until a
    ///   user continues.
    /// - `Disabled`: the counters do not affect rollouts.
    ///
    /// Default: `Enabled`.
    #[serde(default)]
    pub data_check: DataCheckMode,
    /// Queries to the Prometheus that the operator's admin has set, at most 8.
    /// A step passes only while all are within their bounds. One that stays
    /// outside of them fails the rollout. Without an answer, the fleet is
    /// `Ready=False, WaitingForMetrics`. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    pub queries: Vec<RolloutQuery>,
}

impl Default for RolloutStrategy {
    fn default() -> Self {
        Self {
            paused: false,
            steps: default_steps(),
            progress_deadline: default_progress_deadline(),
            max_failures: default_max_failures(),
            failure_policy: FailurePolicy::default(),
            data_check: DataCheckMode::default(),
            queries: Vec::new(),
        }
    }
}

fn default_steps() -> Vec<RolloutStep> {
    let share = |text: &str| IntOrString::String(text.into());
    [
        (IntOrString::Int(1), "30s"),
        (share("1%"), "30s"),
        (share("10%"), "1m"),
        (share("50%"), "2m"),
        (share("100%"), "30s"),
    ]
    .map(|(agents, soak)| RolloutStep { agents: Some(agents), selector: None, soak: Some(soak.into()) })
    .into()
}

fn default_progress_deadline() -> String {
    "10m".into()
}

fn default_max_failures() -> IntOrString {
    IntOrString::String("2%".into())
}

impl RolloutStrategy {
    /// Returns the steps of an attempt with this pace.
    #[must_use]
    pub fn steps_at(&self, pace: RolloutPace) -> Cow<'_, [RolloutStep]> {
        /// The default soak of the first step. A return to known content must not take longer than that.
        const MAX_QUICK_SOAK: Duration = Duration::from_secs(30);
        let (RolloutPace::Quick, [first, .., last]) = (pace, self.steps.as_slice()) else {
            return Cow::Borrowed(&self.steps);
        };
        let quick = |agents: Option<IntOrString>, like: &RolloutStep| {
            let soak = like.soak_time().min(MAX_QUICK_SOAK);
            RolloutStep { agents, selector: None, soak: (!soak.is_zero()).then(|| format!("{}s", soak.as_secs())) }
        };
        Cow::Owned(vec![quick(Some(IntOrString::Int(1)), first), quick(last.agents.clone(), last)])
    }

    /// Returns how many of the `evaluated` agents may fail, if the rollout will evaluate `total` agents.
    #[must_use]
    pub fn tolerated_failures(&self, evaluated: i64, total: i64) -> i64 {
        match &self.max_failures {
            IntOrString::Int(count) => i64::from(*count) * evaluated / total.max(1),
            IntOrString::String(text) => i64::from(percentage(text)) * evaluated / 100,
        }
    }
}

/// One step of a rollout.
#[derive(Clone, Debug, Deserialize, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.agents) != has(self.selector)")
    .message("steps: a step must have either agents or selector"))]
pub struct RolloutStep {
    /// How many agents have the update in this step, including those of earlier
    /// steps: a number, or a percentage, which is rounded up. Both refer to the
    /// connected members whose offer changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "IntOrString", extend("minimum" = 1, "pattern" = "^(100|[1-9][0-9]?)%$"))]
    pub agents: Option<IntOrString>,
    /// Selects the agents of the first step, instead of `agents`. The step
    /// fails if the change concerns none of them. A changed selector applies
    /// from the next attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<AttributeSelector>,
    /// How long each agent must run the update, connected and healthy. The
    /// format is hours, minutes and seconds, such as `1h30m`; at least `10s`.
    /// With `Manual`, the fleet is `Ready=False, AwaitingContinue` until a user
    /// continues. Default: `10s`, and no time in a step with `agents: 100%`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 2, max = 32))]
    #[x_kube(validation = Rule::new("self == 'Manual' || (self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') && duration(self) >= duration('10s'))")
        .message("soak: must be Manual, or at least 10s in hours, minutes and seconds such as 1h30m"))]
    pub soak: Option<String>,
}

impl RolloutStep {
    /// Returns how many of `total` agents have the update in this step. One stands in for a selector.
    #[must_use]
    pub fn size(&self, total: usize) -> usize {
        total.min(match &self.agents {
            Some(IntOrString::Int(count)) => usize::try_from(*count).unwrap_or(1),
            Some(IntOrString::String(text)) => (usize::from(percentage(text)) * total).div_ceil(100),
            None => 1,
        })
    }

    /// Returns whether the step includes all agents, also those that connect later.
    #[must_use]
    pub fn is_for_all(&self) -> bool {
        matches!(&self.agents, Some(IntOrString::String(text)) if percentage(text) == 100)
    }

    /// Returns whether only a user can end the step.
    #[must_use]
    pub fn is_manual(&self) -> bool {
        self.soak.as_deref() == Some("Manual")
    }

    /// Returns how long an agent must run the update to succeed.
    #[must_use]
    pub fn soak_time(&self) -> Duration {
        let default = (!self.is_for_all()).then_some("10s");
        self.soak.as_deref().or(default).and_then(duration::parse).unwrap_or_default()
    }
}

fn percentage(text: &str) -> u8 {
    text.trim_end_matches('%').parse().unwrap_or_default()
}

/// What happens if too many agents fail.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum FailurePolicy {
    /// All agents return to the current revision.
    #[default]
    Rollback,
    /// All agents keep the revision that they have.
    Pause,
}

/// The progress of the update to the update revision.
#[derive(Clone, Debug, Default, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RolloutStatus {
    /// The state of the rollout.
    ///
    /// Possible values:
    /// - `Progressing`: members get the update revision step by step.
    /// - `Halted`: too many agents have failed. All keep what they have, and
    ///   new members get the current revision.
    /// - `RolledBack`: too many agents have failed, or a user has aborted the
    ///   rollout. All are offered the current revision.
    /// - `Completed`: the update has become the current revision. The state
    ///   stays the same until the content changes, even if agents fail.
    pub phase: RolloutPhase,
    /// Names this try to roll out the update revision: the revision, and a
    /// number that no earlier attempt had. Each command in the annotation
    /// `opamp.dev/rollout` contains it, and so affects no other attempt.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 32))]
    pub attempt: String,
    /// The number of the step, counted from 1. It is absent until the first
    /// step begins.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "i32", range(min = 0, max = 16))]
    pub step: usize,
    /// The number of steps.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "i32", range(min = 0, max = 16))]
    pub steps: usize,
    /// Which steps the attempt takes.
    ///
    /// Possible values:
    /// - `Stepwise` (if absent): those in `spec.rollout.steps`.
    /// - `Quick`: one agent, then all. The content has returned to the revision
    ///   before the current one.
    /// - `AtOnce`: none, and the operator does not roll it back by itself. A
    ///   user has promoted the revision, or has undone the current one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pace: RolloutPace,
    /// The instance UIDs of the agents in the first step, unless it has a
    /// selector or more than 20 agents.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 22), inner(length(max = 36)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub canaries: Vec<String>,
    /// When the attempt started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,
    /// When the step began, or its last wave.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step_started_at: Option<Time>,
    /// The number of failed agents that a user has accepted with `continue` or
    /// `promote`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub accepted_failures: i64,
    /// The number of agents by result. The numbers change only while the phase
    /// is `Progressing`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub agents: RolloutCounts,
    /// What the counters say about the agents that have the update. Absent
    /// until one runs it, and if the attempt does not check data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_flow: Option<DataFlowStatus>,
    /// The state of each of `spec.rollout.queries` in the step.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub queries: Vec<QueryStatus>,
    /// What the leader tells the other replicas, and the next leader. Do not
    /// depend on it; any version of the operator may change it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub internal: RolloutProtocol,
}

/// The part of a rollout's status that only the operator reads.
#[derive(Clone, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RolloutProtocol {
    /// Grows with every decision about the rollout, so that an older decision
    /// never replaces a newer one.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub epoch: i64,
    /// The `epoch` at the start of this attempt. It is 0 after the content has
    /// returned to the current revision.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub attempt_epoch: i64,
    /// Which members are offered the update revision: `All`, or those whose
    /// position is below this hexadecimal number. The canaries have position 0;
    /// that of any other agent is a hash of the agent and the revision.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(length(max = 18))]
    pub threshold: String,
    /// The `threshold` that this step will reach. Present only while a step
    /// that adds more than 10,000 agents has waves left.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 18))]
    pub target_threshold: Option<String>,
    /// The selector that the first step had when the attempt started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<AttributeSelector>,
    /// How many agents the first step has got because its own proved nothing.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub substitutes: i32,
    /// What a user has accepted with `continue`, for the rest of the attempt:
    /// an `Outage`, or that fewer items of a signal arrive or leave.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 7), extend("x-kubernetes-list-type" = "atomic"))]
    pub accepted_losses: Vec<AcceptedLoss>,
    /// What has started the attempt.
    ///
    /// Possible values:
    /// - `Edit` (if absent): a change of the content.
    /// - `Retry`: that command. The attempt does not wait for other fleets.
    /// - `Rotate`: that command. The update is the previous revision with new
    ///   values of its Secrets, and so does not come from the spec.
    #[serde(skip_serializing_if = "is_default")]
    pub trigger: RolloutTrigger,
    /// A revision that the spec asks for, but for which no attempt starts by
    /// itself: it was pinned or had failed when a rotation began, or it is an
    /// aborted edit with new values of its Secrets.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 10))]
    pub set_aside: Option<String>,
    /// The `contentHash` of the edit that a user has aborted. New values of its
    /// Secrets do not start it again.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 10))]
    pub aborted_content: Option<String>,
    /// The object whose edit has failed in another fleet while this one waited.
    /// The first step then waits until the edit succeeds somewhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 300))]
    pub failed_elsewhere: Option<String>,
    /// Identifies the last leader that has counted `agents` with news of all of
    /// them: the time of its election. If another leader finds fewer agents in
    /// the step, they are `lost`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader_since: Option<Time>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl RolloutStatus {
    /// Returns the command with this verb for this attempt.
    #[must_use]
    pub fn command(&self, verb: RolloutVerb) -> RolloutCommand {
        RolloutCommand { verb, attempt: self.attempt.clone() }
    }
}

/// Which steps an attempt takes.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum RolloutPace {
    /// One agent, then all.
    Quick,
    /// All agents at once, without a rollback.
    AtOnce,
    /// The steps of the spec.
    // After a rollback of the operator, a value of the newer version must not make the fleet unreadable.
    #[default]
    #[serde(other)]
    Stepwise,
}

/// What has started an attempt.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum RolloutTrigger {
    /// The command `retry`.
    Retry,
    /// The command `rotate`.
    Rotate,
    /// A change of the content.
    // After a rollback of the operator, a value of the newer version must not make the fleet unreadable.
    #[default]
    #[serde(other)]
    Edit,
}

/// The state of a rollout.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum RolloutPhase {
    /// Members get the update revision step by step.
    Progressing,
    /// The update has become the current revision.
    #[default]
    Completed,
    /// The rollout has stopped, and all members are offered the current revision.
    RolledBack,
    /// The rollout has stopped, and all members keep their revision.
    // After a rollback of the operator, a value of the newer version must not make the fleet unreadable.
    #[serde(other)]
    Halted,
}

/// The number of agents in a rollout by result.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RolloutCounts {
    /// Members whose offer differs between the two revisions.
    #[schemars(range(min = 0))]
    pub affected: i64,
    /// Those of them that are offered the update and are evaluated: the sum of
    /// `succeeded`, `pending` and `failed`.
    #[schemars(range(min = 0))]
    pub given: i64,
    /// Agents that have run the update for the `soak` of this step.
    #[schemars(range(min = 0))]
    pub succeeded: i64,
    /// Agents whose result is not known yet.
    #[schemars(range(min = 0))]
    pub pending: i64,
    /// Those of the pending agents that run the update without a problem, and
    /// only wait for the end of the `soak`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub soaking: i64,
    /// Agents on which the update has failed.
    #[schemars(range(min = 0))]
    pub failed: i64,
    /// Agents that this step has lost in a change of leader or a restore.
    /// They are pending, and fail unless they return within
    /// `progressDeadline`, or 90 seconds if that is longer.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub lost: i64,
}

/// A user's command, such as `retry-77aa0e1944-1798445014` or `continue-77aa0e1944-1798445014.2`. It names its revision and attempt,
/// so it can stay on the fleet, in Git and in backups.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RolloutCommand {
    /// What the user wants.
    pub verb: RolloutVerb,
    /// The `status.rollout.attempt` to which the command applies.
    pub attempt: String,
}

/// What a user wants a rollout to do.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RolloutVerb {
    /// Pass the step with this number, and accept its failures. Has no effect after a rollback.
    Continue(usize),
    /// Update all agents now.
    Promote,
    /// Return to the current revision.
    Abort,
    /// Start again at the first step.
    Retry,
    /// Roll out the Secrets in `status.waitingSecrets` with the content of the current revision.
    Rotate,
}

/// Error returned when a text is not a [`RolloutCommand`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "annotation {ROLLOUT_ANNOTATION} has no effect: it must be continue-ATTEMPT.STEP, promote-ATTEMPT, abort-ATTEMPT, \
     retry-ATTEMPT or rotate-ATTEMPT, where ATTEMPT is status.rollout.attempt"
)]
pub struct InvalidRolloutCommand;

impl FromStr for RolloutCommand {
    type Err = InvalidRolloutCommand;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (verb, attempt) = match text.split_once('-') {
            Some(("continue", place)) => {
                let (attempt, step) = place.split_once('.').ok_or(InvalidRolloutCommand)?;
                (RolloutVerb::Continue(step.parse().map_err(|_| InvalidRolloutCommand)?), attempt)
            }
            Some(("promote", attempt)) => (RolloutVerb::Promote, attempt),
            Some(("abort", attempt)) => (RolloutVerb::Abort, attempt),
            Some(("retry", attempt)) => (RolloutVerb::Retry, attempt),
            Some(("rotate", attempt)) => (RolloutVerb::Rotate, attempt),
            Some(_) | None => return Err(InvalidRolloutCommand),
        };
        let (revision, number) = attempt.split_once('-').ok_or(InvalidRolloutCommand)?;
        if revision.is_empty() || number.parse::<u64>().is_err() {
            return Err(InvalidRolloutCommand);
        }
        Ok(Self { verb, attempt: attempt.into() })
    }
}

impl fmt::Display for RolloutCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let attempt = &self.attempt;
        match self.verb {
            RolloutVerb::Continue(step) => write!(formatter, "continue-{attempt}.{step}"),
            RolloutVerb::Promote => write!(formatter, "promote-{attempt}"),
            RolloutVerb::Abort => write!(formatter, "abort-{attempt}"),
            RolloutVerb::Retry => write!(formatter, "retry-{attempt}"),
            RolloutVerb::Rotate => write!(formatter, "rotate-{attempt}"),
        }
    }
}

/// Restarts of an agent that are further apart are unrelated.
pub const RESTART_WINDOW: SignedDuration = SignedDuration::from_mins(10);

/// The revision that is assigned to an agent.
#[derive(Clone, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct AssignedRevision {
    /// The first 10 hex digits of the revision's hash.
    #[schemars(length(max = 64))]
    pub hash: String,
    /// The `metadata.uid` of the fleet to which the revision belongs.
    #[serde(rename = "fleetUID")]
    #[schemars(length(max = 64))]
    pub fleet_uid: String,
    /// The `status.rollout.internal.epoch` of the fleet when it assigned the
    /// revision. A new attempt assigns the same revision again.
    #[schemars(range(min = 0))]
    pub epoch: i64,
    /// When the fleet assigned the revision. A requested restart and the release
    /// of withheld connection settings renew this time, and so the soak.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// When the agent last restarted with the revision, or began or ended the
    /// installation of its packages. No soak starts earlier. Absent if that has
    /// not happened after `since`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disturbed_at: Option<Time>,
    /// How the agent did with the last good revision before it got this one.
    ///
    /// Possible values:
    /// - `Healthy`: it was not unhealthy with it, or never ran one.
    /// - `Unhealthy`: it was unhealthy, so a rollout ignores its health.
    /// - `Recovering`: it was healthy, but comes from another revision, which
    ///   may be the reason why it is unhealthy now.
    ///
    /// Default: `Healthy`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub baseline: HealthBaseline,
    /// How often the agent has restarted since it applied the revision. After
    /// 10 minutes without a restart, the next one counts as the first. In a
    /// rollout, an agent with two restarts has failed.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub restarts: i32,
    /// True after the operator has granted `spec.restart`, until the agent
    /// restarts. `restarts` does not count that restart.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expects_restart: bool,
    /// When the operator noticed the last restart that `restarts` counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted_at: Option<Time>,
}

/// How an agent did with the last good revision.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum HealthBaseline {
    /// It was unhealthy.
    Unhealthy,
    /// It was healthy, but another revision may have made it unhealthy since.
    Recovering,
    /// It was not unhealthy.
    #[default]
    #[serde(other)]
    Healthy,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rollout_commands_name_their_revision_and_attempt() {
        for (text, verb) in [
            ("continue-77aa0e1944-1798445014.2", RolloutVerb::Continue(2)),
            ("promote-77aa0e1944-1798445014", RolloutVerb::Promote),
            ("abort-77aa0e1944-1798445014", RolloutVerb::Abort),
            ("retry-77aa0e1944-1798445014", RolloutVerb::Retry),
            ("rotate-77aa0e1944-1798445014", RolloutVerb::Rotate),
        ] {
            let command = RolloutCommand { verb, attempt: "77aa0e1944-1798445014".into() };
            assert_eq!((command.to_string(), text.parse()), (text.to_owned(), Ok(command)));
        }
        for text in ["", "retry", "retry-", "promote-3", "retry--3", "continue-77-14", "abort-77-14.2", "undo-77-14"] {
            assert_eq!(text.parse::<RolloutCommand>(), Err(InvalidRolloutCommand), "{text}");
        }
    }

    #[test]
    fn quick_pace_tries_one_agent_for_at_most_30_seconds() {
        let all = json!({"agents": "100%"});
        for (steps, expected) in [
            (json!([{"agents": "50%", "soak": "1h"}, all]), json!([{"agents": 1, "soak": "30s"}, all])),
            (json!([{"selector": {}, "soak": "Manual"}, {"agents": 9}, all]), json!([{"agents": 1}, all])),
            (json!([all]), json!([all])),
        ] {
            let strategy: RolloutStrategy = serde_json::from_value(json!({"steps": steps})).unwrap();
            assert_eq!(json!(strategy.steps_at(RolloutPace::Quick)), expected);
        }
    }

    #[test]
    fn step_sizes_round_up_and_tolerated_failures_round_down() {
        let mut strategy = RolloutStrategy::default();
        assert_eq!(strategy.steps.iter().map(|step| step.size(412)).collect::<Vec<_>>(), [1, 5, 42, 206, 412]);
        assert_eq!([1, 49, 50, 412].map(|evaluated| strategy.tolerated_failures(evaluated, 412)), [0, 0, 1, 8]);
        strategy.max_failures = IntOrString::Int(10);
        assert_eq!([1, 41, 42, 412].map(|evaluated| strategy.tolerated_failures(evaluated, 412)), [0, 0, 1, 10]);
    }
}

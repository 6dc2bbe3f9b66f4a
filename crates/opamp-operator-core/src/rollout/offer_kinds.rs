//! How the conditions of an Agent show the result of each kind of offer.

use opamp::offers::OfferKind;
use opamp_operator_api::{
    agent_fleet::AgentCounts,
    agent_package::PackageCounts,
    condition::{ConditionStatus, ConditionType},
    reasons::AgentReason,
};

/// The conditions of one kind of offer.
pub struct ResultRules {
    /// The reasons that mean that the agent will not run its revision.
    pub refusals: &'static [AgentReason],
    /// The reasons that mean that the agent does not run its revision yet.
    pub unfinished: &'static [AgentReason],
    /// The condition of the kind, if the configuration waits for it.
    pub prerequisite: Option<ConditionType>,
    /// Adds an agent with a reason of that condition to the counters of its fleet.
    pub count: fn(&mut AgentCounts, AgentReason),
}

const REMOTE_CONFIG: ResultRules = ResultRules {
    refusals: &[AgentReason::ConfigFailed, AgentReason::TemplateFailed, AgentReason::ComponentMissing],
    unfinished: &[
        AgentReason::Applying,
        AgentReason::NotRunning,
        AgentReason::NoRevision,
        AgentReason::OfferOverBudget,
    ],
    prerequisite: None,
    count: |_, _| {},
};

/// Connection settings have no condition. Their result is in `status.connectionSettings`.
const CONNECTION_SETTINGS: ResultRules =
    ResultRules { refusals: &[], unfinished: &[], prerequisite: None, count: |_, _| {} };

const PACKAGES: ResultRules = ResultRules {
    refusals: &[AgentReason::InstallFailed, AgentReason::NoArtifact],
    unfinished: &[
        AgentReason::InstallPending,
        AgentReason::Downloading,
        AgentReason::Installing,
        AgentReason::WaitingForConfig,
        AgentReason::WaitingForPackages,
    ],
    prerequisite: Some(ConditionType::PackagesInstalled),
    count: |counts, reason| *package_counter(counts.packages.get_or_insert_default(), reason) += 1,
};

/// Returns the rules of a kind.
#[must_use]
pub fn result_rules(kind: OfferKind) -> &'static ResultRules {
    match kind {
        OfferKind::RemoteConfig => &REMOTE_CONFIG,
        OfferKind::ConnectionSettings => &CONNECTION_SETTINGS,
        OfferKind::Packages => &PACKAGES,
    }
}

/// Returns the kinds that an agent must have before its configuration, each with its condition.
pub fn prerequisites() -> impl Iterator<Item = (OfferKind, ConditionType)> {
    OfferKind::ALL.into_iter().filter_map(|kind| Some((kind, result_rules(kind).prerequisite?)))
}

fn package_counter(counts: &mut PackageCounts, reason: AgentReason) -> &mut i64 {
    match (reason.verdict(), reason) {
        (ConditionStatus::True, _) => &mut counts.installed,
        (ConditionStatus::Unknown, _) => &mut counts.unsupported,
        (ConditionStatus::False, AgentReason::InstallFailed | AgentReason::NoArtifact) => &mut counts.install_failed,
        (ConditionStatus::False, AgentReason::Downloading) => &mut counts.downloading,
        (ConditionStatus::False, AgentReason::Installing) => &mut counts.installing,
        (ConditionStatus::False, _) => &mut counts.install_pending,
    }
}

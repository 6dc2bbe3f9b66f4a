//! Withholds a configuration until the agent can run it: the agent must have its packages, and all components.
//!
//! A rollback reverses the order of packages and configuration, so that new files never run with an old executable.

mod packages;

use std::sync::Arc;

use opamp::{
    memory::MemoryAccount,
    messages::AgentCapabilities as Capability,
    offers::{EncodedOffer, Offer, OfferHash, OfferKind},
    reports::Attributes,
    session::Session,
};
use opamp_operator_api::{condition::ConditionStatus, reasons::AgentReason};
use opamp_operator_core::{
    agent_facts::AgentFacts,
    agent_summary::AgentSummary,
    fleets::{FleetEntry, LoadedRevision},
    revisions::validation::collector_config::{MissingComponents, RequiredComponent},
};

use self::packages::PackagesDecision;
use super::inputs::AgentInputs;
use crate::agents::status::{
    conditions::offer_result,
    view::{OfferConditionView, PrerequisitesView},
};

/// What an agent gets besides its configuration, or instead of it.
#[derive(Default)]
pub struct OfferPrerequisites {
    /// The packages that the agent is offered now.
    packages: Option<Arc<EncodedOffer>>,
    view: PrerequisitesView,
    /// Whether the packages did not fit into the memory.
    is_over_budget: bool,
}

impl OfferPrerequisites {
    /// Adds the prerequisites to an offer, and removes a configuration that must wait.
    pub fn apply_to(&self, offer: &mut Offer) {
        offer.packages.clone_from(&self.packages);
        if self.view[OfferKind::RemoteConfig] != OfferConditionView::Nothing && !self.runs_other_files() {
            offer.remote_config = None;
        }
    }

    /// Returns whether the agent has reported the configuration as applied, but does not run it.
    pub fn runs_other_files(&self) -> bool {
        matches!(self.view[OfferKind::RemoteConfig], OfferConditionView::Known(AgentReason::NotRunning, _))
    }

    /// Returns whether the agent has no packages and its configuration waits for nothing.
    pub fn is_empty(&self) -> bool {
        self.view == PrerequisitesView::default()
    }

    pub fn view(&self) -> &PrerequisitesView {
        &self.view
    }

    pub fn is_over_budget(&self) -> bool {
        self.is_over_budget
    }
}

/// An agent with the revision that it should run.
pub struct AssignedAgent<'a> {
    pub session: &'a Session,
    pub attributes: &'a Attributes,
    pub object: Option<&'a AgentSummary>,
    /// The facts before this decision.
    pub facts: Option<&'a AgentFacts>,
    pub fleet: &'a FleetEntry,
    pub revision: &'a LoadedRevision,
    /// The components that the agent's files need.
    pub components: &'a [RequiredComponent],
    /// Pays for the agent's offers.
    pub account: &'a MemoryAccount,
    /// The hash of the revision's configuration for this agent.
    pub config: Option<OfferHash>,
}

/// The order in which an agent gets its configuration and its packages.
enum Order {
    /// The configuration needs nothing.
    Together,
    /// The configuration waits for this reason.
    ConfigWaits(Obstacle),
    /// The packages wait for the configuration, which may have to wait itself.
    PackagesWait(Option<Obstacle>),
}

/// Why an offer is withheld.
struct Obstacle {
    reason: AgentReason,
    message: String,
}

impl From<Obstacle> for OfferConditionView {
    fn from(obstacle: Obstacle) -> Self {
        Self::Known(obstacle.reason, obstacle.message)
    }
}

impl AssignedAgent<'_> {
    /// Decides what the agent gets now.
    pub fn prerequisites(&self, inputs: &AgentInputs<'_>) -> OfferPrerequisites {
        let mut prerequisites = self.paid_packages(inputs);
        match self.order(&prerequisites.view[OfferKind::Packages]) {
            Order::Together => {
                if self.runs_other_files() {
                    let message = AgentFacts::NOT_RUNNING.into();
                    prerequisites.view[OfferKind::RemoteConfig] =
                        OfferConditionView::Known(AgentReason::NotRunning, message);
                }
            }
            Order::ConfigWaits(obstacle) => prerequisites.view[OfferKind::RemoteConfig] = obstacle.into(),
            Order::PackagesWait(config_obstacle) => {
                let message = "the agent gets the older packages after it has applied the older configuration";
                prerequisites.packages = None;
                prerequisites.view[OfferKind::Packages] =
                    OfferConditionView::Known(AgentReason::WaitingForConfig, message.into());
                if let Some(obstacle) = config_obstacle {
                    prerequisites.view[OfferKind::RemoteConfig] = obstacle.into();
                }
            }
        }
        prerequisites
    }

    /// Returns the agent's packages, if its client can pay for their memory.
    fn paid_packages(&self, inputs: &AgentInputs<'_>) -> OfferPrerequisites {
        let PackagesDecision { offer, condition } = self.packages(inputs);
        let mut prerequisites = OfferPrerequisites::default();
        prerequisites.view[OfferKind::Packages] = condition;
        let Some(offer) = offer else { return prerequisites };
        match inputs.shared_offers.share(offer, |bytes| self.account.reserve_in_transit(bytes)) {
            Ok(shared) => prerequisites.packages = Some(shared),
            Err(error) => {
                let message =
                    format!("the packages for this agent do not fit, because its credential has too many: {error}");
                prerequisites.view[OfferKind::Packages] =
                    OfferConditionView::Known(AgentReason::InstallPending, message);
                prerequisites.is_over_budget = true;
            }
        }
        prerequisites
    }

    fn order(&self, packages: &OfferConditionView) -> Order {
        let Some(config_result) = self.config_result() else { return Order::Together };
        if config_result == AgentReason::Applied && !self.runs_other_files() {
            return Order::Together;
        }
        if !are_missing(packages) {
            return self.missing_component().map_or(Order::Together, Order::ConfigWaits);
        }
        if self.is_rolling_back() && matches!(config_result, AgentReason::Pending | AgentReason::Applying) {
            let obstacle = self.missing_component();
            // If the newer executable cannot run the older files, the packages must not wait for them.
            let cannot_run = obstacle.as_ref().is_some_and(|obstacle| obstacle.reason == AgentReason::ComponentMissing);
            if !cannot_run {
                return Order::PackagesWait(obstacle);
            }
        }
        Order::ConfigWaits(Obstacle {
            reason: AgentReason::WaitingForPackages,
            message: "the agent gets the configuration after it has installed its packages".into(),
        })
    }

    /// Returns what the agent has reported about its configuration. `None` if it gets none.
    fn config_result(&self) -> Option<AgentReason> {
        let record = self.session.record();
        if !record.capabilities.has(Capability::AcceptsRemoteConfig) {
            return None;
        }
        let (reason, _message) = offer_result(record, self.config?.as_bytes());
        Some(reason)
    }

    /// Returns whether the agent says that it has applied its configuration, but its effective configuration is
    /// certainly another one. Agents may merge, expand and redact files, so a difference alone proves nothing.
    fn runs_other_files(&self) -> bool {
        let Some((effective, offered)) = self.session.record().effective_config.as_ref().zip(self.config) else {
            return false;
        };
        if effective.is_outdated || self.config_result() != Some(AgentReason::Applied) {
            return false;
        }
        if effective.is_echo {
            return effective.hash != *offered.as_bytes();
        }
        let is_collector = !effective.words.lacks("pipelines");
        is_collector && self.components.iter().any(|component| effective.words.lacks(component.name()))
    }

    /// Returns whether the agent comes from a newer revision. Once its facts have the older revision, the reason
    /// `WaitingForConfig` preserves this, also for other replicas.
    fn is_rolling_back(&self) -> bool {
        let Some(facts) = self.facts else { return false };
        let Some(from) = &facts.revision else { return false };
        let to = self.short_hash();
        if *from.hash != to {
            return self.fleet.is_rollback(&from.hash, &to);
        }
        facts.prerequisites[OfferKind::Packages] == Some(AgentReason::WaitingForConfig)
    }

    fn revision_in_status(&self) -> Option<&str> {
        Some(&self.object?.facts.revision.as_ref()?.hash)
    }

    fn short_hash(&self) -> String {
        self.revision.hash().short()
    }

    /// Returns why the configuration must wait, if the agent lacks one of its components or may do so.
    fn missing_component(&self) -> Option<Obstacle> {
        let record = self.session.record();
        if self.components.is_empty() || !record.capabilities.has(Capability::ReportsAvailableComponents) {
            return None;
        }
        if self.session.expects_components() {
            let message = "the agent has not reported its components yet".into();
            return Some(Obstacle { reason: AgentReason::Pending, message });
        }
        let names = record.available_components.as_ref()?.names.as_ref()?;
        let missing = MissingComponents::find(self.components, names)?;
        let build: Vec<_> =
            ["service.name", "service.version"].iter().filter_map(|key| self.attributes.get(key)).collect();
        let message = format!("{missing} {} not built into this collector ({})", missing.verb(), build.join(" "));
        Some(Obstacle { reason: AgentReason::ComponentMissing, message: self.fleet.redact(&message).into_owned() })
    }
}

/// Returns whether the agent lacks its packages, or may do so.
fn are_missing(packages: &OfferConditionView) -> bool {
    match packages {
        OfferConditionView::Nothing => false,
        OfferConditionView::Undetermined => true,
        OfferConditionView::Known(reason, _) => reason.verdict() == ConditionStatus::False,
    }
}

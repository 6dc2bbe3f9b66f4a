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
    agent_summary::AgentSummary,
    fleets::{FleetEntry, LoadedRevision},
    revisions::validation::collector_config::RequiredComponent,
};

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
    pub view: PrerequisitesView,
    /// Whether the packages did not fit into the memory.
    pub is_over_budget: bool,
}

impl OfferPrerequisites {
    /// Adds the prerequisites to an offer, and removes a configuration that must wait.
    pub fn apply_to(&self, offer: &mut Offer) {
        offer.packages.clone_from(&self.packages);
        offer.remote_config.take_if(|_| self.view[OfferKind::RemoteConfig] != OfferConditionView::Nothing);
    }
}

/// An agent with the revision that it should run.
pub struct AssignedAgent<'a> {
    pub session: &'a Session,
    pub attributes: &'a Attributes,
    pub object: Option<&'a AgentSummary>,
    pub fleet: &'a FleetEntry,
    pub revision: &'a LoadedRevision,
    /// The components that the agent's files need.
    pub components: &'a [RequiredComponent],
    /// Pays for the agent's offers.
    pub account: &'a MemoryAccount,
    /// The hash of the revision's configuration for this agent.
    pub config: Option<OfferHash>,
}

impl AssignedAgent<'_> {
    /// Decides what the agent gets now.
    pub fn prerequisites(&self, inputs: &AgentInputs<'_>) -> OfferPrerequisites {
        let (offer, mut packages) = self.packages(inputs);
        let offer = offer
            .map(|offer| inputs.shared_offers.share(offer, |bytes| self.account.reserve_in_transit(bytes)))
            .transpose();
        if let Err(error) = offer {
            packages = OfferConditionView::Known(
                AgentReason::InstallPending,
                format!("the packages for this agent do not fit, because its credential has too many: {error}"),
            );
        }
        let (is_over_budget, mut offer) = (offer.is_err(), offer.unwrap_or_default());
        let record = self.session.record();
        let config = self.config.filter(|_| record.capabilities.has(Capability::AcceptsRemoteConfig));
        let result = config.map(|hash| offer_result(record, hash.as_bytes()).0);
        let is_needed = result.is_some_and(|result| result != AgentReason::Applied);
        let lacks_packages = match &packages {
            OfferConditionView::Nothing => false,
            OfferConditionView::Undetermined => true,
            OfferConditionView::Known(reason, _) => reason.verdict() == ConditionStatus::False,
        };
        let is_next = is_needed && (!lacks_packages || self.is_rolling_back());
        let mut config = is_next.then(|| self.missing_component()).flatten();
        // If the newer executable cannot run the older files, the packages must not wait for them.
        let can_apply = matches!(result, Some(AgentReason::Pending | AgentReason::Applying))
            && !matches!(config, Some((AgentReason::ComponentMissing, _)));
        if lacks_packages && can_apply && self.is_rolling_back() {
            let message = "the agent gets the older packages after it has applied the older configuration";
            (offer, packages) = (None, OfferConditionView::Known(AgentReason::WaitingForConfig, message.into()));
        } else if lacks_packages && is_needed {
            let message = "the agent gets the configuration after it has installed its packages";
            config = Some((AgentReason::WaitingForPackages, message.into()));
        }
        let config = config.map(|(reason, message)| OfferConditionView::Known(reason, message)).unwrap_or_default();
        let view =
            PrerequisitesView::default().with(OfferKind::RemoteConfig, config).with(OfferKind::Packages, packages);
        OfferPrerequisites { packages: offer, view, is_over_budget }
    }

    /// Returns whether the agent comes from a newer revision. Once the status shows the older revision, the reason
    /// `WaitingForConfig` preserves this for all replicas.
    fn is_rolling_back(&self) -> bool {
        let (Some(from), to) = (self.revision_in_status(), self.short_hash()) else { return false };
        let is_waiting = self
            .object
            .is_some_and(|object| object.prerequisites[OfferKind::Packages] == Some(AgentReason::WaitingForConfig));
        if from == to { is_waiting } else { self.fleet.is_rollback(from, &to) }
    }

    fn revision_in_status(&self) -> Option<&str> {
        Some(&self.object?.revision.as_ref()?.hash)
    }

    fn short_hash(&self) -> String {
        self.revision.hash().short()
    }

    /// Returns why the configuration must wait, if the agent lacks one of its components or may do so.
    fn missing_component(&self) -> Option<(AgentReason, String)> {
        let record = self.session.record();
        let reports = record.capabilities.has(Capability::ReportsAvailableComponents);
        let available = record.available_components.as_ref().filter(|_| reports)?;
        let required = self.components;
        if !required.is_empty() && self.session.expects_components() {
            return Some((AgentReason::Pending, "the agent has not reported its components yet".into()));
        }
        let names = available.names.as_ref()?;
        let missing = required.iter().find(|component| component.is_missing_from(names))?.describe();
        let build: Vec<_> =
            ["service.name", "service.version"].iter().filter_map(|key| self.attributes.get(key)).collect();
        let message = format!("{missing} is not built into this collector ({})", build.join(" "));
        Some((AgentReason::ComponentMissing, self.fleet.redact(&message).into_owned()))
    }
}

//! Decides whether an agent gets its packages now.

use opamp::{
    messages::AgentCapabilities as Capability,
    offers::{EncodedOffer, OfferKind, OfferState, packages::PackageSet},
};
use opamp_operator_api::reasons::AgentReason;
use opamp_operator_core::{
    fleets::offers::packages::package_set,
    revisions::{packages::PackagesError, revision::SecretContent},
};

use super::AssignedAgent;
use crate::{
    agents::status::{offers::packages::packages_installed, view::OfferConditionView},
    bridge::inputs::AgentInputs,
};

/// The packages that an agent gets now, and what its status says about them.
pub struct PackagesDecision {
    pub offer: Option<EncodedOffer>,
    pub condition: OfferConditionView,
}

impl PackagesDecision {
    fn withheld(reason: AgentReason, message: String) -> Self {
        Self { offer: None, condition: OfferConditionView::Known(reason, message) }
    }
}

impl AssignedAgent<'_> {
    pub(super) fn packages(&self, inputs: &AgentInputs<'_>) -> PackagesDecision {
        let credentials = match inputs.fleets.policy().secrets {
            SecretContent::Offered => self.fleet.credentials.as_deref(),
            SecretContent::Withheld => None,
        };
        let packages = &self.revision.without_files().packages;
        let Some(set) = package_set(packages, self.attributes, credentials).transpose() else {
            return PackagesDecision { offer: None, condition: OfferConditionView::Nothing };
        };
        if !self.session.record().capabilities.has(Capability::AcceptsPackages) {
            let message = "the agent does not accept packages".into();
            return PackagesDecision::withheld(AgentReason::PackagesUnsupported, message);
        }
        match set {
            Ok(set) => self.decide_about(set),
            Err(error @ PackagesError::NoArtifact(_)) => {
                PackagesDecision::withheld(AgentReason::NoArtifact, error.to_string())
            }
            Err(error @ (PackagesError::Header(..) | PackagesError::TooLarge(..))) => {
                PackagesDecision::withheld(AgentReason::InstallPending, error.to_string())
            }
        }
    }

    /// Decides about the packages of an agent that accepts them.
    fn decide_about(&self, set: PackageSet) -> PackagesDecision {
        let record = self.session.record();
        if !record.capabilities.has(Capability::ReportsPackageStatuses) {
            let message = "the agent does not report the result".into();
            let condition = OfferConditionView::Known(AgentReason::PackagesUnsupported, message);
            return PackagesDecision { offer: Some(set.offer), condition };
        }
        // The status keeps what the agent has reported to an earlier process about this revision.
        let revision = self.short_hash();
        if record.details.packages.is_none() && self.revision_in_status() == Some(&revision) {
            return PackagesDecision { offer: None, condition: OfferConditionView::Undetermined };
        }
        let attempt_started_at = self.fleet.attempt_of(&revision).map(|attempt| attempt.started_at);
        let (reason, message) = packages_installed(&set, record, attempt_started_at);
        if !self.may_offer(&set) {
            return PackagesDecision::withheld(reason, message);
        }
        PackagesDecision { offer: Some(set.offer), condition: OfferConditionView::Known(reason, message) }
    }

    fn may_offer(&self, set: &PackageSet) -> bool {
        let record = self.session.record();
        // Wait for the agent's report, because the set may have failed before this process started.
        let Some(packages) = &record.details.packages else { return false };
        // If a failed upgrade has left the agent with this set, opamp-go would not answer the offer.
        let report = record.offers[OfferKind::Packages].report.as_ref();
        let has_failed = report.is_some_and(|report| report.state == OfferState::Failed);
        !has_failed || !set.is_installed(packages)
    }
}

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

impl AssignedAgent<'_> {
    pub(super) fn packages(&self, inputs: &AgentInputs<'_>) -> (Option<EncodedOffer>, OfferConditionView) {
        let record = self.session.record();
        let may_send_secrets = inputs.fleets.policy().secrets == SecretContent::Offered;
        let credentials = self.fleet.credentials.as_deref().filter(|_| may_send_secrets);
        let packages = &self.revision.without_files().packages;
        let (offer, (reason, message)) = match package_set(packages, self.attributes, credentials) {
            Ok(None) => return (None, OfferConditionView::Nothing),
            _ if !record.capabilities.has(Capability::AcceptsPackages) => {
                (None, (AgentReason::PackagesUnsupported, "the agent does not accept packages".into()))
            }
            Err(error @ PackagesError::NoArtifact(_)) => (None, (AgentReason::NoArtifact, error.to_string())),
            Err(error @ (PackagesError::Header(..) | PackagesError::TooLarge(..))) => {
                (None, (AgentReason::InstallPending, error.to_string()))
            }
            Ok(Some(set)) if !record.capabilities.has(Capability::ReportsPackageStatuses) => {
                (Some(set.offer), (AgentReason::PackagesUnsupported, "the agent does not report the result".into()))
            }
            Ok(Some(_))
                if record.details.packages.is_none() && self.revision_in_status() == Some(&self.short_hash()) =>
            {
                return (None, OfferConditionView::Undetermined);
            }
            Ok(Some(set)) => {
                let attempt = self.fleet.attempt_of(&self.short_hash()).map(|attempt| attempt.started_at);
                let condition = packages_installed(&set, record, attempt);
                (self.may_offer(&set).then_some(set.offer), condition)
            }
        };
        (offer, OfferConditionView::Known(reason, message))
    }

    /// Returns false until the agent has reported its packages, because the set may have failed before this process
    /// started. Also returns false if a failed upgrade has left the agent with this set: opamp-go would not answer.
    fn may_offer(&self, set: &PackageSet) -> bool {
        let record = self.session.record();
        let state = record.offers[OfferKind::Packages].report.as_ref().map(|report| report.state);
        record
            .details
            .packages
            .as_ref()
            .is_some_and(|reports| state != Some(OfferState::Failed) || !set.is_installed(reports))
    }
}

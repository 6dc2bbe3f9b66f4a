//! Remote configuration: the files that an agent runs with.

use super::history::{OfferDelivery, OfferRules};
use crate::messages::{AgentCapabilities as Capability, ServerCapabilities};

pub(super) const RULES: OfferRules = OfferRules {
    announced_with: &[ServerCapabilities::OffersRemoteConfig, ServerCapabilities::AcceptsEffectiveConfig],
    accepted_with: &[Capability::AcceptsRemoteConfig],
    reported_with: Capability::ReportsRemoteConfig,
    delivery: OfferDelivery::EachSession,
    reports_progress: false,
    status: |message| {
        let status = message.remote_config_status.as_mut()?;
        Some((&status.last_remote_config_hash, status.status, &mut status.error_message))
    },
};

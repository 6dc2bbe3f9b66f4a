//! Offers in the status of an Agent. Each kind has a module with its [`StatusRules`], and this file lists the kinds.

pub(super) mod connection_settings;
pub mod packages;
mod remote_config;
mod rules;

use opamp::offers::OfferKind;

use self::rules::StatusRules;
use crate::api::condition::ConditionType;

pub fn status_rules(kind: OfferKind) -> &'static StatusRules {
    match kind {
        OfferKind::RemoteConfig => &remote_config::RULES,
        OfferKind::ConnectionSettings => &connection_settings::RULES,
        OfferKind::Packages => &packages::RULES,
    }
}

/// Returns the kinds that an agent must have before its configuration, each with its condition.
pub fn prerequisites() -> impl Iterator<Item = (OfferKind, ConditionType)> {
    OfferKind::ALL.into_iter().filter_map(|kind| Some((kind, status_rules(kind).prerequisite?)))
}

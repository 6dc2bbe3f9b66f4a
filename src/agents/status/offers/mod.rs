//! Offers in the status of an Agent. Each kind has a module with its [`StatusRules`], and this file lists the kinds.

pub(super) mod connection_settings;
pub mod packages;
mod remote_config;
mod rules;

use opamp::offers::OfferKind;

use self::rules::StatusRules;

pub fn status_rules(kind: OfferKind) -> &'static StatusRules {
    match kind {
        OfferKind::RemoteConfig => &remote_config::RULES,
        OfferKind::ConnectionSettings => &connection_settings::RULES,
        OfferKind::Packages => &packages::RULES,
    }
}

//! Offers: state that the server wants an agent to have, identified by a hash.
//!
//! One state machine, in `history`, decides for all kinds when the server sends an offer. Each kind has a module with
//! its rules, and this file lists the kinds. The session names a kind only to answer certificate requests,
//! and to protect the collectors of an OpAMP bridge.

pub mod connection_settings;
mod encoded;
pub(crate) mod history;
pub mod packages;
mod remote_config;
pub(crate) mod status;

use std::{
    ops::{Index, IndexMut},
    sync::Arc,
};

use self::history::OfferRules;
use crate::{capabilities::CapabilitySet, messages::AgentToServer};

pub use self::{
    encoded::{EncodedOffer, OfferHash},
    status::{FailedOffer, OfferReport, OfferState, OfferStatus},
};

/// A kind of offer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum OfferKind {
    /// The files that the agent runs with.
    RemoteConfig,
    /// How the agent connects to the server.
    ConnectionSettings,
    /// The files that the agent downloads and installs.
    Packages,
}

impl OfferKind {
    /// All kinds, in the order of their declaration. A message shares the bytes of its first offer and copies the others.
    pub const ALL: [Self; 3] = [Self::RemoteConfig, Self::ConnectionSettings, Self::Packages];

    /// Returns whether an agent with these capabilities accepts this kind.
    #[must_use]
    pub fn is_accepted_with(self, capabilities: CapabilitySet) -> bool {
        self.rules().accepted_with.iter().any(|capability| capabilities.has(*capability))
    }

    /// Returns whether an agent has gained a capability with which it accepts this kind, or a further part of it.
    #[must_use]
    pub fn is_newly_accepted(self, before: CapabilitySet, now: CapabilitySet) -> bool {
        self.rules().accepted_with.iter().any(|capability| now.has(*capability) && !before.has(*capability))
    }

    pub(crate) fn rules(self) -> &'static OfferRules {
        match self {
            Self::RemoteConfig => &remote_config::RULES,
            Self::ConnectionSettings => &connection_settings::RULES,
            Self::Packages => &packages::RULES,
        }
    }
}

/// What an agent reports about the parts of an offer, for the kinds that have more than an [`OfferStatus`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OfferDetails {
    /// The status of each package. `None` until the server knows them.
    pub packages: Option<Box<packages::PackageReports>>,
}

impl OfferDetails {
    /// Stores the details in a message. Returns whether the agent has reported a change.
    pub(crate) fn update(&mut self, message: &AgentToServer, capabilities: CapabilitySet) -> bool {
        packages::update(&mut self.packages, message, capabilities)
    }
}

/// Calls `visit` with each error that a message reports about an offer or its parts.
pub(crate) fn for_each_error(message: &mut AgentToServer, mut visit: impl FnMut(&mut String)) {
    for kind in OfferKind::ALL {
        if let Some((_, _, error)) = (kind.rules().status)(message) {
            visit(error);
        }
    }
    packages::errors(message).for_each(visit);
}

/// One value for each kind of offer.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct PerKind<T>(pub(crate) [T; OfferKind::ALL.len()]);

impl<T> PerKind<T> {
    /// Computes the value of each kind.
    pub fn from_fn(value: impl FnMut(OfferKind) -> T) -> Self {
        Self(OfferKind::ALL.map(value))
    }

    /// Replaces the value of one kind.
    #[must_use]
    pub fn with(mut self, kind: OfferKind, value: T) -> Self {
        self[kind] = value;
        self
    }
}

impl<T> Index<OfferKind> for PerKind<T> {
    type Output = T;

    fn index(&self, kind: OfferKind) -> &T {
        &self.0[kind as usize]
    }
}

impl<T> IndexMut<OfferKind> for PerKind<T> {
    fn index_mut(&mut self, kind: OfferKind) -> &mut T {
        &mut self.0[kind as usize]
    }
}

/// Whether the agent may request a certificate. The server announces this with the capability
/// `AcceptsConnectionSettingsRequest` (CSR-12).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum CertificateRequests {
    /// The server answers a request with its capabilities (AMB-32).
    #[default]
    NotServed,
    /// The server accepts requests.
    Served,
}

/// Everything that the server currently offers to one agent. If a part is `None`, the server sends nothing and the
/// agent keeps what it has.
#[derive(Clone, Debug, Default)]
pub struct Offer {
    /// The remote configuration.
    pub remote_config: Option<Arc<EncodedOffer>>,
    /// The connection settings.
    pub connection_settings: Option<Arc<EncodedOffer>>,
    /// The packages.
    pub packages: Option<Arc<EncodedOffer>>,
    /// Whether the agent may request a certificate.
    pub certificate_requests: CertificateRequests,
}

impl Offer {
    /// Returns the offer of one kind.
    #[must_use]
    pub fn of(&self, kind: OfferKind) -> Option<&EncodedOffer> {
        match kind {
            OfferKind::RemoteConfig => self.remote_config.as_deref(),
            OfferKind::ConnectionSettings => self.connection_settings.as_deref(),
            OfferKind::Packages => self.packages.as_deref(),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn the_content_of_an_offer_is_never_shown() {
        let content = Bytes::from_static(b"Bearer secret");
        let offer = Offer {
            remote_config: Some(Arc::new(EncodedOffer {
                hash: OfferHash::of(b"a"),
                encoded: content.clone(),
                heartbeat: None,
            })),
            connection_settings: Some(Arc::new(EncodedOffer {
                hash: OfferHash::of(b"a"),
                encoded: content,
                heartbeat: None,
            })),
            packages: None,
            certificate_requests: CertificateRequests::Served,
        };
        let shown = format!("{offer:?}");
        assert!(shown.contains("ca978112ca1bbdca"), "{shown}");
        assert!(!shown.contains("secret"), "{shown}");
        assert_eq!(offer.connection_settings.unwrap().hash.short(), "ca978112ca");
    }
}

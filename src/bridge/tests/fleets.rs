//! Creates fleets as the cache contains them.

use std::{collections::BTreeMap, sync::Arc};

use jiff::Timestamp;
use opamp_operator_api::remote_config::TemplateMode;
pub(super) use opamp_operator_core::fixtures::fleet;
use opamp_operator_core::{
    fleets::{
        FleetEntry, LoadedRevision,
        fleet::{Offering, Revisions},
    },
    revisions::{
        connection_settings as frozen,
        revision::{ContentOrigin, Revision},
    },
    rollout::order::Threshold,
};

/// Returns a revision that offers a file with this text to every agent.
pub(super) fn with_file(text: &str, origin: ContentOrigin) -> Revision {
    opamp_operator_core::fixtures::revision(text.to_owned(), origin, TemplateMode::Disabled)
}

/// Changes what a fleet offers, and to whom.
pub(super) trait FleetBuilder: Sized {
    /// Offers a file with this text to every agent.
    fn giving(self, text: &str) -> Self {
        self.giving_file(text, ContentOrigin::Inline)
    }

    /// Offers a file with this text from a Secret to every agent.
    fn giving_secret(self, text: &str) -> Self {
        self.giving_file(text, ContentOrigin::Secret)
    }

    /// Offers a template with this source to every agent.
    fn rendering(self, source: &str) -> Self {
        let mut revision = with_file(source, ContentOrigin::Inline);
        revision.entries[0].template = opamp_operator_api::remote_config::TemplateMode::Jinja;
        self.giving_revision(revision)
    }

    /// Offers these connection settings and a file with this text to every agent.
    fn connecting(self, text: &str, settings: frozen::RevisionConnectionSettings) -> Self {
        let revision = Revision { opamp: Some(settings), ..with_file(text, ContentOrigin::Inline) };
        self.giving_revision(revision)
    }

    fn giving_file(self, text: &str, origin: ContentOrigin) -> Self {
        self.giving_revision(with_file(text, origin))
    }

    /// Offers this revision to every agent.
    fn giving_revision(self, revision: Revision) -> Self;

    /// Selects only agents with this operating system.
    fn selecting(self, os: &str) -> Self;
}

impl FleetBuilder for FleetEntry {
    fn giving_revision(mut self, revision: Revision) -> Self {
        let created = Timestamp::from_second(self.history.len().try_into().unwrap()).unwrap();
        self.history.push((revision.hash().to_string(), created));
        let loaded = Arc::new(LoadedRevision::new(revision.hash(), revision));
        let rollout_epoch = match &self.offering {
            Offering::Revisions(revisions) => revisions.rollout_epoch + 1,
            Offering::NoRevision | Offering::NotLoaded => 1,
        };
        let revisions = Revisions {
            current: Some(Arc::clone(&loaded)),
            update: Some(loaded),
            threshold: Threshold::All,
            rollout_epoch,
            attempt: None,
        };
        Self { offering: Offering::Revisions(revisions), ..self }
    }

    fn selecting(mut self, os: &str) -> Self {
        self.selector.match_attributes = BTreeMap::from([("os.type".into(), os.into())]);
        self
    }
}

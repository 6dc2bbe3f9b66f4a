//! Applies the parts of a message to the record, and requests missing parts. Each part replaces the previous one
//! completely (CMP-03).

use std::sync::Arc;

use jiff::Timestamp;
use sha2::{Digest as _, Sha256};

use super::{
    Completeness, Session,
    effects::{Changed, Effects},
    sequence::SequenceOrder,
};
use crate::{
    capabilities::CapabilitySet,
    channel::Channel,
    messages::{
        AgentCapabilities as Capability, AgentToServer, AvailableComponents, ComponentHealth, RemoteConfigStatus,
    },
    offers::{OfferKind, OfferState, history::OfferDelivery, status::HASH_LIMIT},
    reports::{self, ComponentsSummary, Continuity, EffectiveConfigText, Health},
    text::shorten,
    time::Now,
};

/// Maximum number of stored custom capabilities, and maximum length of each one in bytes.
const CUSTOM_LIMIT: usize = 32;
const CUSTOM_LENGTH_LIMIT: usize = 128;

impl Session {
    /// Applies a message to the record. Absent parts stay unchanged (CMP-01). Returns whether the attributes have changed.
    pub(super) fn apply_report(
        &mut self,
        mut message: AgentToServer,
        order: SequenceOrder,
        now: Now,
        effects: &mut Effects,
    ) -> bool {
        let could_report_packages = self.record.capabilities.has(Capability::ReportsPackageStatuses);
        // Zero means that the agent omitted its capabilities (AMB-08).
        let capabilities = CapabilitySet::from_bits(message.capabilities);
        if message.capabilities != 0 && set(&mut self.record.capabilities, capabilities, Changed::Details, effects) {
            self.announced_requests = None;
        }
        if order == SequenceOrder::First && message.sequence_num > 1 {
            self.has_missed_first_message = true;
        }
        if order == SequenceOrder::GapBack || is_of_new_process(&message, order) {
            self.continuity = Continuity::Broken;
        }
        self.fill_in_missing_status(&mut message, order);
        self.follow_age_of_effective_config(&message, effects);
        self.apply_offer_statuses(&mut message, now, effects);
        self.update_full_state_request(&mut message, order, now);
        if order == SequenceOrder::Next && !could_report_packages {
            self.request_missing_packages();
        }
        self.apply_components(message.available_components.as_ref(), effects);
        let attributes = message.agent_description.as_ref().map(reports::attributes);
        let has_new_attributes =
            attributes.is_some() && set(&mut self.record.description, attributes, Changed::Details, effects);
        self.apply_collectors(&message, now, effects);
        if let Some(health) = reported_health(&message, self.record.capabilities) {
            self.apply_health(health, effects);
        }
        if let Some(config) = message.effective_config {
            let text = EffectiveConfigText { files: config.config_map.unwrap_or_default().config_map };
            let summary = reports::summarise(&text);
            if self.record.effective_config.as_ref().is_none_or(|previous| previous.hash != summary.hash) {
                self.record.effective_config = Some(summary.into());
                effects.mark(Changed::Configuration);
            }
            effects.effective_config = Some(text);
        }
        let record = &mut self.record;
        if let Some((effective, report)) =
            record.effective_config.as_mut().zip(record.offers[OfferKind::RemoteConfig].report.as_ref())
        {
            effective.is_echo |= report.hash == effective.hash;
        }
        if let Some(custom) = &message.custom_capabilities {
            let names = custom.capabilities.iter().take(CUSTOM_LIMIT).map(|name| shorten(name, CUSTOM_LENGTH_LIMIT));
            set(&mut record.custom_capabilities, names.collect(), Changed::Details, effects);
        }
        has_new_attributes
    }

    /// Packages are offered only after a report about them, and the message with the new capability need not have one.
    fn request_missing_packages(&mut self) {
        if self.record.capabilities.has(Capability::ReportsPackageStatuses) && self.record.details.packages.is_none() {
            self.full_state_request.renew();
        }
    }

    /// Call it before the message changes the record.
    fn follow_age_of_effective_config(&mut self, message: &AgentToServer, effects: &mut Effects) {
        let Some(effective) = &mut self.record.effective_config else { return };
        if message.effective_config.is_some() {
            set(&mut effective.is_outdated, false, Changed::Configuration, effects);
            return;
        }
        let previous = self.record.offers[OfferKind::RemoteConfig].report.as_ref();
        if let Some(status) = &message.remote_config_status {
            effective.is_outdated |= previous.is_none_or(|previous| previous.hash != status.last_remote_config_hash);
        }
    }

    fn apply_health(&mut self, report: &ComponentHealth, effects: &mut Effects) {
        let mut health = reports::health(report);
        if self.is_otel_bridge() {
            health = health.with_components();
        }
        if let Some(previous) = &self.record.health {
            health = health.after(previous, report, self.continuity);
        } else if let Some(stored) = self.health_at_previous_server() {
            health = health.after(&stored, report, Continuity::Unbroken);
        }
        if report.start_time_unix_nano != 0 {
            self.continuity = Continuity::Unbroken;
        }
        let changed = match (self.record.health.as_ref().is_none_or(|previous| previous.healthy), health.healthy) {
            (true, false) => Changed::Failure,
            (false, true) => Changed::Connection,
            (true, true) | (false, false) => Changed::Details,
        };
        set(&mut self.record.health, Some(Box::new(health)), changed, effects);
    }

    /// Returns the stored start time as a health, if the same process has moved its WebSocket here.
    fn health_at_previous_server(&self) -> Option<Health> {
        let has_moved = self.has_missed_first_message && self.channel() != Some(Channel::Http);
        if !has_moved || self.restored_start == 0 {
            return None;
        }
        Some(Health { started_at: Timestamp::from_second(self.restored_start.into()).ok(), ..Health::default() })
    }

    /// A full report without the status of a configuration means that the agent has none. Otherwise the record would
    /// keep the status of the agent's previous process.
    fn fill_in_missing_status(&self, message: &mut AgentToServer, order: SequenceOrder) {
        if message.remote_config_status.is_some() || message.agent_description.is_none() {
            return;
        }
        let has_reported = self.record.offers[OfferKind::RemoteConfig].report.is_some();
        let history = self.offers[OfferKind::RemoteConfig].as_ref();
        if !has_reported && history.is_none_or(|history| history.restored_hash.is_none()) {
            return;
        }
        if is_of_new_process(message, order) || self.full_state_request.retry_at().is_some() {
            message.remote_config_status = Some(RemoteConfigStatus::default());
        }
    }

    fn apply_offer_statuses(&mut self, message: &mut AgentToServer, now: Now, effects: &mut Effects) {
        let has_health = message.health.is_some();
        if self.record.details.update(message, self.record.capabilities) {
            effects.mark(Changed::Configuration);
        }
        for kind in OfferKind::ALL {
            let Some(reported) = (kind.rules().status)(message) else { continue };
            let status = &mut self.record.offers[kind];
            let next = status.updated(reported, now.wall);
            let has_failed = next.failed.is_some() && next.failed != status.failed;
            let is_done = next.report.as_ref().is_some_and(|report| report.state == OfferState::Applied);
            let has_changed =
                set(status, next, if has_failed { Changed::Failure } else { Changed::Configuration }, effects);
            // A restart to apply an offer is over when the agent reports the result.
            if has_changed && (!is_done || has_health) {
                self.continuity = Continuity::Broken;
            }
            if let (Some(history), Some(report)) = (&mut self.offers[kind], &status.report) {
                history.reported(report);
            }
        }
    }

    /// Opens or closes the request for a full report (CMP-05, CMP-09, CMP-11). A complete report closes it. Every gap
    /// opens a new one, even if the message looks complete (AMB-01). After too many gaps in a short time, the request
    /// is delayed.
    fn update_full_state_request(&mut self, message: &mut AgentToServer, order: SequenceOrder, now: Now) {
        let is_complete = is_complete(message, self.record.capabilities);
        if is_complete {
            self.full_state_request.close();
        }
        if message.agent_description.is_some() {
            self.completeness = Completeness::Complete;
        } else if order != SequenceOrder::Next {
            self.completeness = Completeness::Partial;
        }
        // No capability promises such a status, but the agent has reported it to an earlier process.
        let lacks_status = OfferKind::ALL.into_iter().any(|kind| {
            kind.rules().delivery == OfferDelivery::Once
                && self.offers[kind].as_ref().is_some_and(|history| history.restored_hash.is_some())
        });
        match order {
            SequenceOrder::GapForward | SequenceOrder::GapBack => match self.gaps.record(now.instant) {
                None => self.full_state_request.renew(),
                Some(until) => self.full_state_request.defer(until),
            },
            SequenceOrder::First if !is_complete || lacks_status => self.full_state_request.open(),
            SequenceOrder::First | SequenceOrder::Next | SequenceOrder::Retransmission => {}
        }
    }

    /// Updates the components. A report with only a hash keeps the names if the hash is unchanged (CMPN-02, CMPN-05).
    /// Requests the components if the server knows only their hash and the agent can report them (CMPN-03, CMPN-06).
    fn apply_components(&mut self, reported: Option<&AvailableComponents>, effects: &mut Effects) {
        let summary = &mut self.record.available_components;
        if let Some(AvailableComponents { hash, components }) = reported {
            // Two truncated hashes could be equal (CMPN-01).
            let hash = if hash.len() <= HASH_LIMIT { hash.to_vec() } else { Sha256::digest(hash).to_vec() };
            let count = (!components.is_empty()).then(|| reports::count_components(components));
            if count.is_some() || !hash.is_empty() && summary.as_ref().is_none_or(|previous| previous.hash != hash) {
                let names = count.map(|_| reports::component_names(components));
                set(summary, Some(Box::new(ComponentsSummary { hash, count, names })), Changed::Details, effects);
                self.components_request = None;
            }
        }
        if self.lacks_components() {
            self.components_request.get_or_insert_default().open();
        } else {
            self.components_request = None;
        }
    }

    fn lacks_components(&self) -> bool {
        if !self.record.capabilities.has(Capability::ReportsAvailableComponents) {
            return false;
        }
        match &self.record.available_components {
            Some(summary) => !summary.hash.is_empty() && summary.names.is_none(),
            // Agents send the hash in their first message, and not again under a new instance UID or to another server.
            None => self.has_missed_first_message,
        }
    }

    /// Returns whether the agent will probably report its components soon. This ends if the agent ignores the request.
    #[must_use]
    pub fn expects_components(&self) -> bool {
        self.lacks_components() && !self.components_request.as_ref().is_some_and(|request| request.is_ignored())
    }

    /// Replaces the names of the components with an equal text that other sessions use, too. The hash cannot identify
    /// the names, because any agent can report the hash of another one (AMB-37).
    pub fn share_component_names(&mut self, share: impl FnOnce(&str) -> Arc<str>) {
        if let Some(names) = self.record.available_components.as_mut().and_then(|summary| summary.names.as_mut()) {
            *names = share(names);
        }
    }
}

/// Returns the health in a message, unless it is a placeholder.
///
/// To apply connection settings, the supervisor starts a new client with an empty `ComponentHealth`, which means
/// `healthy: false`. Each full report repeats it until the collector's health changes, also to replicas that know
/// nothing of the offer.
fn reported_health(message: &AgentToServer, capabilities: CapabilitySet) -> Option<&ComponentHealth> {
    let may_be_new_client =
        message.agent_description.is_some() && capabilities.has(Capability::AcceptsOpAmpConnectionSettings);
    message.health.as_ref().filter(|health| !may_be_new_client || **health != ComponentHealth::default())
}

/// Returns whether a message contains all parts that these capabilities promise (AMB-01).
fn is_complete(message: &mut AgentToServer, capabilities: CapabilitySet) -> bool {
    let has_statuses = OfferKind::ALL.map(OfferKind::rules).into_iter().all(|rules| {
        let is_promised = rules.delivery == OfferDelivery::EachSession && capabilities.has(rules.reported_with);
        !is_promised || (rules.status)(message).is_some()
    });
    has_statuses
        && message.agent_description.is_some()
        && (message.health.is_some() || !capabilities.has(Capability::ReportsHealth))
        && (message.effective_config.is_some() || !capabilities.has(Capability::ReportsEffectiveConfig))
}

/// Sets a field of the record. Returns whether the value is new.
fn set<T: PartialEq>(field: &mut T, value: T, changed: Changed, effects: &mut Effects) -> bool {
    let is_new = *field != value;
    if is_new {
        *field = value;
        effects.mark(changed);
    }
    is_new
}

/// Clients begin to count at 0 or at 1.
fn is_of_new_process(message: &AgentToServer, order: SequenceOrder) -> bool {
    order != SequenceOrder::Next && message.sequence_num <= 1
}

//! Reads the facts of an agent from the status of its object.

use std::net::SocketAddr;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use opamp::{
    InstanceUid,
    capabilities::CapabilitySet,
    offers::{OfferHash, PerKind},
    reports::Attributes,
    shares::ShareKey,
    text::shorten,
};
use opamp_operator_api::{
    agent::{AgentConnectionSettings, AgentStatus, AgentTransport, ConnectionStatus},
    condition::{ConditionStatus, ConditionType, find},
    identity::Identity,
    reasons::AgentReason,
    rollout::AssignedRevision,
};

use super::{
    AgentFacts, ConditionFacts, Delivery, FailedConfig, RevisionFacts, SelectedBy, SessionFacts, SettingsFacts,
};
use crate::rollout::{
    offer_kinds::result_rules,
    progress::{FAILURE_LIMIT, OfferProgress},
};

impl AgentFacts {
    /// Returns the facts that a status shows. `joined` is the creation time of the object.
    pub(crate) fn from_status(
        uid: InstanceUid,
        namespace: &str,
        joined: Option<Timestamp>,
        status: &AgentStatus,
    ) -> Self {
        let condition = |kind| find(&status.conditions, kind).map(ConditionFacts::from);
        let connection = status.connection.as_ref();
        let attributes = status.attributes.clone().unwrap_or_default();
        let failed = status.remote_config.as_ref().and_then(|config| config.failed.as_ref());
        let acceptance = condition(ConditionType::Accepted).and_then(|accepted| accepted.reason);
        let is_unmatched = condition(ConditionType::Matched).is_some_and(|matched| matched.is_false());
        let healthy = find(&status.conditions, ConditionType::Healthy);
        let unhealthy = healthy.filter(|condition| ConditionStatus::of(condition) == ConditionStatus::False);
        let client = connection.and_then(client);
        Self {
            uid,
            namespace: namespace.into(),
            fleet: if is_unmatched { None } else { status.fleet.as_deref().map(Into::into) },
            client_key: client.as_ref().map(|(key, _)| key.as_str().into()),
            share: client.map_or_else(|| ShareKey::of("agents", Some(namespace)), |(_, share)| share),
            // In a large fleet, the object may be minutes younger than the session.
            joined: joined.map(|created| connection.map_or(created, |connection| created.min(connection.since.0))),
            doubt: None,
            lacks_attributes: false,
            is_report_refused: false,
            selected_by: SelectedBy::ReportedAttributes,
            is_pending: acceptance == Some(AgentReason::PendingApproval),
            session: connection.map(SessionFacts::from),
            connected: condition(ConditionType::Connected),
            healthy: condition(ConditionType::Healthy),
            health_error: unhealthy.map(|condition| shorten(&condition.message, FAILURE_LIMIT).into()),
            config_applied: condition(ConditionType::ConfigApplied),
            prerequisites: PerKind::from_fn(|kind| condition(result_rules(kind).prerequisite?)?.reason),
            progress: OfferProgress::of(status),
            revision: status.revision.as_ref().map(RevisionFacts::from_status),
            started_at: status.health.as_ref().and_then(|health| health.started_at.as_ref()).map(|time| time.0),
            attributes: Attributes {
                identifying: attributes.identifying.into_iter().collect(),
                non_identifying: attributes.non_identifying.into_iter().collect(),
            },
            capabilities: CapabilitySet::from_names(&status.capabilities),
            settings: status.connection_settings.as_ref().map(|settings| Box::new(settings.into())),
            failed: failed.map(|failed| Box::new(FailedConfig { error: (*failed.error).into(), at: failed.at.0 })),
            pod: connection.and_then(|connection| connection.pod.as_ref()).map(|pod| (*pod.name).into()),
            flow: None,
        }
    }
}

/// Returns the key and the share of the agent's client.
fn client(connection: &ConnectionStatus) -> Option<(String, ShareKey)> {
    let address: SocketAddr = connection.remote_address.parse().ok()?;
    let identity = Identity::parse(&connection.identity)?;
    let key = identity.client_key(address.ip());
    let share = ShareKey::of(&key, identity.namespace());
    Some((key, share))
}

impl From<&ConnectionStatus> for SessionFacts {
    fn from(connection: &ConnectionStatus) -> Self {
        let poll_interval = match connection.transport {
            AgentTransport::WebSocket => None,
            AgentTransport::Http => Some(Self::UNKNOWN_POLL_INTERVAL),
        };
        Self { since: connection.since.0, continued_from: None, heard_at: connection.since.0, poll_interval }
    }
}

impl From<&Condition> for ConditionFacts {
    fn from(condition: &Condition) -> Self {
        Self {
            status: ConditionStatus::of(condition),
            reason: AgentReason::from_name(&condition.reason),
            since: condition.last_transition_time.0,
        }
    }
}

impl From<&AgentConnectionSettings> for SettingsFacts {
    fn from(settings: &AgentConnectionSettings) -> Self {
        Self {
            offered: settings.offered.as_deref().and_then(parse_offer_hash),
            is_withheld: !settings.withheld.is_empty(),
        }
    }
}

pub(super) fn parse_offer_hash(digits: &str) -> Option<OfferHash> {
    let digest = hex::decode(digits).ok()?.try_into().ok()?;
    Some(OfferHash::from_digest(digest))
}

impl RevisionFacts {
    fn from_status(revision: &AssignedRevision) -> Self {
        let since = revision.since.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
        Self {
            hash: (*revision.hash).into(),
            fleet_uid: (*revision.fleet_uid).into(),
            rollout_epoch: revision.epoch,
            since,
            undisturbed_since: revision.disturbed_at.as_ref().map_or(since, |time| time.0),
            delivery: Delivery::NotNeeded,
            previous: None,
            baseline: revision.baseline,
            download: None,
            restarts: revision.restarts,
            restarted_at: revision.restarted_at.as_ref().map(|time| time.0),
            expects_restart: revision.expects_restart,
        }
    }

    /// Returns the value for `status.revision`.
    #[must_use]
    pub fn to_status(&self) -> AssignedRevision {
        // The API server stores whole seconds.
        let is_disturbed = self.undisturbed_since.as_second() > self.since.as_second();
        AssignedRevision {
            hash: self.hash.to_string(),
            fleet_uid: self.fleet_uid.to_string(),
            epoch: self.rollout_epoch,
            since: Some(Time(self.since)),
            disturbed_at: is_disturbed.then_some(Time(self.undisturbed_since)),
            baseline: self.baseline,
            restarts: self.restarts,
            expects_restart: self.expects_restart,
            restarted_at: self.restarted_at.map(Time),
        }
    }
}

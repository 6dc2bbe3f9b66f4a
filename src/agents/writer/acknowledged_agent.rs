//! The writer's copy of one Agent object: its last acknowledged state, and which session owns its status.

use std::collections::BTreeMap;

use kube::core::DynamicObject;
use opamp::reports::Attributes;
use opamp_operator_api::{
    RESERVE_LABEL,
    agent::{AgentSpec, AgentStatus, ConnectionStatus},
};
use opamp_operator_core::agent_summary::AgentSummary;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::object_limit::ObjectOrigin;
use crate::{
    agents::status::{labels::Labels, render::attributes},
    kubernetes::leases::HolderIdentity,
};

/// The prefix of the labels that this operator manages.
const LABEL_PREFIX: &str = "opamp.dev/";

/// The last acknowledged state of an Agent object. The status and the labels are stored as compact JSON: a tree of
/// values uses several times as much memory, and a replica stores ten thousand of these.
#[derive(Debug, Default)]
pub(super) struct AcknowledgedAgent {
    pub(super) namespace: Box<str>,
    pub(super) object_uid: Box<str>,
    /// Empty until the object is read.
    pub(super) resource_version: Box<str>,
    pub(super) generation: i64,
    /// The spec, if it contains a command.
    pub(super) spec: Option<Box<AgentSpec>>,
    status: Box<str>,
    /// If present, `status` omits these attributes. They share their memory with the session.
    attributes: Option<Attributes>,
    labels: Box<str>,
    /// The claim epoch in the object's status.
    claim_epoch: i64,
    /// The highest claim epoch seen so far, including that of a deleted object.
    highest_seen_claim_epoch: i64,
    claim: Claim,
    pub(super) state: AcknowledgedState,
    /// The object in another namespace that this one replaces. It must be deleted after this one is written.
    pub(super) replaced: Option<Box<Self>>,
}

/// What the writer knows about an object.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum AcknowledgedState {
    /// The writer must find or create an object.
    #[default]
    Unknown,
    /// The object was deleted, although the cache may still show it. The claim epochs of a new one continue.
    Deleted,
    /// The writer must read the object before the next write, because it may have changed.
    Stale,
    /// The copy is up to date.
    Current,
}

/// The state of this process's claim on the status.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum Claim {
    /// This process has not claimed the status.
    #[default]
    None,
    /// A claim was sent for this session. It is confirmed if the object has this claim epoch.
    Sent { claim_number: u64, claim_epoch: i64 },
    /// Another replica's session has claimed the status from this session.
    Lost { claim_number: u64 },
}

impl AcknowledgedAgent {
    /// Creates the copy of an object that must be read first. Its claim epochs continue from `claim_epoch`, which is
    /// that of a deleted or replaced object.
    pub(super) fn unread(namespace: &str, claim_epoch: i64) -> Self {
        Self {
            namespace: namespace.into(),
            highest_seen_claim_epoch: claim_epoch,
            state: AcknowledgedState::Stale,
            ..Self::default()
        }
    }

    /// Updates the copy after the object was created or written. `reported` are the attributes of the session.
    pub(super) fn update(&mut self, mut stored: DynamicObject, reported: Option<&Attributes>) {
        let spec = AgentSpec::deserialize(&stored.data["spec"]).ok();
        self.spec = spec.filter(|spec| spec.restart.is_some()).map(Box::new);
        let metadata = stored.metadata;
        let status = &mut stored.data["status"];
        self.attributes = None;
        if let Some(reported) = reported
            && json!(attributes(reported)) == status["attributes"]
        {
            self.attributes = Some(reported.clone());
            status["attributes"] = Value::Null;
        }
        self.object_uid = metadata.uid.unwrap_or_default().into();
        self.resource_version = metadata.resource_version.unwrap_or_default().into();
        self.generation = metadata.generation.unwrap_or_default();
        // A copy has the exact size. Shrinking the string would leave a gap in the heap.
        self.status = status.to_string().as_str().into();
        self.claim_epoch = status["connection"]["epoch"].as_i64().unwrap_or_default();
        self.highest_seen_claim_epoch = self.highest_seen_claim_epoch.max(self.claim_epoch);
        let mut labels = metadata.labels.unwrap_or_default();
        labels.retain(|label, _| label.starts_with(LABEL_PREFIX));
        self.labels = json!(labels).to_string().into();
        self.state = AcknowledgedState::Current;
    }

    /// Makes the writer read the object again.
    pub(super) fn mark_stale(&mut self) {
        if self.state == AcknowledgedState::Current {
            self.state = AcknowledgedState::Stale;
        }
    }

    /// Updates the copy after the object was read. Returns its status if this process has never read the object, or if
    /// another replica's session owns the status. In the latter case, [`Self::lost_claim`] returns the number of
    /// the claim that this process had before.
    pub(super) fn update_after_read(&mut self, stored: DynamicObject, owner: &HolderIdentity) -> Option<AgentStatus> {
        let is_first_read = self.resource_version.is_empty();
        let acknowledged_epoch = self.claim_epoch;
        self.update(stored, None);
        if let Claim::Lost { .. } = self.claim {
            return None;
        }
        let status = self.read_status();
        let is_own =
            status.connection.as_ref().is_none_or(|connection| owner.is(&connection.replica, &connection.incarnation));
        if let Claim::Sent { claim_number, claim_epoch: sent_epoch } = self.claim {
            let is_still_held = is_own && self.claim_epoch >= sent_epoch;
            let was_confirmed = acknowledged_epoch == sent_epoch;
            // A replica that has seen a confirmed claim uses a higher claim epoch for its own claim.
            let is_superseded = was_confirmed && !is_own && self.claim_epoch > sent_epoch;
            if is_superseded {
                self.claim = Claim::Lost { claim_number };
            } else if !is_still_held {
                // The claim was not written, or the object was created again or restored from a backup.
                self.claim = Claim::None;
            }
        }
        if is_first_read || !is_own { Some(status) } else { None }
    }

    /// Returns the claim epoch with which this session writes: its own, or the next one if it has not claimed the
    /// status yet.
    pub(super) fn claim_epoch_for(&self, claim_number: u64) -> i64 {
        match self.claim {
            Claim::Sent { claim_number: claimed, claim_epoch } if claimed == claim_number => claim_epoch,
            // A user may have written any number into the status.
            Claim::Sent { .. } | Claim::Lost { .. } | Claim::None => self.highest_seen_claim_epoch.saturating_add(1),
        }
    }

    /// Records a claim. Call it before a status patch is sent, because the result of the patch may stay unknown.
    pub(super) fn record_claim(&mut self, claim_number: u64) {
        self.claim = Claim::Sent { claim_number, claim_epoch: self.claim_epoch_for(claim_number) };
    }

    /// Returns the number of the claim that this process has lost to another replica's session.
    pub(super) fn lost_claim(&self) -> Option<u64> {
        if let Claim::Lost { claim_number } = self.claim { Some(claim_number) } else { None }
    }

    /// Returns the highest claim epoch that was seen or sent.
    pub(super) fn highest_claim_epoch(&self) -> i64 {
        let sent = if let Claim::Sent { claim_epoch, .. } = self.claim { claim_epoch } else { 0 };
        self.highest_seen_claim_epoch.max(sent)
    }

    /// Returns whether the watch shows this state of the object or an earlier one.
    ///
    /// Compares the `resourceVersion`s as numbers. Kubernetes documents this from 1.35. Earlier versions behave the
    /// same, because each `resourceVersion` is a revision of etcd, which only grows.
    pub(super) fn is_up_to_date_with(&self, cached: Option<&AgentSummary>) -> bool {
        let Some(cached) = cached else { return false };
        let version = |text: &str| text.parse::<u64>().ok();
        cached.object_uid == self.object_uid && version(&cached.resource_version) <= version(&self.resource_version)
    }

    /// Returns the status as the API server returned it.
    pub(super) fn status(&self) -> Value {
        let mut status: Value = serde_json::from_str(&self.status).unwrap_or_default();
        if let Some(shared) = &self.attributes {
            status["attributes"] = json!(attributes(shared));
        }
        status
    }

    /// Returns the status. If another version has written a status that this one cannot read, returns only its owner.
    fn read_status(&self) -> AgentStatus {
        let status = self.status();
        AgentStatus::deserialize(&status).unwrap_or_else(|_| AgentStatus {
            connection: ConnectionStatus::deserialize(&status["connection"]).ok(),
            ..AgentStatus::default()
        })
    }

    /// Returns the previous status for the next rendering: that of this object, or after a move that of the replaced
    /// object.
    pub(super) fn previous(&self) -> AgentStatus {
        match &self.replaced {
            Some(replaced) if self.claim_epoch == 0 => replaced.read_status(),
            Some(_) | None => self.read_status(),
        }
    }

    /// Returns those of the wanted labels that must change.
    pub(super) fn changed_labels(&self, mut wanted: Labels) -> Labels {
        let labels: BTreeMap<String, String> = serde_json::from_str(&self.labels).unwrap_or_default();
        wanted.retain(|label, value| labels.get(*label) != value.as_ref());
        wanted
    }

    /// Returns what has permitted the object.
    pub(super) fn origin(&self) -> ObjectOrigin {
        let labels: BTreeMap<String, String> = serde_json::from_str(&self.labels).unwrap_or_default();
        if labels.contains_key(RESERVE_LABEL) { ObjectOrigin::Reserve } else { ObjectOrigin::Limit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner() -> HolderIdentity {
        HolderIdentity::new("opamp-operator-0", "second")
    }

    /// An object that this run of this replica has claimed with this epoch.
    fn stored(replica: &str, incarnation: &str, epoch: i64) -> DynamicObject {
        let labels = json!({"opamp.dev/fleet": "edge", "team": "shop"});
        let connection = json!({"transport": "HTTP", "replica": replica, "incarnation": incarnation,
            "epoch": epoch, "since": "2026-11-29T12:00:00Z", "method": "Anonymous", "identity": "anonymous",
            "remoteAddress": "10.0.0.9:1"});
        serde_json::from_value(json!({
            "metadata": {"namespace": "telemetry", "uid": "object", "resourceVersion": "7", "labels": labels},
            "status": {"connection": connection},
        }))
        .expect("an object")
    }

    /// The copy of an object that another replica has claimed with epoch 4.
    fn acknowledged() -> AcknowledgedAgent {
        let mut acknowledged = AcknowledgedAgent::unread("telemetry", 0);
        acknowledged.update(stored("opamp-operator-1", "x", 4), None);
        acknowledged
    }

    /// Reads the object with this owner. Returns the epoch of the next write, and what has happened to the claim.
    fn reread(mut copy: AcknowledgedAgent, replica: &str, incarnation: &str, epoch: i64) -> (i64, &'static str) {
        let by = copy.update_after_read(stored(replica, incarnation, epoch), &owner());
        let result = match (by, copy.lost_claim()) {
            (None, _) => "kept",
            (Some(_), None) => "claimed elsewhere",
            (Some(_), Some(_)) => "superseded",
        };
        (copy.claim_epoch_for(1), result)
    }

    #[test]
    fn rereading_the_object_detects_claims_by_other_replicas() {
        let (this, other) = ("opamp-operator-0", "opamp-operator-1");
        for (found, next) in [(4, 5), (5, 6), (i64::MAX, i64::MAX)] {
            assert_eq!(reread(acknowledged(), other, "x", found), (next, "claimed elsewhere"));
        }
        let sent = || {
            let mut copy = acknowledged();
            copy.record_claim(1);
            copy
        };
        assert_eq!(reread(sent(), this, "second", 5), (5, "kept"), "written");
        assert_eq!(reread(sent(), other, "x", 4), (5, "claimed elsewhere"), "not written");
        assert_eq!(reread(sent(), other, "x", 5), (6, "claimed elsewhere"), "another replica was faster");
        let confirmed = || {
            let mut copy = sent();
            copy.update(stored(this, "second", 5), None);
            copy
        };
        assert_eq!(reread(confirmed(), this, "second", 5), (5, "kept"));
        assert_eq!(reread(confirmed(), other, "x", 6), (7, "superseded"));
        assert_eq!(reread(confirmed(), this, "third", 6), (7, "superseded"), "the next run of this replica");
        for epoch in [1, 5] {
            assert_eq!(reread(confirmed(), other, "x", epoch), (6, "claimed elsewhere"), "created again: {epoch}");
        }
    }

    #[test]
    fn failed_claim_does_not_consume_an_epoch() {
        let mut acknowledged = acknowledged();
        for _ in 0..3 {
            assert_eq!(acknowledged.claim_epoch_for(1), 5);
            acknowledged.record_claim(1);
        }
    }

    #[test]
    fn label_patch_contains_only_changed_operator_labels() {
        let acknowledged = acknowledged();
        let wanted = |value: Option<&str>| BTreeMap::from([("opamp.dev/fleet", value.map(ToOwned::to_owned))]);
        assert!(acknowledged.changed_labels(wanted(Some("edge"))).is_empty());
        assert_eq!(acknowledged.changed_labels(wanted(None)), BTreeMap::from([("opamp.dev/fleet", None)]));
        assert!(acknowledged.changed_labels(BTreeMap::new()).is_empty());
    }

    /// Ten thousand copies must use less than 40 MB.
    #[test]
    fn acknowledged_agent_stays_below_memory_limit() {
        assert!(size_of::<AcknowledgedAgent>() <= 200, "{} bytes", size_of::<AcknowledgedAgent>());
    }
}

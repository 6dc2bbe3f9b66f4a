//! The identity of an agent's client, and whether the agent is admitted.

use std::{sync::Arc, time::Instant};

use opamp_server::Connection;

use super::{
    super::{access::LocalKnowledge, authorize::AgentAccessDenial, status_owner::is_written_by},
    AgentPeer, AgentState,
};
use crate::{
    agent_status::{
        agent_summary::{Acceptance, AgentSummary},
        encoding::hex,
        render::Owner,
    },
    api::{agent::Access, identity::Identity},
    authentication::principal::{Principal, Proof},
    fleets::{Catalog, FleetEntry},
};

/// Whether an agent waits for its object, which a user needs to approve the agent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::bridge) enum AgentObjectWait {
    /// The agent has an object or does not need one.
    No,
    /// The agent has waited for its object since this time.
    Since(Instant),
    /// Too many other agents wait for approval, so the agent gets no object.
    LimitReached,
}

impl AgentState {
    /// Records the client of the connection that the agent uses. Returns whether it has another identity than before,
    /// or whether its identity was only assumed. If only the credential was renewed, returns false.
    pub(in crate::bridge) fn set_client(&mut self, connection: &Connection) -> bool {
        let principal = Arc::clone(&crate::bridge::principal_of(connection));
        let is_same = |previous: &AgentPeer| {
            (&previous.principal.identity, &previous.principal.audiences) == (&principal.identity, &principal.audiences)
        };
        if !self.client.as_ref().is_some_and(is_same) {
            self.assignment.invalidate();
        }
        if let Some(peer) = &mut self.client
            && !peer.is_assumed
            && peer.principal.identity == principal.identity
        {
            peer.principal = principal;
            return false;
        }
        self.client = Some(AgentPeer { principal, remote: connection.remote, is_assumed: false });
        true
    }

    /// Returns the principal that connects for the agent, or did so last if its object may not show it yet. `None` if
    /// the agent's object determines the identity.
    pub(in crate::bridge) fn current_principal(&self) -> Option<&Arc<Principal>> {
        self.client.as_ref().filter(|_| self.was_seen() && self.status_claim.is_ours()).map(|peer| &peer.principal)
    }

    /// Returns what this replica knows about the agent in addition to its objects.
    pub(in crate::bridge) fn local_knowledge(&self) -> LocalKnowledge<'_> {
        LocalKnowledge { principal: self.current_principal().map(AsRef::as_ref), previous_uid: self.previous_uid }
    }

    /// Returns the last known principal of the agent.
    pub(in crate::bridge) fn principal(&self) -> Option<&Arc<Principal>> {
        self.client.as_ref().map(|peer| &peer.principal)
    }

    /// Returns whether the agent had its own certificate and now uses another credential. Its certificate is no longer
    /// valid, because the client would not have been admitted otherwise.
    pub(in crate::bridge) fn has_reenrolled(&self) -> bool {
        let is_its_own = |identity: &Identity| identity.issued_to() == Some(self.session.uid());
        let recorded = self.object.as_ref().and_then(|object| Identity::parse(object.identity.as_deref()?));
        recorded.is_some_and(|recorded| is_its_own(&recorded))
            && self.principal().is_some_and(|principal| !is_its_own(&principal.identity))
    }

    /// Returns whether these credentials replace the current ones. An agent reconnects as soon as it has newer
    /// credentials, and can then no longer use the older ones (AMB-28).
    pub(in crate::bridge) fn is_replaced_by(&self, newer: &Principal) -> bool {
        let uid = self.session.uid();
        let Some(older) = self.principal().filter(|_| newer.identity.issued_to() == Some(uid)) else { return false };
        let is_renewed = match (&older.proof, &newer.proof) {
            (Proof::Certificate { serial: older, .. }, Proof::Certificate { serial: newer, .. }) => older != newer,
            (Proof::None | Proof::Secret { .. } | Proof::TokenReview | Proof::Certificate { .. }, _) => false,
        };
        older.identity.issued_to() != Some(uid) || is_renewed && older.expires < newer.expires
    }

    /// Returns whether the agent uses newer credentials at another replica, according to this object.
    pub(in crate::bridge) fn is_replaced_elsewhere(&self, object: &AgentSummary, owner: &Owner) -> bool {
        let used = object.certificate.as_ref().and_then(|used| Some((&used.serial, used.in_use_since?)));
        let (Some((serial, since)), Some(own), Some((_, begun))) = (used, self.principal(), self.status_claim.period)
        else {
            return false;
        };
        let has_this = own.identity.issued_to() == Some(self.session.uid())
            && matches!(&own.proof, Proof::Certificate { serial: current, .. } if *hex(current) == **serial);
        !is_written_by(object, owner) && !has_this && since.as_second() >= begun.as_second()
    }

    /// Returns whether an object that was read directly is at least as new as the cached one, and was written by
    /// another replica.
    pub(in crate::bridge) fn is_newer_than_cache(&self, read: &AgentSummary, owner: &Owner) -> bool {
        let known = self.object.as_ref().map_or(0, |object| object.epoch());
        !is_written_by(read, owner) && read.epoch() >= known.max(1)
    }

    /// Returns whether the agent is admitted.
    pub(in crate::bridge) fn acceptance(&self) -> Acceptance {
        self.denial.map_or(self.acceptance, AgentAccessDenial::acceptance)
    }

    /// Updates whether a user has denied or revoked the agent. Returns whether this has changed.
    pub(in crate::bridge) fn set_denial(&mut self, denial: Option<AgentAccessDenial>) -> bool {
        std::mem::replace(&mut self.denial, denial) != denial
    }

    /// Returns the namespace in which the agent needs an object so that a user can approve it. `None` if the object is
    /// there, or if no approval is missing.
    pub(in crate::bridge) fn missing_object_namespace(&self) -> Option<&str> {
        let fleet = self.fleet().filter(|_| self.acceptance() == Acceptance::Pending)?;
        let shows = |object: &Arc<AgentSummary>| *object.namespace == *fleet.namespace && object.is_pending();
        (!self.object.as_ref().is_some_and(shows)).then_some(&fleet.namespace)
    }

    /// Returns whether the agent cannot even wait for approval, because too many others do.
    pub(in crate::bridge) fn has_no_place(&self) -> bool {
        self.object_wait == AgentObjectWait::LimitReached && self.object.is_none()
    }

    /// Returns the agent's fleet if the agent is admitted.
    pub(in crate::bridge) fn admitting_fleet(&self) -> Option<&Arc<FleetEntry>> {
        self.fleet().filter(|_| self.acceptance() == Acceptance::Admitted)
    }

    /// Returns whether no fleet accepts the agent's identity any more, although the agent's last fleet still exists.
    /// This happens when a user changes the enrollment rules. If the last fleet was deleted, the result is false,
    /// because the fleet may be in the middle of a replacement.
    pub(in crate::bridge) fn has_lost_admission(&self, catalog: &Catalog) -> bool {
        let Some(object) = self.object.as_deref() else { return self.assignment.is_not_admitted() };
        let last = object.fleet.as_ref().or(object.last_fleet.as_ref());
        let is_there = last.is_none_or(|name| catalog.fleet(&object.namespace, name).is_some());
        self.assignment.is_not_admitted() && is_there
    }
}

/// Returns the namespaces in which a user has approved the agent.
pub(in crate::bridge) fn approved_in(objects: &[Arc<AgentSummary>]) -> Vec<Arc<str>> {
    let is_approved = |object: &&Arc<AgentSummary>| object.access == Some(Access::Approved);
    objects.iter().filter(is_approved).map(|object| Arc::clone(&object.namespace)).collect()
}

//! Decides for one fleet at a time whether it may try a shared edit. Fleets are reconciled side by side, and the
//! status of one shows its first step only a moment later.

use std::{collections::BTreeMap, sync::Arc};

use opamp_operator_api::{ObjectKey, agent_fleet::AgentFleet, rollout::RolloutPhase};
use opamp_operator_core::{
    fleets::{FleetSnapshot, LoadedRevision},
    rollout::{
        affected_agents::AffectedAgent,
        shared_edit::{Hold, SharingFleet, hold},
    },
};
use parking_lot::Mutex;

use crate::controllers::context::LeaderContext;

/// The fleets that may begin their first step, each with the attempt that this applies to.
#[derive(Default)]
pub struct Trials(Mutex<BTreeMap<ObjectKey, String>>);

impl Trials {
    /// Returns why a fleet must not begin its first step. Otherwise it counts as starting until [`Self::release`].
    pub(super) fn claim(
        &self,
        fleet: &AgentFleet,
        affected: Option<&[AffectedAgent]>,
        context: &LeaderContext,
    ) -> Option<Hold> {
        let attempt = attempt_before_first_step(fleet)?;
        if !affected?.iter().any(|member| member.agent.is_connected()) {
            return None;
        }
        let key = ObjectKey::of(fleet);
        let mut starting = self.0.lock();
        let snapshot = context.replica.fleet_cache.load();
        let mut others = others_in_namespace(fleet, context);
        others.sort_by(|one, other| one.metadata.name.cmp(&other.metadata.name));
        let is_starting = |other: &AgentFleet| {
            attempt_before_first_step(other).is_some_and(|attempt| starting.get(&ObjectKey::of(other)) == Some(attempt))
        };
        let others: Vec<_> = others
            .iter()
            .filter_map(|other| Some(SharingFleet { is_starting: is_starting(other), ..sharing(other, &snapshot)? }))
            .collect();
        let hold = hold(&sharing(fleet, &snapshot)?, &others);
        if hold.is_none() {
            starting.insert(key, attempt.clone());
        }
        hold
    }

    /// Ends the claim of a fleet that does not begin its first step now, or has begun it.
    pub(super) fn release(&self, fleet: &ObjectKey) {
        self.0.lock().remove(fleet);
    }
}

pub(super) fn others_in_namespace(fleet: &AgentFleet, context: &LeaderContext) -> Vec<Arc<AgentFleet>> {
    context.fleets.store.state_filter(|other| {
        other.metadata.namespace == fleet.metadata.namespace && other.metadata.name != fleet.metadata.name
    })
}

fn attempt_before_first_step(fleet: &AgentFleet) -> Option<&String> {
    let rollout = fleet.status.as_ref()?.rollout.as_ref()?;
    (rollout.phase == RolloutPhase::Progressing && rollout.step == 0).then_some(&rollout.attempt)
}

/// Returns `None` unless this replica has loaded the update of the fleet.
fn sharing<'a>(fleet: &'a AgentFleet, snapshot: &'a FleetSnapshot) -> Option<SharingFleet<'a>> {
    let status = fleet.status.as_ref()?;
    let entry = snapshot.fleet(fleet.metadata.namespace.as_deref()?, fleet.metadata.name.as_deref()?)?;
    let inputs = |hash: &Option<String>| {
        let is_named = |revision: &&Arc<LoadedRevision>| Some(revision.hash().short()) == *hash;
        entry.revisions().find(is_named).map(|revision| revision.inputs())
    };
    Some(SharingFleet {
        name: &entry.name,
        status,
        current: inputs(&status.current_revision),
        update: inputs(&status.update_revision)?,
        is_starting: false,
    })
}

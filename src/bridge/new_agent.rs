//! Creates the state of an agent at its first message to this replica.

use std::sync::Arc;

use opamp::{InstanceUid, memory::OverBudget, session::ReidentificationReason};
use opamp_operator_core::fleets::FleetSnapshot;

use super::{
    Bridge,
    agent_state::{AgentState, EMPTY_AGENT_BYTES},
    authorize::{AuthorizationError, access_denial},
    client::AgentClient,
    connections::AgentRegistration,
    disconnect::DisconnectReason,
    registry::SharedAgent,
    status_owner::StatusOwnership,
    update::AgentUpdate,
};

impl Bridge {
    /// Adds an agent to the registry, if the client may connect for it.
    pub(super) fn create_agent(
        &self,
        client: &AgentClient,
        uid: InstanceUid,
        registration: AgentRegistration,
    ) -> Result<SharedAgent, AuthorizationError> {
        let share_key = client.connection.share;
        let account = self.settings.memory.account(share_key);
        let memory = account.reserve(EMPTY_AGENT_BYTES).map_err(|OverBudget| AuthorizationError::OverBudget)?;
        let inputs = self.read_inputs(uid, share_key, vec![Arc::clone(&client.principal)]);
        let mut state = AgentState::new(uid, memory, &inputs.objects, self.settings.http_silence);
        // The writer may still know a claim number of a dropped state. This state must not repeat it.
        state.status = StatusOwnership::with_claim_number(rand::random_range(0..u64::MAX / 2));

        let renaming = self.renamed_uids.lock().renaming(uid);
        if let Some(renaming) = renaming {
            state.uid_origin.record_renaming_here(renaming.previous);
            if renaming.reason == ReidentificationReason::Requested && state.object.is_none() {
                let predecessor = self.check_requester(renaming.previous, client, &inputs.fleets)?;
                state.uid_origin.set_predecessor(predecessor);
            }
        }

        // A client without access must not take a place in the registry.
        AgentUpdate::begin(&mut state, &inputs, None).check_access(client, registration)?;
        let agent = self.agents.insert(state).ok_or(AuthorizationError::NoCapacity)?;

        if let Some(renaming) = renaming {
            self.renamed_uids.lock().confirm_use(uid);
            self.update(renaming.previous, |update| update.confirm_new_uid(uid));
        }
        Ok(agent)
    }

    /// Checks the agent that has requested a new instance UID, at the first use of that. Returns it as the predecessor.
    fn check_requester(
        &self,
        requester: InstanceUid,
        client: &AgentClient,
        fleets: &FleetSnapshot,
    ) -> Result<Option<InstanceUid>, AuthorizationError> {
        let objects = self.parts.agent_cache.get(&requester);
        // An agent without an instance UID sends its request with a temporary one (A2S-03).
        if objects.is_empty() {
            return Ok(None);
        }
        match access_denial(client.principal.as_ref().into(), &objects, &self.settings.own_namespace, fleets) {
            Some(denial) => Err(AuthorizationError::NoAccess(DisconnectReason::AccessDenied(denial))),
            None => Ok(Some(requester)),
        }
    }
}

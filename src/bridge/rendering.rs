//! Renders the files of agents while they are not locked.
//!
//! A tenant chooses how long its templates take. If the agent were locked meanwhile, the tasks that visit all agents
//! would wait for it, and with them the agents of other tenants.

use std::sync::Arc;

use opamp::{InstanceUid, reports::Attributes};
use opamp_operator_core::fleets::{AssignmentInput, offers::remote_config::AgentFiles};
use opamp_server::work::off_runtime;

use super::{Bridge, agent_state::received, client::AgentClient, registry::SharedAgent};
use crate::agents::retention::valid_object;

impl Bridge {
    /// Renders the files that the next decision about an agent will probably need. `reported` are new attributes.
    /// Returns `None` if the decision can do without.
    pub(super) fn render(
        &self,
        agent: &SharedAgent,
        client: &AgentClient,
        reported: Option<Attributes>,
    ) -> Option<Arc<AgentFiles>> {
        let fleets = self.parts.fleet_cache.load();
        let state = agent.lock();
        if reported.is_none() && state.assignment.is_current(&fleets) {
            return None;
        }
        let uid = state.session.uid();
        let attributes = reported.or_else(|| state.session.record().description.clone());
        let known = state.assignment.files().cloned();
        let former_attributes = state.assignment.former_attributes().cloned();
        let facts = state.facts.clone();
        let object = state.object.clone();
        let received = received(facts.as_deref(), object.as_deref(), &state.session, &state.assignment);
        drop(state);

        let objects = self.parts.agent_cache.get(&uid);
        let namespace = valid_object(&objects).map(|object| &*object.namespace);
        let input = AssignmentInput {
            uid,
            client: client.principal.as_ref().into(),
            attributes: attributes.as_ref(),
            former_attributes: former_attributes.as_ref(),
            namespace,
            received,
            // Only the files can be compared with them.
            known_configs: &[],
        };
        let revision = fleets.revision_for(&input)?;
        let attributes = input.attributes?;
        if revision.is_quick(attributes) || revision.known_files(&uid, attributes, known.iter()).is_some() {
            return None;
        }
        let account = self.settings.memory.account(client.connection.share);
        Some(off_runtime(|| revision.files(&uid, attributes, fleets.policy().secrets, &account)))
    }

    /// Renders the files of an agent in the turn of its client, and then updates the agent.
    pub(super) fn render_later(&self, uid: InstanceUid, client: AgentClient) {
        let Some(bridge) = self.this.upgrade() else { return };
        tokio::spawn(async move {
            let render = || {
                let Some(agent) = bridge.agents.find(uid) else { return };
                let files = bridge.render(&agent, &client, None);
                bridge.update_agent(&agent, None, |update| update.finish_rendering(files));
            };
            bridge.render_turns.run(client.connection.share, render).await;
        });
    }
}

//! The attributes that the leader already has, so that a replica sends them only when they change.

use std::collections::HashMap;

use opamp::{InstanceUid, reports::Attributes};
use opamp_operator_core::agent_facts::AgentFacts;

/// The last attributes that this replica has sent for each agent. They share their memory with the sessions.
#[derive(Default)]
pub(super) struct SentAttributes(HashMap<InstanceUid, Attributes>);

impl SentAttributes {
    /// Records that these facts are being sent. If the leader has their attributes, returns the facts without them.
    pub fn without_known(&mut self, facts: &AgentFacts) -> Option<AgentFacts> {
        let sent = self.0.insert(facts.uid, facts.attributes.clone())?;
        (sent == facts.attributes).then(|| AgentFacts { attributes: Attributes::default(), ..facts.clone() })
    }

    /// Records that the leader may lack the attributes of an agent.
    pub fn forget(&mut self, uid: InstanceUid) {
        self.0.remove(&uid);
    }
}

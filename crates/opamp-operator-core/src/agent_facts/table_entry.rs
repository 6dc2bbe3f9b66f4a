//! What the leader tells the plugin about an agent that has no object.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use opamp_operator_api::{
    agent::{Agent, AgentSpec, AgentStatus, AttributesStatus},
    condition::ConditionType,
    reasons::AgentReason,
};
use serde::{Deserialize, Serialize};

use super::{AgentFacts, ConditionFacts, RevisionFacts};
use crate::rollout::progress::OfferProgress;

/// The path on the port of the live page that returns a [`TableLine`] in each line, as JSON.
pub const WITHOUT_OBJECT_PATH: &str = "/agents-without-object";

/// One line of the leader's answer.
#[derive(Debug, Deserialize, Serialize)]
pub enum TableLine {
    /// An agent without an object.
    Agent(Box<TableEntry>),
    /// The last line. An answer without it was cut off.
    End {
        /// The replicas from which the leader has no news. The answer may lack their agents.
        silent_replicas: Vec<String>,
    },
}

/// One agent in the leader's table.
#[derive(Debug, Deserialize, Serialize)]
pub struct TableEntry {
    /// The last news.
    pub facts: AgentFacts,
    /// Whether that news may be out of date.
    pub is_unknown: bool,
}

impl TableEntry {
    /// Returns as much of an object as the facts contain. It has no `metadata.uid`, because it is not stored.
    #[must_use]
    pub fn to_object(&self) -> Agent {
        let facts = &self.facts;
        let mut agent = Agent::new(&facts.uid.to_string(), AgentSpec::default());
        agent.metadata.namespace = Some(facts.namespace.to_string());
        agent.metadata.creation_timestamp = facts.joined.map(Time);
        agent.status = Some(AgentStatus {
            fleet: facts.fleet.as_deref().map(Into::into),
            revision: facts.revision.as_ref().map(RevisionFacts::to_status),
            attributes: Some(AttributesStatus {
                identifying: facts.attributes.identifying.to_map(),
                non_identifying: facts.attributes.non_identifying.to_map(),
            }),
            capabilities: facts.capabilities.names(),
            conditions: self.conditions(),
            ..AgentStatus::default()
        });
        agent
    }

    fn conditions(&self) -> Vec<Condition> {
        let flow =
            self.facts.flow.as_ref().and_then(|flow| Some(ConditionFacts::next(None, flow.reason?, flow.reported_at?)));
        let known = [self.facts.connected, self.facts.healthy, self.facts.config_applied, flow];
        let mut conditions: Vec<_> = known.into_iter().flatten().filter_map(|it| self.condition(it)).collect();
        if self.is_unknown {
            for condition in conditions.iter_mut().filter(|it| it.type_ == ConditionType::Connected.as_str()) {
                condition.status = "Unknown".into();
                condition.message = "the leader has no recent news, or the operator lacks memory".into();
            }
        }
        conditions
    }

    fn condition(&self, condition: ConditionFacts) -> Option<Condition> {
        let reason: AgentReason = condition.reason?;
        let name = reason.declaration().name;
        let message = match &self.facts.progress {
            OfferProgress::Refused(refusal) if *refusal.reason == *name => refusal.message.to_string(),
            _ => String::new(),
        };
        Some(Condition {
            type_: reason.condition().as_str().into(),
            status: condition.status.as_str().into(),
            reason: name.into(),
            message,
            last_transition_time: Time(condition.since),
            observed_generation: None,
        })
    }
}

//! Messages and length limits that several parts of the status of an Agent share.

use opamp::InstanceUid;
use opamp_operator_api::{
    condition::DesiredCondition,
    reasons::{AgentReason, agent_ready},
};
use opamp_operator_core::agent_facts::gist::gist;

/// The maximum length of the message of `Ready` in bytes. It repeats the message of another condition; the limit is the
/// length of the longest command, [`approval_command`].
const READY_LIMIT: usize = 172;
/// The maximum length in bytes of an error whose complete text is elsewhere in the status, mostly in a condition.
pub(super) const SHORT_ERROR_LIMIT: usize = 96;

/// The message for a failure that the agent does not explain.
pub(super) const NO_CAUSE: &str = "the agent reported no cause";

/// Returns the error that an agent has reported, or says that it is empty.
pub(super) fn cause(error: &str) -> &str {
    if error.is_empty() { NO_CAUSE } else { error }
}

/// The condition message of a denied agent. It tells the user how to admit the agent again.
pub const DENIED_MESSAGE: &str = "spec.access is Denied; set it to Approved to admit the agent";

/// The condition message of a revoked agent. It tells the user how to let the agent enroll again; its old certificates
/// stay revoked.
pub const REVOKED_MESSAGE: &str = "spec.access is Revoked, here or in the Agent that the label opamp.dev/predecessor names; set it to Approved to \
     let the agent enroll again";

/// Returns the command that approves an agent, ready to paste. It is the condition message of an agent that waits for
/// approval.
#[must_use]
pub fn approval_command(namespace: &str, uid: &InstanceUid) -> String {
    format!(r#"kubectl -n {namespace} patch agent {uid} --type=merge -p '{{"spec":{{"access":"Approved"}}}}'"#)
}

/// Returns the conditions of an agent: `Ready`, then the conditions that it depends on.
#[must_use]
pub fn conditions(found: Vec<(AgentReason, String)>) -> Vec<DesiredCondition> {
    let mut ready = agent_ready(&found);
    ready.message = gist(&ready.message, READY_LIMIT);
    let mut conditions = vec![ready];
    for (reason, message) in found {
        conditions.push(reason.condition_with(message));
    }
    conditions
}

#![doc = include_str!("../README.md")]

pub mod agent;
mod agent_connection;
pub mod agent_fleet;
mod agent_health;
pub mod agent_package;
pub mod command;
pub mod condition;
pub mod connection_settings;
pub mod crds;
pub mod custom_capability;
pub mod data_check;
pub mod duration;
pub mod enrollment;
pub mod field_validation;
pub mod freeze;
pub mod identity;
pub mod input_status;
mod object_key;
pub mod pod;
pub mod reasons;
pub mod remote_config;
pub mod rollout;
pub mod secrets;
pub mod selector;
#[cfg(test)]
mod tests;

pub use self::object_key::ObjectKey;

/// The API group of all kinds, and the prefix of labels and annotations.
pub const GROUP: &str = "opamp.dev";
/// The label that names the fleet of an Agent or a Secret.
pub const FLEET_LABEL: &str = "opamp.dev/fleet";
/// Label of an Agent with the instance UID of its predecessor: the agent that requested this instance UID for itself,
/// or whose certificate first used it. Revoking the predecessor revokes this agent, too.
pub const PREDECESSOR_LABEL: &str = "opamp.dev/predecessor";
/// The label of an Agent with a digest of the identity that its approval is for. Unlike
/// the status, it survives a backup.
pub const IDENTITY_LABEL: &str = "opamp.dev/identity";
/// Label of an Agent that exists beyond `--max-agents`, because its agent had a problem. Its value is `true`.
pub const RESERVE_LABEL: &str = "opamp.dev/reserve";
/// The field manager of all writes.
pub const FIELD_MANAGER: &str = "opamp-operator";

//! Plans the status of the objects that fleets name. An AgentPackage needs only
//! [`plan_input_status`](crate::status_update::plan_input_status).

pub mod connection_settings;
pub mod remote_config;

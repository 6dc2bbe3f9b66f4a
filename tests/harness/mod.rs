//! Shared by integration and end-to-end tests: a real control plane, the operator's binary, real agents, and
//! scripted ones that can lie.
//!
//! A test begins a [`Scenario`], which has its own namespaces and starts the operator, the agents and the
//! objects. Nothing sleeps: [`wait_for`] looks until something holds and says what it saw last when it never does.
//! What a test starts ends with it, also when the test run is killed: see [`guardian`].

pub mod api_proxy;
pub mod caller;
pub mod cert_manager;
pub mod changes;
pub mod control_plane;
pub mod forge;
pub mod guardian;
pub mod http;
pub mod operator;
pub mod own_supervisor;
pub mod places;
pub mod real_clients;
pub mod resources;
pub mod roles;
pub mod scenario;
pub mod scripted;
pub mod supervisor;
pub mod swarm;
pub mod system;
pub mod wait;
pub mod web_server;

pub use cert_manager::CertManager;
pub use control_plane::ControlPlane;
pub use operator::Operator;
pub use own_supervisor::OwnSupervisor;
pub use places::Load;
pub use resources::{Condition, Kind, fleet, remote_config};
pub use scenario::Scenario;
pub use supervisor::Supervisor;
pub use swarm::{Reached, Swarm};
pub use wait::wait_for;
pub use web_server::WebServer;

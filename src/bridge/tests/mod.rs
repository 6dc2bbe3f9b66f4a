//! Tests with replicas in process. The agents are scripted, the API server is in memory, and the tests control the
//! clock.

mod access;
mod approval;
mod audit;
mod bench;
mod certificate_authority;
mod concurrency;
mod convergence;
mod credentials;
mod duplicates;
mod effective_config;
mod fleets;
mod gateways;
mod identities;
mod moves;
mod offers;
mod pods;
mod reoffer;
mod requests;
mod rollouts;
mod secrets;
mod session_limits;
mod settings;
mod settling;
mod status_owner;

//! The controller of RemoteConfigs. It runs on the leader only.
//!
//! The status of a RemoteConfig shows the problems of its own files, even if no fleet names it. The status of a fleet
//! shows the conflicts between several RemoteConfigs.

pub mod plan;
mod reconcile;

pub(super) use reconcile::run;

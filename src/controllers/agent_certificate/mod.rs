//! Issues, renews and revokes the certificates of agents.
//!
//! [`reconcile`] handles one agent in one namespace. It reads the caches ([`observe`]), plans, and performs the steps.
//! There are two plans: [`plan`] issues and renews certificates, and [`revocation`] revokes them. Each has a separate
//! queue, so a revocation never waits for the issuance of other certificates. [`actions`] signs, and [`cert_manager`]
//! asks an external issuer.
//!
//! Each plan starts from the stored objects, so the leader can stop after any write. Each write either creates an
//! object whose name is derived from its content, or carries the resourceVersion that the leader has read.

mod actions;
mod cert_manager;
mod observe;
mod plan;
mod reconcile;
pub(super) mod revocation;
#[cfg(test)]
mod tests;

pub(super) use self::reconcile::run;

//! Stores the effective configurations that agents report, for fleets that enable it. The text is redacted first, and
//! agents with the same configuration share one Secret.
//!
//! The bridge passes each reported configuration to [`Store::put`]. The store redacts it immediately ([`redaction`])
//! and names the Secret after the redacted content ([`secret`]). If the Secret already exists, there is nothing to
//! write. Otherwise the text waits in a queue ([`queue`]) until it is written. The store then reports the result to
//! [`StoreObserver`] and drops the text. The leader deletes Secrets that no Agent references any more ([`unused`]).
//!
//! Only the task of the [`Store`] talks to the API server. It watches the metadata of these Secrets, and its writes
//! share the write budget with status updates.
//!
//! This module does not depend on sessions or on the status of Agent objects.

pub mod queue;
pub mod redaction;
pub mod secret;
mod store;
pub mod unused;

#[cfg(test)]
mod tests;

pub use self::{
    queue::{EffectiveConfigStorageResult, SubmitResult},
    store::{Store, StoreObserver},
};

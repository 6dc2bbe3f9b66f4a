//! Maps the credential of an agent to an identity.
//!
//! The operator authenticates every HTTP request, also before it opens a WebSocket. Only the credential decides, never
//! what an agent reports about itself.
//!
//! | credential | checked against | identity |
//! |---|---|---|
//! | certificate from the operator's CA | CAs and revocations in [`crate::certificates`] | one agent of one fleet |
//! | `Authorization: Bearer`, enrollment token | Secrets of type `opamp.dev/enrollment-token` | fleet or namespace |
//! | `Authorization: Bearer`, ServiceAccount token | `TokenReview` of the API server | the ServiceAccount |
//! | `Authorization: Basic` | Secrets of type `kubernetes.io/basic-auth` with label `opamp.dev/fleet` | a user |
//! | certificate from another CA | Secrets in `enrollment.clientCAs` | holder of the key, in that fleet |
//! | none | | anonymous |
//!
//! The first credential in this order decides. There is one exception: if a certificate from the operator's CA is
//! invalid, or if no fleet admits its holder any more, the `Authorization` header decides, if there is one. An invalid
//! credential is never treated as a missing one. An empty `Authorization` header is treated as missing.
//!
//! The [`Authenticator`] answers from memory, and [`Authenticator::run`] keeps it up to date. Of tokens and passwords,
//! only the SHA-256 digest is kept. A refused client does not learn the reason.
//!
//! The number of failed attempts per address is limited, so that guessing is slow. The limit does not apply to
//! certificates that the operator issued. Agents that share an address, for example behind NAT or a proxy that does not
//! report its clients, can still connect with their certificates while a neighbour guesses. Other agents are blocked
//! only while the guessing lasts: the operator checks one attempt per second, and ten at once after ten seconds without
//! failures.
//!
//! This module knows neither sessions nor instance UIDs. The bridge decides whether an identity may speak for an
//! instance UID.

pub mod audit;
mod authenticator;
pub(crate) mod authorization_header;
mod client_ca;
mod error;
mod failure_limiter;
mod fleet_events;
mod metrics;
pub mod principal;
mod refusal;
mod secret_watcher;
pub(crate) mod senders;
pub(crate) mod service_account;
mod signing_keys;
mod static_credentials;
mod tls;

#[cfg(test)]
pub(crate) mod tests;

pub use self::authenticator::Authenticator;

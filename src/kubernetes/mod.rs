//! Shared access to the API server: clients, requests within the write budget, the namespaces in scope, watches and
//! their age, caches of watched objects, and error descriptions that are safe to log.
//!
//! This module does not know the operator's own kinds, and makes no decisions about them.

mod backoff;
mod client;
mod error;
pub mod events;
pub mod leases;
mod object_cache;
mod rate_limiter;
mod requests;
pub(crate) mod responses;
mod scope;
pub(crate) mod unreadable;
mod watch;
mod watch_ages;

pub use backoff::WatchBackoff;
pub use client::{adapt, client_without_retry, watch_config};
pub use error::describe;
pub use object_cache::{ObjectCache, ObjectCacheKey, ObjectChange, WatchNamespace};
pub use rate_limiter::RateLimits;
pub use requests::{ApiRequests, RequestError};
pub use scope::Scope;
pub use unreadable::Kept;
pub use watch::{WatchClient, Watchable, map_event};
pub use watch_ages::WatchAges;

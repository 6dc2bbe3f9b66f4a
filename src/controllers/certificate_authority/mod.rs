//! Maintains the objects of the CA in the operator's namespace.
//!
//! | object | content | planned by |
//! |---|---|---|
//! | Secret `opamp-ca` | the CA that signs, and all trusted CAs | [`plan`] |
//! | ConfigMap `opamp-ca` | the trusted CAs, for all replicas | [`plan`] |
//! | Secret `opamp-server-tls` | the certificate of the OpAMP port | [`server_certificate`] |
//! | ConfigMap `opamp-crl` | the revocation list | [`plan`] |
//! | ConfigMap `opamp-client-cas` | the owner of each client CA | [`crate::certificates::client_ca_owners`] |
//!
//! [`copies`] also publishes the trusted CAs in each namespace with a fleet.

pub(super) mod copies;
pub(super) mod plan;
mod reconcile;
mod server_certificate;
#[cfg(test)]
mod tests;

pub(super) use self::reconcile::run;

//! The configuration and connection settings that the server offers to an agent, encoded for the wire.

pub mod connection_settings;

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use sha2::{Digest, Sha256};

/// SHA-256 of exactly the configuration that one agent gets (CFG-08, AMB-35). It is the `config_hash` on the wire.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ConfigHash([u8; 32]);

/// SHA-256 of exactly the connection settings that one agent gets (CON-05, AMB-25). It is the `hash` on the wire.
///
/// The hash covers secrets. Anyone who sees the hash and knows the other settings can test guesses, so the secrets must
/// be too long to guess, as tokens and keys are.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ConnectionSettingsHash([u8; 32]);

/// Implements the methods of both hash types. They are separate types, so that code cannot compare one with the other.
macro_rules! wire_hash {
    ($name:ident) => {
        impl $name {
            /// Returns the hash of `bytes`.
            #[must_use]
            pub fn of(bytes: &[u8]) -> Self {
                Self(Sha256::digest(bytes).into())
            }

            /// Wraps an existing SHA-256 digest.
            #[must_use]
            pub const fn from_digest(digest: [u8; 32]) -> Self {
                Self(digest)
            }

            /// Returns the first 10 hex digits, for table columns.
            #[must_use]
            pub fn short(&self) -> String {
                let mut text = self.to_string();
                text.truncate(10);
                text
            }

            /// Returns the raw bytes, as sent on the wire.
            #[must_use]
            pub fn as_bytes(&self) -> &[u8; 32] {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, formatter)
            }
        }
    };
}

wire_hash!(ConfigHash);
wire_hash!(ConnectionSettingsHash);

impl ConfigHash {
    /// Returns the hash of a configuration (CFG-08, AMB-35): SHA-256 over the name, content type and body of each file.
    /// Each part is preceded by its length in bytes as a big-endian 64-bit number. `files` must be sorted by name.
    pub fn of_files<'a>(files: impl Iterator<Item = (&'a str, &'a str, &'a [u8])>) -> Self {
        let mut digest = Sha256::new();
        for (name, content_type, body) in files {
            for part in [name.as_bytes(), content_type.as_bytes(), body] {
                digest.update(u64::try_from(part.len()).unwrap_or(u64::MAX).to_be_bytes());
                digest.update(part);
            }
        }
        Self::from_digest(digest.finalize().into())
    }
}

/// A remote configuration, encoded once and shared by all agents that get it.
pub struct RemoteConfigOffer {
    /// Hash of the files, as returned by [`ConfigHash::of_files`].
    pub hash: ConfigHash,
    /// The complete field 3 of `ServerToAgent`, including tag and length. It can be appended to another encoded
    /// `ServerToAgent`, because protobuf messages can be concatenated.
    pub encoded: Bytes,
}

impl fmt::Debug for RemoteConfigOffer {
    /// Omits the content, because it may come from a Secret.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RemoteConfigOffer").field("hash", &self.hash).finish_non_exhaustive()
    }
}

/// Connection settings, encoded for one agent or for all agents that get the same settings.
/// [`connection_settings`] creates them.
pub struct ConnectionSettingsOffer {
    /// Hash of the encoded settings without the field `hash`.
    pub hash: ConnectionSettingsHash,
    /// The complete field 4 of `ServerToAgent`, including tag and length, see [`RemoteConfigOffer::encoded`].
    pub encoded: Bytes,
    /// The heartbeat interval in the settings. Zero disables heartbeats (HB-03).
    pub heartbeat: Duration,
}

impl fmt::Debug for ConnectionSettingsOffer {
    /// Omits the content, because it contains tokens and keys.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ConnectionSettingsOffer").field("hash", &self.hash).finish_non_exhaustive()
    }
}

/// Whether the agent may request a certificate. The server announces this with the capability
/// `AcceptsConnectionSettingsRequest` (CSR-12).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum CertificateRequests {
    /// The server acknowledges certificate requests and ignores them (AMB-32).
    #[default]
    NotServed,
    /// The session passes certificate requests to its caller.
    Served,
}

/// Everything that the server currently offers to one agent. If a part is `None`, the server sends nothing and the
/// agent keeps what it has.
#[derive(Clone, Debug, Default)]
pub struct Offer {
    /// The remote configuration.
    pub remote_config: Option<Arc<RemoteConfigOffer>>,
    /// The connection settings.
    pub connection_settings: Option<Arc<ConnectionSettingsOffer>>,
    /// Whether the agent may request a certificate.
    pub certificate_requests: CertificateRequests,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_of_an_offer_is_never_shown() {
        let content = Bytes::from_static(b"Bearer secret");
        let offer = Offer {
            remote_config: Some(Arc::new(RemoteConfigOffer { hash: ConfigHash::of(b"a"), encoded: content.clone() })),
            connection_settings: Some(Arc::new(ConnectionSettingsOffer {
                hash: ConnectionSettingsHash::of(b"a"),
                encoded: content,
                heartbeat: Duration::ZERO,
            })),
            certificate_requests: CertificateRequests::Served,
        };
        let shown = format!("{offer:?}");
        assert!(shown.contains("ca978112ca1bbdca"), "{shown}");
        assert!(!shown.contains("secret"), "{shown}");
        assert_eq!(offer.connection_settings.unwrap().hash.short(), "ca978112ca");
    }
}

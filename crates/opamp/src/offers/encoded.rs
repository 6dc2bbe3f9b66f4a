//! An offer in the form in which the server sends it, and its hash.

use std::{fmt, time::Duration};

use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::memory::Reservation;

/// SHA-256 of exactly what one agent gets in an offer (CFG-08, CON-05, AMB-25, AMB-35).
///
/// The hash covers secrets. Anyone who sees the hash and knows the rest of the offer can test guesses, so the secrets
/// must be too long to guess, as tokens and keys are.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct OfferHash([u8; 32]);

impl OfferHash {
    /// Returns the hash of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(Sha256::digest(bytes).into())
    }

    /// Returns the hash of a configuration (CFG-08, AMB-35): SHA-256 over the name, content type and body of each file.
    /// Each part is preceded by its length in bytes as a big-endian 64-bit number. `files` must be sorted by name.
    pub fn of_files<'a>(files: impl Iterator<Item = (&'a str, &'a str, &'a [u8])>) -> Self {
        Self::of_files_with_roles(files.map(|file| (file, "")))
    }

    /// Like [`Self::of_files`]. A role that is not empty precedes its file: an impossible length, then its SHA-256.
    pub fn of_files_with_roles<'a>(files: impl Iterator<Item = ((&'a str, &'a str, &'a [u8]), &'a str)>) -> Self {
        let mut digest = Sha256::new();
        for ((name, content_type, body), role) in files {
            if !role.is_empty() {
                digest.update(u64::MAX.to_be_bytes());
                digest.update(Sha256::digest(role));
            }
            for part in [name.as_bytes(), content_type.as_bytes(), body] {
                digest.update(u64::try_from(part.len()).unwrap_or(u64::MAX).to_be_bytes());
                digest.update(part);
            }
        }
        Self::from_digest(digest.finalize().into())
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

impl fmt::Display for OfferHash {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for OfferHash {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

/// An offer of one kind, encoded once and shared by all agents that get it.
#[derive(Clone)]
pub struct EncodedOffer {
    /// The hash in the offer, which the agent repeats in its reports.
    pub hash: OfferHash,
    /// A complete field of `ServerToAgent`, including tag and length. It can be appended to another encoded
    /// `ServerToAgent`, because protobuf messages can be concatenated.
    pub encoded: Bytes,
    /// The heartbeat interval, if the offer sets one. Zero disables heartbeats (HB-03).
    pub heartbeat: Option<Duration>,
}

impl EncodedOffer {
    /// Returns the memory of the offer in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        256 + self.encoded.len()
    }

    /// Keeps a reservation until the offer and all messages with it are dropped.
    #[must_use]
    pub fn paid_by(self, reservation: Reservation) -> Self {
        Self { encoded: reservation.attach(self.encoded), ..self }
    }
}

impl fmt::Debug for EncodedOffer {
    /// Omits the content, because it may come from a Secret.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("EncodedOffer").field("hash", &self.hash).finish_non_exhaustive()
    }
}

//! Stores a revision in an immutable Secret that is named after its fleet and its content.
//!
//! The Secret has no owner, and nothing in it depends on the fleet's UID. So a fleet that is restored, or deleted and
//! created again, finds its revisions.

use std::{
    collections::BTreeMap,
    fmt,
    io::{Read, Write},
};

use bytes::Bytes;
use flate2::{Compression, bufread::GzDecoder, write::GzEncoder};
use k8s_openapi::{ByteString, api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use kube_core::ResourceExt;
use opamp::memory::Reservation;
use opamp_operator_api::{FLEET_LABEL, agent_fleet::AgentFleet};

use super::revision::{CanonicalError, Revision, RevisionHash};

/// The type of the Secrets that hold revisions.
pub const REVISION_TYPE: &str = "opamp.dev/revision";
/// Name prefix of the Secrets that hold revisions, for all fleets.
pub const NAME_PREFIX: &str = "opamp-revision-";
/// Label that marks objects created by the operator.
pub const MANAGED_BY_LABEL: &str = "app.kubernetes.io/managed-by";
/// The value of [`MANAGED_BY_LABEL`].
pub const MANAGED_BY: &str = "opamp-operator";

/// Maximum size of all values in the Secret in bytes. The API server accepts 1,048,576; the difference is a reserve.
pub const MAX_STORED: usize = 1_000_000;
/// Maximum size of the canonical form in bytes. Limits the memory that a replica needs for one revision.
pub const MAX_CANONICAL: usize = 8 << 20;

const CONTENT_KEY: &str = "revision.json.gz";

/// Error returned when a revision is too large to be stored or served.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum TooLarge {
    /// The compressed revision does not fit into a Secret.
    #[error("the revision has {0} bytes compressed, the limit is {MAX_STORED}")]
    Compressed(usize),
    /// The uncompressed revision exceeds the limit for replicas.
    #[error("the revision has {0} bytes of content, the limit is {MAX_CANONICAL}")]
    Content(usize),
}

/// Error returned when a Secret does not hold a valid revision. No variant contains content of the Secret.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum RevisionError {
    /// The Secret has a different type.
    #[error("its type is not {REVISION_TYPE}")]
    Type,
    /// The content is missing or cannot be decompressed.
    #[error("{CONTENT_KEY} is not gzip data")]
    Compression,
    /// The decompressed content is larger than any valid revision.
    #[error("its content has more than {MAX_CANONICAL} bytes")]
    TooLarge,
    /// The decompressed content is not a revision.
    #[error(transparent)]
    Content(#[from] CanonicalError),
}

/// A compressed revision, ready to be stored.
#[derive(Clone, Eq, PartialEq)]
pub struct PackedRevision {
    hash: RevisionHash,
    compressed: Bytes,
}

impl fmt::Debug for PackedRevision {
    /// Omits the content because it may come from Secrets.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("PackedRevision").field("hash", &self.hash).finish_non_exhaustive()
    }
}

/// Returns the name of the Secret that holds a revision of a fleet. `short_hash` is the hash in the fleet's status.
#[must_use]
pub fn revision_secret_name(fleet: &str, short_hash: &str) -> String {
    format!("{NAME_PREFIX}{fleet}-{short_hash}")
}

/// Returns whether the Secret with this name holds a revision of this fleet, and not of one whose name begins alike.
#[must_use]
pub fn is_revision_of(fleet: &str, secret: &str) -> bool {
    let Some(hash) = secret.strip_prefix(&revision_secret_name(fleet, "")) else { return false };
    hash.len() == 10 && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl Revision {
    /// Compresses the canonical form. Fails if the revision is too large.
    pub fn pack(&self) -> Result<PackedRevision, TooLarge> {
        if self.size() > MAX_CANONICAL {
            return Err(TooLarge::Content(self.size()));
        }
        let canonical = self.canonical();
        if canonical.len() > MAX_CANONICAL {
            return Err(TooLarge::Content(canonical.len()));
        }
        let compressed = compress(&canonical);
        if compressed.len() > MAX_STORED {
            return Err(TooLarge::Compressed(compressed.len()));
        }
        Ok(PackedRevision { hash: RevisionHash::of(&canonical), compressed: compressed.into() })
    }

    /// Reads a Secret that was created by [`PackedRevision::to_secret`]. Also returns the hash of its content. The
    /// caller compares it with the fleet's status, so that a damaged or forged Secret is not mistaken for another
    /// revision. Limits the decompressed size, so that a malicious Secret cannot exhaust memory.
    pub fn from_secret(secret: &Secret) -> Result<(RevisionHash, Self), RevisionError> {
        let canonical = canonical_form(secret)?;
        Ok((RevisionHash::of(&canonical), Self::from_canonical(&canonical)?))
    }
}

/// Returns the canonical form in a Secret, without parsing it.
pub fn canonical_form(secret: &Secret) -> Result<Vec<u8>, RevisionError> {
    if secret.type_.as_deref() != Some(REVISION_TYPE) {
        return Err(RevisionError::Type);
    }
    let content = secret.data.as_ref().and_then(|data| data.get(CONTENT_KEY)).ok_or(RevisionError::Compression)?;
    decompress(&content.0)
}

impl PackedRevision {
    /// Returns the hash of the revision.
    #[must_use]
    pub fn hash(&self) -> RevisionHash {
        self.hash
    }

    /// Returns the compressed size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.compressed.len()
    }

    /// Keeps a reservation until the last clone is dropped.
    #[must_use]
    pub fn paid_by(self, reservation: Reservation) -> Self {
        Self { compressed: reservation.attach(self.compressed), ..self }
    }

    /// Creates the Secret in the fleet's namespace. If the API server reports a conflict on
    /// creation, the revision is already stored.
    #[must_use]
    pub fn to_secret(&self, fleet: &AgentFleet) -> Secret {
        let name = revision_secret_name(&fleet.name_any(), &self.hash.short());
        let data = BTreeMap::from([(CONTENT_KEY.into(), ByteString(self.compressed.to_vec()))]);
        Secret { immutable: Some(true), ..fleet_secret(fleet, name, REVISION_TYPE, data) }
    }
}

/// Creates a Secret of a fleet. The leader deletes it a week after the fleet.
pub(crate) fn fleet_secret(
    fleet: &AgentFleet,
    name: String,
    secret_type: &str,
    data: BTreeMap<String, ByteString>,
) -> Secret {
    Secret {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: fleet.namespace(),
            labels: Some(BTreeMap::from([
                (FLEET_LABEL.into(), fleet.name_any()),
                (MANAGED_BY_LABEL.into(), MANAGED_BY.into()),
            ])),
            ..ObjectMeta::default()
        },
        type_: Some(secret_type.into()),
        data: Some(data),
        ..Secret::default()
    }
}

fn compress(canonical: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    #[expect(clippy::expect_used, reason = "writing into a Vec does not fail")]
    encoder.write_all(canonical).and_then(|()| encoder.finish()).expect("a Vec takes every byte")
}

fn decompress(compressed: &[u8]) -> Result<Vec<u8>, RevisionError> {
    let mut canonical = Vec::new();
    let limit = u64::try_from(MAX_CANONICAL).unwrap_or(u64::MAX);
    GzDecoder::new(compressed).take(limit + 1).read_to_end(&mut canonical).map_err(|_| RevisionError::Compression)?;
    if canonical.len() > MAX_CANONICAL { Err(RevisionError::TooLarge) } else { Ok(canonical) }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use opamp_operator_api::{agent_fleet::AgentFleetSpec, remote_config::TemplateMode};
    use proptest::prelude::*;

    use super::*;
    use crate::revisions::revision::{ContentOrigin, RevisionEntry};

    fn fleet() -> AgentFleet {
        let spec: AgentFleetSpec = serde_json::from_value(serde_json::json!({"selector": {}})).unwrap();
        let mut fleet = AgentFleet::new("edge", spec);
        fleet.metadata.namespace = Some("telemetry".into());
        fleet.metadata.uid = Some("0c1d2e3f-4a5b-6c7d-8e9f-000000000000".into());
        fleet
    }

    fn revision(body: impl Into<Bytes>) -> Revision {
        crate::fixtures::revision(body, ContentOrigin::Inline, TemplateMode::Disabled)
    }

    fn stored(revision: &Revision) -> Secret {
        revision.pack().unwrap().to_secret(&fleet())
    }

    #[test]
    fn revision_secret_is_immutable_and_outlives_its_fleet() {
        let revision = revision("a: 1");
        let secret = stored(&revision);
        assert_eq!(secret.name_any(), format!("opamp-revision-edge-{}", revision.hash().short()));
        assert_eq!(secret.namespace().as_deref(), Some("telemetry"));
        assert_eq!((secret.type_.as_deref(), secret.immutable), (Some("opamp.dev/revision"), Some(true)));
        assert_eq!(secret.labels()["opamp.dev/fleet"], "edge");
        assert_eq!(secret.owner_references(), [], "the garbage collector would delete it with its fleet");
    }

    #[test]
    fn equal_revisions_create_equal_secrets() {
        assert_eq!(stored(&revision("a: 1")), stored(&revision("a: 1")));
    }

    #[test]
    fn rejects_a_tampered_revision_secret() {
        let with = |value: &[u8]| {
            let mut secret = stored(&revision("a: 1"));
            secret.data.get_or_insert_default().insert(CONTENT_KEY.into(), ByteString(value.into()));
            Revision::from_secret(&secret)
        };
        let other = revision("a: 2").pack().unwrap();
        assert_eq!(with(&other.compressed).unwrap().0, other.hash(), "it does not pass for the original");
        assert_eq!(with(b"no gzip"), Err(RevisionError::Compression));
        assert_eq!(with(&compress(&vec![b' '; MAX_CANONICAL + 1])), Err(RevisionError::TooLarge));
        let empty = Secret { data: None, ..stored(&revision("a: 1")) };
        assert_eq!(Revision::from_secret(&empty), Err(RevisionError::Compression));
        let opaque = Secret { type_: Some("Opaque".into()), ..stored(&revision("a: 1")) };
        assert_eq!(Revision::from_secret(&opaque), Err(RevisionError::Type));
    }

    #[test]
    fn rejects_a_revision_that_does_not_fit_into_a_secret() {
        // Random bytes from a linear congruential generator do not compress. Base64 adds a third, and gzip removes it
        // again.
        let noise = std::iter::successors(Some(1_u64), |state| {
            Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407))
        });
        let noise: Vec<u8> = noise.map(|state| state.to_be_bytes()[0]).take(MAX_STORED).collect();
        assert!(matches!(revision(noise).pack(), Err(TooLarge::Compressed(size)) if size > MAX_STORED));
        assert!(matches!(revision(vec![b'a'; MAX_CANONICAL + 1]).pack(), Err(TooLarge::Content(_))));
        assert!(revision(vec![b'a'; 1 << 20]).pack().is_ok(), "text compresses");
    }

    proptest! {
        #[test]
        fn revision_round_trips_through_its_secret(bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..8), name in ".{0,20}") {
            let entries = bodies.into_iter().map(|body| RevisionEntry { name: name.clone(), ..revision(body).entries.remove(0) }).collect();
            let original = Revision { entries, ..Revision::default() };
            let (hash, read) = Revision::from_secret(&stored(&original)).unwrap();
            prop_assert_eq!(hash, original.hash());
            prop_assert_eq!(read, original);
        }
    }
}

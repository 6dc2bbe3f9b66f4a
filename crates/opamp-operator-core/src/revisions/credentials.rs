//! The credentials that a fleet's connection settings refer to. The leader copies them to one Secret per fleet, and
//! every replica reads that Secret. The copy preserves the last valid values. Without it, a replica that starts after a
//! bad edit, or after the deletion of an enrollment token, would offer other settings than the running replicas.
//!
//! The keys of the Secret are digests of the references, because references can be too long for a key and too similar
//! to shorten. An annotation maps the keys to readable references. Keys of current and previous enrollment tokens begin
//! with `token-`. Agents with an issued certificate are not offered these tokens, even after the token's source
//! was deleted.
//!
//! One more key lists the texts to redact: from the credentials, and from the Secrets in the fleet's revisions. It keeps
//! the previous ones, because an agent may quote a rotated secret long after its revision is gone.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bytes::Bytes;
use k8s_openapi::{ByteString, api::core::v1::Secret};
use opamp::{memory::Reservation, offers::OfferHash};
use opamp_operator_api::{agent_fleet::AgentFleet, enrollment::ENROLLMENT_TOKEN_TYPE};

use super::{
    connection_settings::{CredentialUse, SourceReference},
    revision_secret::fleet_secret,
    secret_redactor::{MIN_SECRET_BYTES, SecretRedactor},
};

/// The type of the Secrets that hold credentials.
pub const CREDENTIALS_TYPE: &str = "opamp.dev/credentials";
/// Name prefix of the Secrets that hold credentials, for all fleets.
pub const CREDENTIALS_PREFIX: &str = "opamp-credentials-";
/// Annotation that maps the keys of the Secret to readable references.
pub const REFERENCES_ANNOTATION: &str = "opamp.dev/references";

const VALUE_KEY_PREFIX: &str = "value-";
const TOKEN_KEY_PREFIX: &str = "token-";

const REDACTED_KEY: &str = "redacted.json";

/// Maximum size of the list of texts to redact, in bytes of memory. Current credentials are in it even above this size.
/// A token needs about 200 bytes, and a private key about 15 kB.
const MAX_REDACTED_BYTES: usize = 256 << 10;

/// Maximum size of the values that one offer copies, in bytes. An offer can repeat a value hundreds of times, and a tenant
/// can edit the Secret, so the limits on the sources do not limit this.
const MAX_OFFERED_BYTES: usize = 4 << 20;

/// Error returned when the values for an offer are too large.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the values that it refers to add up to more than 4 MiB in Secret {0}; use fewer or shorter ones")]
pub struct ValuesTooLarge(String);

/// Returns the name of the Secret that holds a fleet's credentials.
#[must_use]
pub fn credentials_secret_name(fleet: &str) -> String {
    format!("{CREDENTIALS_PREFIX}{fleet}")
}

/// The kind of a credential.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CredentialKind {
    /// Any value other than an enrollment token.
    Value,
    /// A token that agents use to enroll.
    EnrollmentToken,
}

/// A value from a ConfigMap or Secret.
#[derive(Clone, Eq, PartialEq)]
pub struct Credential {
    /// The kind of the credential.
    pub kind: CredentialKind,
    /// The value, exactly as in its source. Empty for an enrollment token whose source was deleted.
    pub value: Bytes,
}

impl Credential {
    /// Wraps a value from a Secret of this type. The type is `None` for a ConfigMap.
    #[must_use]
    pub fn new(value: Bytes, secret_type: Option<&str>) -> Self {
        let is_token = secret_type == Some(ENROLLMENT_TOKEN_TYPE);
        Self { kind: if is_token { CredentialKind::EnrollmentToken } else { CredentialKind::Value }, value }
    }
}

impl fmt::Debug for Credential {
    /// Omits the value because it is secret.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Credential").field("kind", &self.kind).finish_non_exhaustive()
    }
}

/// All stored credentials of a fleet.
#[derive(Default)]
pub struct Credentials {
    owner: String,
    entries: BTreeMap<String, Credential>,
    /// The patterns of `redactor`, the newest first.
    redacted: Vec<String>,
    redactor: SecretRedactor,
    /// Sessions keep previous credentials, so the credentials themselves hold what they cost.
    _reservation: Option<Reservation>,
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        self.owner == other.owner && self.redacted == other.redacted && self.has_same_content(other)
    }
}

impl fmt::Debug for Credentials {
    /// Omits the texts to redact.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Credentials").field("entries", &self.entries).finish_non_exhaustive()
    }
}

impl Credentials {
    /// Creates the credentials of the fleet with the name `owner`.
    #[must_use]
    pub fn new(owner: &str, values: &BTreeMap<SourceReference, Credential>) -> Self {
        let entries = values.iter().map(|(reference, credential)| (digest(reference), credential.clone()));
        Self::from_entries(owner.into(), entries.collect())
    }

    /// Reads a Secret of the type [`CREDENTIALS_TYPE`]. Returns `None` if its name is not that of a fleet's
    /// credentials. Ignores unknown keys.
    #[must_use]
    pub fn from_secret(secret: &Secret) -> Option<Self> {
        let owner = secret.metadata.name.as_deref()?.strip_prefix(CREDENTIALS_PREFIX)?;
        let values = secret.data.iter().flatten().map(|(key, value)| (key.as_str(), &value.0[..]));
        Some(Self::from_data(owner, values))
    }

    /// Reads the data of the Secret that belongs to the fleet with the name `owner`.
    #[must_use]
    pub fn from_data<'a>(owner: &str, values: impl Iterator<Item = (&'a str, &'a [u8])>) -> Self {
        let values: BTreeMap<&str, &[u8]> = values.collect();
        let entries = values.iter().filter_map(|(key, value)| parse_entry(key, value)).collect();
        let redacted = values.get(REDACTED_KEY).and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default();
        Self::from_parts(owner.into(), entries, redacted)
    }

    fn from_entries(owner: String, entries: BTreeMap<String, Credential>) -> Self {
        let secrets = entries.values().map(|credential| &credential.value[..]).filter(|value| !is_public(value));
        let redacted = SecretRedactor::of_texts(secrets).patterns().map(Into::into).collect();
        Self::from_parts(owner, entries, redacted)
    }

    fn from_parts(owner: String, entries: BTreeMap<String, Credential>, mut redacted: Vec<String>) -> Self {
        // Only another writer than the operator stores such texts.
        redacted.retain(|text| text.len() >= MIN_SECRET_BYTES);
        redacted.shrink_to_fit();
        let redactor = SecretRedactor::of_patterns(redacted.iter().map(String::as_str));
        Self { owner, entries, redacted, redactor, _reservation: None }
    }

    /// Adds further texts to redact, as many as fit: those of the newest revision, then those that `previous` has.
    #[must_use]
    pub fn redacting(mut self, revision: &[String], previous: Option<&Self>) -> Self {
        let mut known: BTreeSet<String> = self.redacted.iter().cloned().collect();
        let mut bytes = self.redactor.memory_bytes();
        for text in revision.iter().chain(previous.iter().flat_map(|previous| &previous.redacted)) {
            if !known.insert(text.clone()) {
                continue;
            }
            bytes += SecretRedactor::pattern_bytes(text);
            if bytes > MAX_REDACTED_BYTES {
                break;
            }
            self.redacted.push(text.clone());
        }
        Self::from_parts(self.owner, self.entries, self.redacted)
    }

    /// Returns the memory of the credentials and their redactor in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 192;
        let values: usize = self.entries.values().map(|credential| ENTRY_BYTES + credential.value.len()).sum();
        let texts: usize = self.redacted.iter().map(|text| 2 * size_of::<String>() + text.len()).sum();
        values + texts + self.redactor.memory_bytes()
    }

    /// Keeps the reservation while the credentials exist.
    #[must_use]
    pub fn paid_by(self, reservation: Reservation) -> Self {
        Self { _reservation: Some(reservation), ..self }
    }

    /// Returns whether both have the same credentials and redact the same texts.
    #[must_use]
    pub fn has_same_content(&self, other: &Self) -> bool {
        self.entries == other.entries && self.redactor == other.redactor
    }

    /// Returns the value for a reference, unless it is empty.
    #[must_use]
    pub fn get(&self, reference: &SourceReference) -> Option<&Bytes> {
        self.credential(reference).map(|credential| &credential.value).filter(|value| !value.is_empty())
    }

    /// Checks the size of the values for these uses. Call it before an offer copies them.
    pub fn check_size<'a>(&self, uses: impl Iterator<Item = CredentialUse<'a>>) -> Result<(), ValuesTooLarge> {
        let references = uses.flat_map(|it| it.references());
        let bytes: usize = references.filter_map(|reference| self.get(&reference)).map(Bytes::len).sum();
        if bytes > MAX_OFFERED_BYTES {
            return Err(ValuesTooLarge(credentials_secret_name(&self.owner)));
        }
        Ok(())
    }

    /// Returns the credential for a reference.
    #[must_use]
    pub fn credential(&self, reference: &SourceReference) -> Option<&Credential> {
        self.entries.get(&digest(reference))
    }

    /// Returns whether a reference points to an enrollment token, or did before the token was deleted.
    #[must_use]
    pub fn is_enrollment_token(&self, reference: &SourceReference) -> bool {
        self.credential(reference).is_some_and(|credential| credential.kind == CredentialKind::EnrollmentToken)
    }

    /// Returns a redactor that removes these credentials from text.
    #[must_use]
    pub fn redactor(&self) -> &SecretRedactor {
        &self.redactor
    }

    /// Returns whether there is nothing to store.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.redacted.is_empty()
    }

    /// Adds the credentials of `other` for references that are missing here.
    #[must_use]
    pub fn with_missing_from(self, other: &Self) -> Self {
        let mut entries = other.entries.clone();
        entries.extend(self.entries);
        Self::from_entries(self.owner, entries)
    }

    /// Creates the Secret in the fleet's namespace. An annotation lists the keys of these
    /// `references`.
    #[must_use]
    pub fn to_secret(&self, fleet: &AgentFleet, references: &BTreeSet<SourceReference>) -> Secret {
        let explained =
            references.iter().map(|reference| (digest(reference), reference)).filter_map(|(digest, reference)| {
                let credential = self.entries.get(&digest)?;
                Some(format!("{}: {reference}", key(credential.kind, &digest)))
            });
        let data = self
            .entries
            .iter()
            .map(|(digest, credential)| (key(credential.kind, digest), ByteString(credential.value.to_vec())));
        let mut data: BTreeMap<_, _> = data.collect();
        if !self.redacted.is_empty() {
            data.insert(REDACTED_KEY.into(), ByteString(serde_json::json!(self.redacted).to_string().into()));
        }
        let mut secret = fleet_secret(fleet, credentials_secret_name(&self.owner), CREDENTIALS_TYPE, data);
        let explained = explained.collect::<Vec<_>>().join("\n");
        secret.metadata.annotations = Some(BTreeMap::from([(REFERENCES_ANNOTATION.into(), explained)]));
        secret
    }
}

/// Returns the texts of a revision that the Secret remembers.
#[must_use]
pub fn texts_to_remember(redactor: &SecretRedactor) -> Vec<String> {
    let mut bytes = 0;
    let fits = |text: &&str| {
        bytes += SecretRedactor::pattern_bytes(text);
        // The other half stays for previous secrets.
        bytes <= MAX_REDACTED_BYTES / 2
    };
    redactor.patterns().take_while(fits).map(Into::into).collect()
}

/// Returns whether a value contains only certificates.
fn is_public(value: &[u8]) -> bool {
    let text = String::from_utf8_lossy(value);
    text.contains("-----BEGIN CERTIFICATE-----") && !text.contains("PRIVATE KEY")
}

fn key(kind: CredentialKind, digest: &str) -> String {
    let prefix = match kind {
        CredentialKind::Value => VALUE_KEY_PREFIX,
        CredentialKind::EnrollmentToken => TOKEN_KEY_PREFIX,
    };
    format!("{prefix}{digest}")
}

fn parse_entry(key: &str, value: &[u8]) -> Option<(String, Credential)> {
    let value = Bytes::copy_from_slice(value);
    let of = |prefix, kind| key.strip_prefix(prefix).map(|digest: &str| (digest.to_owned(), kind));
    let (digest, kind) = of(VALUE_KEY_PREFIX, CredentialKind::Value)
        .or_else(|| of(TOKEN_KEY_PREFIX, CredentialKind::EnrollmentToken))?;
    Some((digest, Credential { kind, value }))
}

/// Returns the hexadecimal SHA-256 hash of a reference: its kind, name and key, separated by zero bytes. None of them
/// can contain a zero byte.
fn digest(reference: &SourceReference) -> String {
    let SourceReference { kind, name, key } = reference;
    OfferHash::of(format!("{kind}\0{name}\0{key}").as_bytes()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_core::ResourceExt as _;

    fn fleet() -> AgentFleet {
        let spec = serde_json::from_value(serde_json::json!({"selector": {}})).unwrap();
        let mut fleet = AgentFleet::new("edge", spec);
        fleet.metadata.namespace = Some("telemetry".into());
        fleet.metadata.uid = Some(UID.into());
        fleet
    }

    const UID: &str = "0c1d2e3f-4a5b-6c7d-8e9f-000000000000";

    fn header() -> SourceReference {
        SourceReference::secret("edge-token", "header")
    }

    fn password() -> SourceReference {
        SourceReference::secret("proxy", "header")
    }

    fn credentials() -> Credentials {
        let credential = |kind, value: &'static str| Credential { kind, value: value.into() };
        Credentials::new(
            "edge",
            &BTreeMap::from([
                (header(), credential(CredentialKind::EnrollmentToken, "Bearer token-canary")),
                (password(), credential(CredentialKind::Value, "Basic proxy-canary")),
            ]),
        )
    }

    fn stored() -> Secret {
        credentials().to_secret(&fleet(), &BTreeSet::from([header(), password()]))
    }

    #[test]
    fn credentials_secret_outlives_its_fleet_and_explains_its_keys() {
        let secret = stored();
        assert_eq!(secret.name_any(), "opamp-credentials-edge");
        assert_eq!(
            (secret.namespace().as_deref(), secret.type_.as_deref()),
            (Some("telemetry"), Some(CREDENTIALS_TYPE))
        );
        assert_eq!(secret.labels()["opamp.dev/fleet"], "edge");
        assert_eq!((secret.owner_references().len(), secret.immutable), (0, None));
        // SHA-256 of "Secret\0edge-token\0header".
        let digest = "219d70ebcde1e7e5bf26c4efa693f2fe3a29fa3df5e33679f5d498c7978b2d4b";
        let explained = &secret.annotations()[REFERENCES_ANNOTATION];
        assert!(explained.contains(&format!("token-{digest}: key header of Secret edge-token")), "{explained}");
        assert_eq!(explained.lines().count(), 2);
        assert!(!explained.contains("canary"));
        assert!(secret.data.is_some_and(|data| data.contains_key(&format!("token-{digest}"))));
    }

    #[test]
    fn credentials_round_trip_through_their_secret() {
        let read = Credentials::from_secret(&stored()).unwrap();
        assert_eq!(read, credentials());
        assert_eq!(read.get(&header()).map(|value| &value[..]), Some(&b"Bearer token-canary"[..]));
        assert_eq!((read.is_enrollment_token(&header()), read.is_enrollment_token(&password())), (true, false));
        assert_eq!(read.get(&SourceReference::secret("edge-token", "other")), None);
        assert_eq!(stored(), stored(), "the same values give the same bytes");
    }

    #[test]
    fn rejects_a_credentials_secret_with_another_name() {
        let mut renamed = stored();
        renamed.metadata.name = Some("edge".into());
        assert_eq!(Credentials::from_secret(&renamed), None);
        let mut strange = stored();
        strange.data = Some(BTreeMap::from([("password".into(), ByteString(b"x".to_vec()))]));
        assert!(Credentials::from_secret(&strange).unwrap().is_empty(), "keys of other forms do not count");
    }

    #[test]
    fn redactor_hides_credential_values() {
        let redacted = credentials().redactor().redact("401 for token-canary, Basic proxy-canary").into_owned();
        assert_eq!(redacted, "401 for [redacted], [redacted]");
    }

    #[test]
    fn no_value_is_ever_shown() {
        let shown = format!("{:?} {:?}", credentials(), credentials().credential(&header()));
        assert!(!shown.contains("canary") && !shown.contains("99, 97"), "{shown}");
    }
}

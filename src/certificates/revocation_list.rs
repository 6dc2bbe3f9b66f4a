//! The list of revoked certificates.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use jiff::Timestamp;
use opamp::InstanceUid;
use rcgen::{CertificateRevocationListParams, RevocationReason, RevokedCertParams, SerialNumber};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{
    ca::{AuthorityError, CertificateAuthority},
    key::KeyId,
    serial::Serial,
    x509::{saturating_add, to_offset_date_time},
};

/// How long a signed list is valid. The leader signs a new one every day.
const VALIDITY: Duration = Duration::from_secs(7 * 86_400);
/// Maximum number of entries. An entry takes about 138 bytes of a ConfigMap, which can contain 1 MiB. The rest is for the
/// signatures of previous CAs.
pub const MAX_REVOKED: usize = 7_000;

/// The part of a [`HolderId`] that depends only on the namespace.
const NAMESPACE_BYTES: usize = 3;

/// Identifies the holder of a revoked certificate: 3 bytes of a digest of the fleet's namespace, and 12 bytes of a
/// digest of the namespace and the agent's `instance_uid`. This is long enough that an attacker cannot find another
/// agent with the same id, and short because one object may contain thousands.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct HolderId([u8; 15]);

impl HolderId {
    /// Returns the id of an agent in this namespace.
    pub fn of(namespace: &str, agent: &InstanceUid) -> Self {
        let digest = Sha256::new().chain_update(namespace).chain_update([0]).chain_update(agent.as_bytes()).finalize();
        let mut id = [0; 15];
        id[..NAMESPACE_BYTES].copy_from_slice(&Sha256::digest(namespace)[..NAMESPACE_BYTES]);
        id[NAMESPACE_BYTES..].copy_from_slice(&digest[..12]);
        Self(id)
    }

    fn namespace(self) -> [u8; NAMESPACE_BYTES] {
        std::array::from_fn(|index| self.0[index])
    }

    /// Returns a serial number that no certificate has, for an entry that stands for all certificates of the holder.
    pub fn placeholder_serial(&self) -> Option<Serial> {
        Serial::from_der(&self.0)
    }
}

/// An entry of the list.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Revocation {
    /// The key of the CA that signed the certificate.
    pub issuer: KeyId,
    /// The serial number of the certificate.
    pub serial: Serial,
    /// The holder of the certificate. The entry also revokes all certificates that the holder received earlier, because
    /// some may not have expired and are in no Secret any more.
    pub holder: HolderId,
    /// When the certificate was revoked.
    pub at: Timestamp,
    /// When the certificate expires. Its entry is then removed.
    pub not_after: Timestamp,
}

/// The revoked certificates, by the key of their issuer and their serial number.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Revocations {
    entries: BTreeMap<(KeyId, Serial), Revocation>,
    /// The number of entries of each namespace.
    namespaces: HashMap<[u8; NAMESPACE_BYTES], usize>,
    /// When the certificates of each holder were last revoked.
    holders: HashMap<HolderId, Timestamp>,
}

/// A stored entry: serial number, expiry time, revocation time and holder. Times are in seconds since 1970. The format
/// is short, because one object may contain thousands of entries.
#[derive(Deserialize, Serialize)]
struct StoredEntry(String, i64, i64, String);

impl Revocations {
    /// Revokes a certificate. If it has an entry, the later times apply: the placeholder of a holder must also cover
    /// the certificates that the holder received since the last revocation.
    pub fn revoke(&mut self, revocation: Revocation) {
        let Revocation { issuer, holder, at, not_after, .. } = revocation;
        if !self.contains(&issuer, &revocation.serial) {
            *self.namespaces.entry(holder.namespace()).or_default() += 1;
        }
        let entry = self.entries.entry((issuer, revocation.serial.clone())).or_insert(revocation);
        entry.at = entry.at.max(at);
        entry.not_after = entry.not_after.max(not_after);
        self.holders.entry(holder).and_modify(|last| *last = at.max(*last)).or_insert(at);
    }

    /// Returns whether a certificate is revoked.
    pub fn contains(&self, issuer: &KeyId, serial: &Serial) -> bool {
        self.entries.contains_key(&(*issuer, serial.clone()))
    }

    /// Returns when the certificates of a holder were last revoked.
    pub fn revoked_at(&self, holder: HolderId) -> Option<Timestamp> {
        self.holders.get(&holder).copied()
    }

    /// Returns the number of revoked certificates.
    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the list takes another entry for this holder. A namespace gets at most half of what the others
    /// leave, so that it cannot block their revocations. An entry stays until its certificate expires, because it may
    /// be the only record of the revocation.
    pub fn has_room_for(&self, holder: HolderId) -> bool {
        let used = self.namespaces.get(&holder.namespace()).copied().unwrap_or_default();
        used < MAX_REVOKED.saturating_sub(self.entries.len())
    }

    /// Returns whether [`Self::remove_expired`] would make room.
    pub fn has_expired_entries(&self, now: Timestamp) -> bool {
        self.entries.values().any(|entry| entry.not_after <= now)
    }

    /// Removes the certificates that have expired.
    pub fn remove_expired(&mut self, now: Timestamp) {
        for entry in std::mem::take(self).entries.into_values() {
            if now < entry.not_after {
                self.revoke(entry);
            }
        }
    }

    /// Parses the text form.
    pub fn parse(text: &str) -> Option<Self> {
        let mut list = Self::default();
        for (issuer, entries) in serde_json::from_str::<HashMap<String, Vec<StoredEntry>>>(text).ok()? {
            let issuer = KeyId::parse(&issuer)?;
            for StoredEntry(serial, not_after, at, holder) in entries {
                let holder = HolderId(STANDARD_NO_PAD.decode(holder).ok()?.try_into().ok()?);
                let serial = Serial::from_der(&STANDARD_NO_PAD.decode(serial).ok()?)?;
                let at = Timestamp::from_second(at).ok()?;
                let not_after = Timestamp::from_second(not_after).ok()?;
                list.revoke(Revocation { issuer, serial, holder, at, not_after });
            }
        }
        Some(list)
    }

    /// Returns the text form: the entries by issuer, with serial number and holder in base64.
    pub fn to_text(&self) -> String {
        let mut stored: BTreeMap<String, Vec<StoredEntry>> = BTreeMap::new();
        for Revocation { issuer, serial, holder, at, not_after } in self.entries.values() {
            let serial = STANDARD_NO_PAD.encode(serial.as_bytes());
            let holder = STANDARD_NO_PAD.encode(holder.0);
            let entry = StoredEntry(serial, not_after.as_second(), at.as_second(), holder);
            stored.entry(issuer.to_string()).or_default().push(entry);
        }
        serde_json::json!(stored).to_string()
    }

    /// Signs one CRL in PEM for each CA, because a TLS library checks a certificate only against the list of its issuer
    /// (RFC 5280 §5). The list of the `active` CA also contains the entries of issuers whose keys are unknown. This is
    /// safe, because serial numbers have 126 random bits and do not repeat.
    pub fn sign(
        &self,
        active: &CertificateAuthority,
        retired: &[CertificateAuthority],
        number: u64,
        now: Timestamp,
    ) -> Result<String, AuthorityError> {
        let is_retired = |key: KeyId| retired.iter().any(|ca| ca.fields().key == key);
        let mut lists = self.sign_entries(active, |issuer| !is_retired(issuer), number, now)?;
        for ca in retired.iter().filter(|ca| ca.fields().is_valid_at(now)) {
            lists += &self.sign_entries(ca, |issuer| issuer == ca.fields().key, number, now)?;
        }
        Ok(lists)
    }

    fn sign_entries(
        &self,
        ca: &CertificateAuthority,
        includes: impl Fn(KeyId) -> bool,
        number: u64,
        now: Timestamp,
    ) -> Result<String, AuthorityError> {
        ca.check_dates(now)?;
        let entries = self.entries.values().filter(|entry| includes(entry.issuer));
        let revoked = |revocation: &Revocation| {
            Ok(RevokedCertParams {
                serial_number: SerialNumber::from_slice(revocation.serial.as_bytes()),
                revocation_time: to_offset_date_time(revocation.at)?,
                reason_code: Some(RevocationReason::PrivilegeWithdrawn),
                invalidity_date: None,
            })
        };
        let list = CertificateRevocationListParams {
            this_update: to_offset_date_time(now)?,
            next_update: to_offset_date_time(saturating_add(now, VALIDITY))?,
            crl_number: SerialNumber::from(number),
            issuing_distribution_point: None,
            revoked_certs: entries.map(revoked).collect::<Result<_, rcgen::Error>>()?,
            key_identifier_method: ca.key_identifier(),
        };
        Ok(list.signed_by(ca.issuer())?.pem()?)
    }
}

#[cfg(test)]
mod tests {
    use x509_parser::{extensions::ParsedExtension, prelude::FromDer as _, revocation_list::CertificateRevocationList};

    use super::*;
    use crate::certificates::tests::{at, authority, intermediate, uid};

    fn revocation(issuer: u8, seconds: i64, not_after: i64) -> Revocation {
        Revocation {
            issuer: KeyId([issuer; 32]),
            serial: Serial::random(),
            holder: HolderId::of("telemetry", &uid(1)),
            at: at(seconds),
            not_after: at(not_after),
        }
    }

    fn list(lifetimes: &[i64]) -> Revocations {
        let mut list = Revocations::default();
        for lifetime in lifetimes {
            list.revoke(revocation(7, 0, *lifetime));
        }
        list
    }

    #[test]
    fn revocation_list_round_trips_through_text() {
        let mut list = list(&[10, 20, 30]);
        list.revoke(revocation(8, 5, 60));
        assert_eq!(Revocations::parse(&list.to_text()), Some(list));
        assert_eq!(Revocations::parse("{}"), Some(Revocations::default()));
        let digits = "5e".repeat(32);
        for text in [
            String::new(),
            "[]".into(),
            r#"{"5e":[]}"#.into(),
            format!(r#"{{"{digits}":[["~",1,1,"AAAAAAAAAAAAAAAAAAAA"]]}}"#),
            format!(r#"{{"{digits}":[["AAAA",1,1,"AAAAAAAAAAAAAAAAAAAA"]]}}"#),
            format!(r#"{{"{digits}":[["abcd",1,1]]}}"#),
            format!(r#"{{"{digits}":[["abcd",1,1,"AAAA"]]}}"#),
            format!(r#"{{"{digits}":[["abcd",9223372036854775807,1,"AAAAAAAAAAAAAAAAAAAA"]]}}"#),
        ] {
            assert_eq!(Revocations::parse(&text), None, "{text}");
        }
    }

    #[test]
    fn latest_revocation_of_each_agent_is_returned() {
        let mut list = list(&[60]);
        list.revoke(revocation(7, 5, 60));
        list.revoke(revocation(8, 3, 60));
        assert_eq!([1, 2].map(|number| list.revoked_at(HolderId::of("telemetry", &uid(number)))), [Some(at(5)), None]);
        let [one, two] = [("a", 1), ("b", 1)].map(|(namespace, number)| HolderId::of(namespace, &uid(number)));
        assert!(one != two && one != HolderId::of("a", &uid(2)));
    }

    #[test]
    fn expired_certificates_are_removed_from_the_revocation_list() {
        let mut list = list(&[10, 20, 30]);
        for (seconds, left) in [(9, 3), (10, 2), (29, 1), (30, 0)] {
            list.remove_expired(at(seconds));
            assert_eq!(list.count(), left, "after {seconds} s");
        }
    }

    #[test]
    fn full_revocation_list_fits_into_one_config_map() {
        let list = list(&vec![604_800; MAX_REVOKED]);
        let retired: Vec<_> = (0..crate::certificates::pem::MAX_CERTIFICATES).map(|_| authority()).collect();
        let size = list.to_text().len() + list.sign(&authority(), &retired, 1, at(0)).unwrap().len();
        assert!(size < 1_040_000, "{size} bytes");
    }

    #[test]
    fn signed_crl_is_valid_for_other_x509_parsers() {
        let list = list(&[10, 20]);
        for (case, authority) in [("own CA", authority()), ("intermediate", intermediate(at(0)).0)] {
            let pem = list.sign(&authority, &[], 1_764_500_000, at(0)).unwrap();
            let (_, block) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap();
            assert_eq!(block.label, "X509 CRL", "{case}");
            let (_, read) = CertificateRevocationList::from_der(&block.contents).unwrap();
            let (_, issuer) = x509_parser::parse_x509_certificate(authority.certificate()).unwrap();
            read.verify_signature(issuer.public_key()).unwrap();
            assert_eq!(read.issuer().as_raw(), issuer.subject().as_raw(), "{case}");
            assert_eq!(read.next_update().unwrap().timestamp(), at(604_800).as_second(), "{case}");
            assert_eq!(read.crl_number().unwrap().to_string(), "1764500000", "{case}");
            let listed: Vec<_> =
                read.iter_revoked_certificates().map(|one| Serial::from_der(one.raw_serial())).collect();
            let expected: Vec<_> = list.entries.keys().map(|(_, serial)| Some(serial.clone())).collect();
            assert_eq!(listed, expected, "{case}");
        }
    }

    #[test]
    fn crl_repeats_the_key_identifier_of_a_provided_ca() {
        let pem = list(&[10]).sign(&intermediate(at(0)).0, &[], 1, at(0)).unwrap();
        let (_, block) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap();
        let (_, read) = CertificateRevocationList::from_der(&block.contents).unwrap();
        let identifier = read.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
            _ => None,
        });
        assert_eq!(identifier.unwrap().0, [7; 20]);
    }

    #[test]
    fn one_namespace_leaves_half_of_the_list_to_the_others() {
        let holder = |namespace| HolderId::of(namespace, &uid(1));
        assert!(list(&vec![60; MAX_REVOKED / 2 - 1]).has_room_for(holder("telemetry")));
        let full = list(&vec![60; MAX_REVOKED / 2]);
        assert!(!full.has_room_for(holder("telemetry")) && full.has_room_for(holder("bank")));
    }
}

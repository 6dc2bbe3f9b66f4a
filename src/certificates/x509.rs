//! Parses certificates from any source.

use std::time::Duration;

use jiff::Timestamp;
use time::OffsetDateTime;
use x509_parser::{
    certificate::X509Certificate,
    extensions::{GeneralName, ParsedExtension, X509Extension},
    prelude::FromDer as _,
};

use super::{key::KeyId, serial::Serial};

/// Error returned when a certificate cannot be parsed. Does not quote the certificate.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("it is not an X.509 certificate")]
pub struct MalformedCertificate;

/// The fields of a certificate that the operator uses. They cannot be trusted until the chain is verified.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CertificateFields {
    /// The serial number.
    pub serial: Serial,
    /// The id of the certificate's key.
    pub key: KeyId,
    /// SHA-256 of the issuer's name.
    pub issuer_name: KeyId,
    /// SHA-256 of the subject key identifier, if there is one (RFC 5280 §4.2.1.2).
    pub subject_key_identifier: Option<KeyId>,
    /// SHA-256 of the authority key identifier, if there is one (RFC 5280 §4.2.1.1).
    pub authority_key_identifier: Option<KeyId>,
    /// The start of the validity period.
    pub not_before: Timestamp,
    /// The end of the validity period.
    pub not_after: Timestamp,
    /// The URIs among the subject alternative names.
    pub uris: Vec<String>,
    /// Whether the certificate belongs to a CA.
    pub role: CertificateRole,
}

/// Whether a certificate belongs to a CA.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CertificateRole {
    /// The certificate belongs to a CA: `CA:TRUE`, and its key usage, if any, permits signing certificates.
    Authority,
    /// The certificate belongs to an end entity.
    EndEntity,
}

impl CertificateFields {
    /// Parses a certificate in DER.
    pub fn read(der: &[u8]) -> Result<Self, MalformedCertificate> {
        X509Certificate::from_der(der)
            .ok()
            .filter(|(rest, _)| rest.is_empty())
            .and_then(|(_, certificate)| Self::of(&certificate))
            .ok_or(MalformedCertificate)
    }

    fn of(certificate: &X509Certificate<'_>) -> Option<Self> {
        let validity = certificate.validity();
        let names = certificate.subject_alternative_name().ok()?;
        let constraints = certificate.basic_constraints().ok()?;
        let usage = certificate.key_usage().ok()?;
        let is_authority = constraints.is_some_and(|constraints| constraints.value.ca);
        let may_certify = usage.is_none_or(|usage| usage.value.key_cert_sign());
        let uri = |name: &GeneralName<'_>| match name {
            GeneralName::URI(uri) => Some((*uri).to_owned()),
            // An external enum. Other types of names are ignored.
            _ => None,
        };
        let extensions = || certificate.extensions().iter().map(X509Extension::parsed_extension);
        let subject_key = extensions().find_map(|extension| match extension {
            ParsedExtension::SubjectKeyIdentifier(identifier) => Some(identifier),
            _ => None,
        });
        let authority_key = extensions().find_map(|extension| match extension {
            ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
            _ => None,
        });
        Some(Self {
            serial: Serial::from_der(certificate.raw_serial())?,
            key: KeyId::from_spki(certificate.public_key().raw),
            issuer_name: KeyId::from_spki(certificate.issuer().as_raw()),
            subject_key_identifier: subject_key.map(|identifier| KeyId::from_spki(identifier.0)),
            authority_key_identifier: authority_key.map(|identifier| KeyId::from_spki(identifier.0)),
            not_before: Timestamp::from_second(validity.not_before.timestamp()).ok()?,
            not_after: Timestamp::from_second(validity.not_after.timestamp()).ok()?,
            uris: names.iter().flat_map(|names| &names.value.general_names).filter_map(uri).collect(),
            role: if is_authority && may_certify { CertificateRole::Authority } else { CertificateRole::EndEntity },
        })
    }

    /// Returns whether `now` is within the validity period.
    pub fn is_valid_at(&self, now: Timestamp) -> bool {
        self.not_before <= now && now < self.not_after
    }
}

/// Returns whether the key of this issuer signed this certificate. Both are in DER.
pub fn is_signed_by(certificate: &[u8], issuer: &[u8]) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
    let Ok((_, issuer)) = X509Certificate::from_der(issuer) else { return false };
    certificate.verify_signature(Some(issuer.public_key())).is_ok()
}

/// Converts a timestamp for rcgen, in whole seconds.
pub(crate) fn to_offset_date_time(moment: Timestamp) -> Result<OffsetDateTime, rcgen::Error> {
    OffsetDateTime::from_unix_timestamp(moment.as_second()).map_err(|_| rcgen::Error::Time)
}

/// Adds a duration, up to the greatest timestamp.
pub(crate) fn saturating_add(moment: Timestamp, by: Duration) -> Timestamp {
    moment.checked_add(by).unwrap_or(Timestamp::MAX)
}

/// Subtracts a duration, down to the smallest timestamp.
pub(crate) fn saturating_sub(moment: Timestamp, by: Duration) -> Timestamp {
    moment.checked_sub(by).unwrap_or(Timestamp::MIN)
}

/// Returns the time from one timestamp to another, or zero if `to` is earlier.
pub(crate) fn saturating_duration(from: Timestamp, to: Timestamp) -> Duration {
    Duration::try_from(to.duration_since(from)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_certificate_with_missing_or_extra_bytes() {
        let whole = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert.der().to_vec();
        assert!(CertificateFields::read(&whole).is_ok());
        for length in 0..whole.len() {
            assert_eq!(CertificateFields::read(&whole[..length]), Err(MalformedCertificate), "{length} bytes");
        }
        assert_eq!(CertificateFields::read(&[&whole[..], b"x"].concat()), Err(MalformedCertificate), "and more");
    }
}

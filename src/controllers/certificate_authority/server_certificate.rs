//! The certificate of the OpAMP port if the admin provides none: its Secret, and when to issue a new certificate.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use opamp_operator_api::secrets::SERVER_SECRET_NAME;

use crate::certificates::{
    CA_KEY, CERTIFICATE_KEY, PRIVATE_KEY,
    ca::{AuthorityError, BACKDATED, CertificateAuthority, SERVER_LIFETIME},
    config_maps::TrustedAuthorities,
    key::{KeyId, PrivateKey},
    pem::read_certificates,
    secret_value, tls_secret,
    x509::{CertificateFields, saturating_add, saturating_duration},
};

/// Annotation with the names in the certificate, separated by commas.
const NAMES_ANNOTATION: &str = "opamp.dev/server-names";

/// Why a new server certificate is issued.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReissueReason {
    /// There is no certificate.
    Missing,
    /// The certificate cannot be parsed, or does not match the key.
    Unusable,
    /// The certificate does not have the expected names.
    WrongNames,
    /// The CA that signed the certificate is not trusted any more.
    Untrusted,
    /// Two thirds of the certificate's lifetime have passed.
    RenewalDue,
}

/// Returns when the certificate in the Secret expires, or as an error why a new one is needed now.
pub fn check(
    secret: Option<&Secret>,
    names: &[String],
    trusted: &TrustedAuthorities,
    now: Timestamp,
) -> Result<Timestamp, ReissueReason> {
    let secret = secret.ok_or(ReissueReason::Missing)?;
    let (fields, issuer) = read(secret).ok_or(ReissueReason::Unusable)?;
    if secret.annotations().get(NAMES_ANNOTATION) != Some(&names.join(",")) {
        return Err(ReissueReason::WrongNames);
    }
    let authorities: Vec<_> = trusted.bundle.iter().filter_map(|ca| CertificateFields::read(ca).ok()).collect();
    if !authorities.iter().any(|ca| ca.key == issuer) {
        return Err(ReissueReason::Untrusted);
    }
    let CertificateFields { not_before, not_after, .. } = fields;
    let lifetime = saturating_duration(not_before, not_after).saturating_sub(BACKDATED);
    // If the certificate expires together with its CA, a new one would not last longer and would be issued again and
    // again. The CA must be replaced first. The signing CA is the first one in the bundle.
    let is_last = authorities.first().is_none_or(|ca| ca.not_after <= not_after);
    let due = if is_last { not_after } else { saturating_add(not_before, BACKDATED + lifetime * 2 / 3) };
    if now < due { Ok(not_after) } else { Err(ReissueReason::RenewalDue) }
}

/// Returns whether the certificate is so old that the CA that is about to be replaced should issue a new one. Agents
/// that know only this CA then have most of the certificate's lifetime to learn about the next CA.
pub fn should_renew_before_rotation(secret: Option<&Secret>, authority: &CertificateAuthority, now: Timestamp) -> bool {
    let Some((fields, issuer)) = secret.and_then(read) else { return false };
    let age = saturating_duration(fields.not_before, now);
    issuer == authority.fields().key && authority.fields().is_valid_at(now) && age > SERVER_LIFETIME / 30
}

/// Returns the certificate in the Secret and the key of its CA, if the certificate matches the private key.
fn read(secret: &Secret) -> Option<(CertificateFields, KeyId)> {
    let first = |key| CertificateFields::read(read_certificates(secret_value(secret, key)?).ok()?.first()?).ok();
    let key = PrivateKey::from_bytes(secret_value(secret, PRIVATE_KEY)?).id()?;
    Some((first(CERTIFICATE_KEY).filter(|fields| fields.key == key)?, first(CA_KEY)?.key))
}

/// Returns the Secret with a new certificate. `found` is the Secret that it replaces.
pub fn issue(
    found: Option<Secret>,
    names: &[String],
    authority: &CertificateAuthority,
    now: Timestamp,
) -> Result<Secret, AuthorityError> {
    let (issued, key) = authority.issue_server(names, now)?;
    let values = [(CERTIFICATE_KEY, issued.chain.as_str()), (PRIVATE_KEY, key.expose()), (CA_KEY, issued.ca.as_str())];
    let mut secret = tls_secret(found, SERVER_SECRET_NAME, &values);
    secret.annotations_mut().insert(NAMES_ANNOTATION.into(), names.join(","));
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::certificates::{
        server_names::server_names,
        tests::{at, authority},
    };

    const DAY: i64 = 86_400;

    fn trusting(authorities: &[&CertificateAuthority]) -> TrustedAuthorities {
        TrustedAuthorities {
            cluster: "c".into(),
            bundle: authorities.iter().map(|authority| authority.certificate().clone()).collect(),
            issuers: BTreeSet::new(),
        }
    }

    fn made(authority: &CertificateAuthority, names: &[String], seconds: i64) -> Secret {
        issue(None, names, authority, at(seconds)).unwrap()
    }

    #[test]
    fn server_certificate_is_replaced_when_invalid_or_due_for_renewal() {
        let (own, other) = (authority(), authority());
        let names = server_names(&[], "opamp-system");
        let more = server_names(&["opamp.example.com".into()], "opamp-system");
        let good = made(&own, &names, 0);
        let mut another_key = good.clone();
        let foreign = made(&own, &names, 0).data.unwrap();
        another_key.data.as_mut().unwrap().insert("tls.key".into(), foreign["tls.key"].clone());
        for (case, secret, names, trusted, seconds, expected) in [
            ("none", None, &names, trusting(&[&own]), 0, Err(ReissueReason::Missing)),
            ("empty", Some(Secret::default()), &names, trusting(&[&own]), 0, Err(ReissueReason::Unusable)),
            ("foreign key", Some(another_key), &names, trusting(&[&own]), 0, Err(ReissueReason::Unusable)),
            ("fresh", Some(good.clone()), &names, trusting(&[&own]), 60 * DAY - 1, Ok(())),
            ("of a previous CA", Some(good.clone()), &names, trusting(&[&other, &own]), 0, Ok(())),
            ("another name", Some(good.clone()), &more, trusting(&[&own]), 0, Err(ReissueReason::WrongNames)),
            ("CA gone", Some(good.clone()), &names, trusting(&[&other]), 0, Err(ReissueReason::Untrusted)),
            ("after two thirds", Some(good), &names, trusting(&[&own]), 60 * DAY, Err(ReissueReason::RenewalDue)),
        ] {
            let found = check(secret.as_ref(), names, &trusted, at(seconds)).map(|_| ());
            assert_eq!(found, expected, "{case}");
        }
    }

    #[test]
    fn server_certificate_that_expires_with_the_active_ca_is_not_renewed() {
        let (authority, names) = (authority(), server_names(&[], "opamp-system"));
        let end = authority.fields().not_after.as_second() - at(0).as_second();
        let secret = made(&authority, &names, end - DAY);
        assert_eq!(check(Some(&secret), &names, &trusting(&[&authority]), at(end - 60)), Ok(at(end)));
    }

    #[test]
    fn server_certificate_that_expires_with_a_previous_ca_is_renewed() {
        let (previous, names) = (authority(), server_names(&[], "opamp-system"));
        let end = previous.fields().not_after.as_second() - at(0).as_second();
        let (next, _) = CertificateAuthority::generate("c", at(end - DAY)).unwrap();
        let (secret, trusted) = (made(&previous, &names, end - DAY), trusting(&[&next, &previous]));
        let due = end - DAY + 57_600;
        for (seconds, expected) in [(due - 1, Ok(())), (due, Err(ReissueReason::RenewalDue))] {
            let found = check(Some(&secret), &names, &trusted, at(seconds)).map(|_| ());
            assert_eq!(found, expected, "two thirds of a day");
        }
    }

    #[test]
    fn old_server_certificate_is_renewed_before_ca_rotation() {
        let (own, other) = (authority(), authority());
        let secret = made(&own, &server_names(&[], "opamp-system"), 0);
        for (case, authority, seconds, expected) in
            [("fresh", &own, DAY, false), ("old", &own, 4 * DAY, true), ("of another", &other, 4 * DAY, false)]
        {
            assert_eq!(should_renew_before_rotation(Some(&secret), authority, at(seconds)), expected, "{case}");
        }
        assert!(!should_renew_before_rotation(None, &own, at(0)));
    }

    #[test]
    fn expired_ca_is_rotated_without_renewing_the_server_certificate() {
        let authority = authority();
        let secret = made(&authority, &server_names(&[], "opamp-system"), 0);
        assert!(!should_renew_before_rotation(Some(&secret), &authority, authority.fields().not_after));
    }
}

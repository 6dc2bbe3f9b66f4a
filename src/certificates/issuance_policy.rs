//! Decides when certificates are renewed.

use std::time::Duration;

use jiff::Timestamp;
use opamp::InstanceUid;
use opamp_operator_api::enrollment::CertificateSettings;
use sha2::{Digest as _, Sha256};

use super::{
    ca::BACKDATED,
    certificate_secret::{IssuedCertificateBundle, Signer, StoredCertificate},
    x509::{saturating_add, saturating_duration, saturating_sub},
};

/// How long the certificates of a fleet are valid, and how long before their expiry they are renewed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Validity {
    /// `enrollment.certificates.duration`.
    pub duration: Duration,
    /// `enrollment.certificates.renewBefore`.
    pub renew_before: Duration,
}

impl From<&CertificateSettings> for Validity {
    fn from(settings: &CertificateSettings) -> Self {
        Self { duration: settings.duration(), renew_before: settings.renew_before() }
    }
}

impl Validity {
    /// Returns when to renew a certificate: `renewBefore` its expiry, and up to a quarter of `renewBefore` earlier. The
    /// exact time depends on the agent and is always the same for it, which spreads the renewals. No certificate is
    /// renewed in the first third of its lifetime, whatever the fleet configures: the next renewal would be due at
    /// once, again and again.
    pub fn renewal_time(&self, agent: &InstanceUid, bundle: &IssuedCertificateBundle) -> Timestamp {
        let StoredCertificate { not_before, not_after, .. } = bundle.certificate;
        let issued_at = match bundle.certificate.signer {
            Signer::Operator => saturating_add(not_before, BACKDATED),
            // External issuers backdate by any amount, and some issue certificates for longer than requested.
            Signer::External => not_before.max(saturating_sub(not_after, self.duration)),
        };
        self.renewal_within(agent, issued_at, not_after)
    }

    fn renewal_within(&self, agent: &InstanceUid, issued_at: Timestamp, not_after: Timestamp) -> Timestamp {
        let window = self.renew_before.min(saturating_duration(issued_at, not_after) / 2);
        saturating_sub(not_after, window + (window / 4).mul_f64(jitter(agent)))
    }
}

/// Returns a number from 0 to 1 that depends only on the agent.
fn jitter(agent: &InstanceUid) -> f64 {
    let digest = Sha256::digest(agent.as_bytes());
    f64::from(u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])) / f64::from(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::{
        key::KeyId,
        serial::Serial,
        tests::{at, uid},
    };

    impl Default for Validity {
        fn default() -> Self {
            Self::from(&CertificateSettings::default())
        }
    }

    fn renewal(agent: &InstanceUid, duration: i64, renew_before: u64) -> i64 {
        let validity = Validity {
            duration: Duration::from_secs(duration.unsigned_abs()),
            renew_before: Duration::from_secs(renew_before),
        };
        validity.renewal_within(agent, at(0), at(duration)).as_second() - at(0).as_second()
    }

    #[test]
    fn renewal_time_assumes_backdating_only_for_operator_certificates() {
        let validity = Validity { duration: Duration::from_secs(60), renew_before: Duration::from_secs(40) };
        for (signer, not_before) in [(Signer::Operator, -300), (Signer::External, 0)] {
            let (not_before, not_after) = (at(not_before), at(60));
            let (issuer, serial) = (KeyId::from_spki(b"issuer"), Serial::from_der(&[1]).unwrap());
            let certificate = StoredCertificate { digest: [0; 32], signer, issuer, serial, not_before, not_after };
            let granted = IssuedCertificateBundle { chain: "".into(), ca: "".into(), certificate, previous: None };
            let moment = validity.renewal_time(&uid(1), &granted);
            assert!((at(22)..=at(30)).contains(&moment), "{signer:?}: {moment}");
        }
    }

    #[test]
    fn backdated_external_certificate_is_not_renewed_immediately() {
        let validity = Validity { duration: Duration::from_secs(600), renew_before: Duration::from_secs(540) };
        for (case, not_before, not_after) in [("an hour", -3_600, 600), ("not at all", 0, 600), ("longer", 0, 86_400)] {
            let certificate = StoredCertificate {
                digest: [0; 32],
                signer: Signer::External,
                issuer: KeyId::from_spki(b"issuer"),
                serial: Serial::from_der(&[1]).unwrap(),
                not_before: at(not_before),
                not_after: at(not_after),
            };
            let (chain, ca) = ("".into(), "".into());
            let granted = IssuedCertificateBundle { chain, ca, certificate, previous: None };
            let left = not_after - (validity.renewal_time(&uid(1), &granted).as_second() - at(0).as_second());
            assert!((300..=375).contains(&left), "{case}: {left} s before its end");
        }
    }

    #[test]
    fn renewal_time_is_before_expiry_and_different_for_each_agent() {
        for (case, duration, renew_before, earliest, latest) in [
            ("the default", 604_800, 201_600, 604_800 - 252_000, 604_800 - 201_600),
            ("short", 60, 20, 35, 40),
            ("longer than the lifetime", 60, 100, 22, 30),
        ] {
            let moments: Vec<_> = (0..100).map(|number| renewal(&uid(number), duration, renew_before)).collect();
            assert!(moments.iter().all(|moment| (earliest..=latest).contains(moment)), "{case}: {moments:?}");
            assert_eq!(moments[7], renewal(&uid(7), duration, renew_before), "{case}: always the same");
        }
        let mut spread: Vec<_> = (0..100).map(|number| renewal(&uid(number), 604_800, 201_600)).collect();
        spread.sort_unstable();
        spread.dedup();
        assert_eq!(spread.len(), 100, "not all at once");
    }
}

//! Verifies the client certificates of agents. One of the operator's CAs, active or previous, must have signed them
//! directly.

use std::{collections::BTreeSet, time::Duration};

use jiff::Timestamp;
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, KeyUsage, anchor_from_trusted_cert};

use super::{
    agent_name::AgentName,
    key::KeyId,
    serial::Serial,
    x509::{CertificateFields, CertificateRole},
};
use crate::api::identity::Identity;

/// `id-kp-clientAuth`, 1.3.6.1.5.5.7.3.2. A client certificate must have this extended key usage (RFC 5280 §4.2.1.12).
const CLIENT_AUTHENTICATION: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];

/// Why a client certificate is rejected. For the log only; the client does not receive the reason.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ClientCertificateError {
    /// The client sent no certificate.
    #[error("the client sent no certificate")]
    Missing,
    /// The certificate cannot be parsed.
    #[error("the certificate cannot be parsed")]
    Malformed,
    /// No trusted CA has signed the certificate, or the signature or an extension is invalid.
    #[error("no trusted CA has signed the certificate")]
    Untrusted,
    /// The certificate is a CA certificate, or is not for client authentication.
    #[error("the certificate is not a client certificate")]
    Usage,
    /// The certificate has expired.
    #[error("the certificate has expired")]
    Expired,
    /// The certificate is not valid yet.
    #[error("the certificate is not yet valid")]
    NotYetValid,
    /// The certificate does not name exactly one agent.
    #[error("the certificate does not name exactly one agent")]
    AgentName,
    /// The certificate was issued in another cluster.
    #[error("the certificate was issued in another cluster")]
    WrongCluster,
    /// The agent has connected with a newer certificate.
    #[error("the agent has already connected with a newer certificate")]
    Superseded,
    /// The certificate was revoked.
    #[error("the certificate has been revoked")]
    Revoked,
}

/// A valid client certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct VerifiedClientCertificate {
    /// The identity of its holder.
    pub identity: Identity,
    /// The key of the CA that signed the certificate.
    pub issuer: KeyId,
    /// The serial number.
    pub serial: Serial,
    /// The start of the validity period.
    pub not_before: Timestamp,
    /// The end of the validity period.
    pub not_after: Timestamp,
}

#[derive(Clone, Debug)]
struct TrustedIssuer {
    fields: CertificateFields,
    anchor: TrustAnchor<'static>,
}

/// The CAs whose client certificates are accepted.
#[derive(Clone, Debug, Default)]
pub struct ClientVerifier {
    anchors: Vec<TrustedIssuer>,
}

impl ClientVerifier {
    /// Trusts the CA certificates that have one of these keys. Ignores all others, and those that cannot be parsed.
    pub fn new(certificates: &[CertificateDer<'static>], keys: &BTreeSet<KeyId>) -> Self {
        let anchor = |certificate: &CertificateDer<'static>| {
            let fields = CertificateFields::read(certificate).ok()?;
            let is_issuer = fields.role == CertificateRole::Authority && keys.contains(&fields.key);
            let anchor = anchor_from_trusted_cert(certificate).ok().filter(|_| is_issuer)?.to_owned();
            Some(TrustedIssuer { fields, anchor })
        };
        Self { anchors: certificates.iter().filter_map(anchor).collect() }
    }

    /// Returns the keys of the CAs.
    pub fn keys(&self) -> impl Iterator<Item = KeyId> {
        self.anchors.iter().map(|anchor| anchor.fields.key)
    }

    /// Verifies a certificate whose key the client has proved to own in the TLS handshake. One of the CAs must have
    /// signed it directly, both must be within their validity periods, and it must be for client authentication and
    /// name exactly one agent of this cluster. Ignores all other certificates that the client has sent, because no CA
    /// below the operator's CAs can name agents.
    pub fn identify(
        &self,
        certificate: &CertificateDer<'_>,
        cluster: &str,
        now: Timestamp,
    ) -> Result<VerifiedClientCertificate, ClientCertificateError> {
        let fields = CertificateFields::read(certificate).map_err(|_| ClientCertificateError::Malformed)?;
        let issuer = self.issuer(certificate, now)?;
        // webpki accepts the certificate until the end of the second in which it expires. Without this check, the
        // operator would accept the client and disconnect it at once.
        if fields.not_after <= now {
            return Err(ClientCertificateError::Expired);
        }
        let Ok([name]) = <[String; 1]>::try_from(fields.uris) else { return Err(ClientCertificateError::AgentName) };
        let name = AgentName::parse(&name).ok_or(ClientCertificateError::AgentName)?;
        if name.cluster != cluster {
            return Err(ClientCertificateError::WrongCluster);
        }
        let CertificateFields { serial, not_before, not_after, .. } = fields;
        Ok(VerifiedClientCertificate { identity: name.identity(), issuer, serial, not_before, not_after })
    }

    fn issuer(&self, certificate: &CertificateDer<'_>, now: Timestamp) -> Result<KeyId, ClientCertificateError> {
        let seconds = u64::try_from(now.as_second()).unwrap_or_default();
        let time = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let certificate = EndEntityCert::try_from(certificate).map_err(|_| ClientCertificateError::Malformed)?;
        // webpki ignores the validity periods of trust anchors, so expired CAs are skipped here. Each CA is tried
        // separately, to learn which of them has signed.
        let mut last = ClientCertificateError::Untrusted;
        for TrustedIssuer { fields, anchor } in self.anchors.iter().filter(|anchor| anchor.fields.is_valid_at(now)) {
            let anchors = std::slice::from_ref(anchor);
            let usage = KeyUsage::required(CLIENT_AUTHENTICATION);
            match certificate.verify_for_usage(ALL_VERIFICATION_ALGS, anchors, &[], time, usage, None, None) {
                Ok(_) => return Ok(fields.key),
                Err(webpki::Error::UnknownIssuer) => {}
                Err(webpki::Error::CertExpired { .. }) => last = ClientCertificateError::Expired,
                Err(webpki::Error::CertNotValidYet { .. }) => last = ClientCertificateError::NotYetValid,
                Err(webpki::Error::RequiredEkuNotFoundContext(_) | webpki::Error::CaUsedAsEndEntity) => {
                    last = ClientCertificateError::Usage;
                }
                // An external enum with a variant for each error in the encoding or the path.
                Err(_) => last = ClientCertificateError::Untrusted,
            }
        }
        Err(last)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType};

    use super::*;
    use crate::certificates::{
        ca::CertificateAuthority,
        pem::read_certificates,
        server_names::server_names,
        tests::{at, authority, intermediate, issue, name},
        x509::to_offset_date_time,
    };

    fn leaf(chain: &str) -> CertificateDer<'static> {
        read_certificates(chain.as_bytes()).unwrap().remove(0)
    }

    fn anchors(authorities: &[&CertificateAuthority]) -> ClientVerifier {
        let certificates: Vec<_> = authorities.iter().map(|authority| authority.certificate().clone()).collect();
        ClientVerifier::new(&certificates, &authorities.iter().map(|authority| authority.fields().key).collect())
    }

    /// Returns a certificate of agent 1 that this CA would never issue.
    fn forged(
        authority: &CertificateAuthority,
        change: impl FnOnce(&mut CertificateParams),
    ) -> CertificateDer<'static> {
        let mut parameters = CertificateParams::default();
        (parameters.not_before, parameters.not_after) =
            (to_offset_date_time(at(0)).unwrap(), to_offset_date_time(at(60)).unwrap());
        parameters.subject_alt_names = vec![SanType::URI(name(1).to_string().try_into().unwrap())];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        change(&mut parameters);
        parameters.signed_by(&KeyPair::generate().unwrap(), authority.issuer()).unwrap().der().clone()
    }

    #[test]
    fn issued_certificate_identifies_its_agent() {
        let authority = authority();
        let issued = issue(&authority, 0).unwrap();
        let found = anchors(&[&authority]).identify(&leaf(&issued.chain), "c", at(0)).unwrap();
        let expected = VerifiedClientCertificate {
            identity: name(1).identity(),
            issuer: authority.fields().key,
            serial: issued.serial,
            not_before: at(-300),
            not_after: issued.not_after,
        };
        assert_eq!(found, expected);
    }

    #[test]
    fn rejects_expired_and_not_yet_valid_client_certificates() {
        let authority = authority();
        let certificate = leaf(&issue(&authority, 0).unwrap().chain);
        for (seconds, expected) in [
            (-301, ClientCertificateError::Untrusted),
            (604_801, ClientCertificateError::Expired),
            (400_000_000, ClientCertificateError::Untrusted),
        ] {
            let found = anchors(&[&authority]).identify(&certificate, "c", at(seconds));
            assert_eq!(found.unwrap_err(), expected, "{seconds} s after its issue");
        }
        let early = forged(&authority, |parameters| parameters.not_before = to_offset_date_time(at(30)).unwrap());
        assert_eq!(
            anchors(&[&authority]).identify(&early, "c", at(29)).unwrap_err(),
            ClientCertificateError::NotYetValid
        );
    }

    #[test]
    fn certificates_of_a_previous_ca_are_valid_while_it_is_trusted() {
        let (former, active) = (authority(), authority());
        let certificate = leaf(&issue(&former, 0).unwrap().chain);
        let found = anchors(&[&active, &former]).identify(&certificate, "c", at(0)).unwrap();
        assert_eq!(found.issuer, former.fields().key);
        assert_eq!(
            anchors(&[&active]).identify(&certificate, "c", at(0)).unwrap_err(),
            ClientCertificateError::Untrusted
        );
    }

    #[test]
    fn rejects_client_certificates_of_another_intermediate_ca() {
        let (active, root) = intermediate(at(0));
        let (sister, _) = intermediate(at(0));
        let certificate = leaf(&issue(&sister, 0).unwrap().chain);
        assert!(anchors(&[&active]).identify(&leaf(&issue(&active, 0).unwrap().chain), "c", at(0)).is_ok());
        let error = anchors(&[&active]).identify(&certificate, "c", at(0)).unwrap_err();
        assert_eq!(error, ClientCertificateError::Untrusted);
        assert_ne!(&root, active.certificate());
    }

    #[test]
    fn rejects_client_certificates_that_the_operator_ca_never_issues() {
        let authority = authority();
        let trusted = anchors(&[&authority]);
        let uri = |text: &str| vec![SanType::URI(text.to_owned().try_into().unwrap())];
        let own = name(1).to_string();
        let mut broken = leaf(&issue(&authority, 0).unwrap().chain).to_vec();
        *broken.last_mut().unwrap() ^= 1;
        let (server, _) = authority.issue_server(&server_names(&[], "opamp-system"), at(0)).unwrap();
        let self_signed = {
            let mut parameters = CertificateParams::default();
            parameters.subject_alt_names = uri(&own);
            parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            parameters.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
        };
        for (case, certificate, expected) in [
            (
                "of a foreign CA",
                leaf(&issue(&super::super::tests::authority(), 0).unwrap().chain),
                ClientCertificateError::Untrusted,
            ),
            ("self-signed", self_signed, ClientCertificateError::Untrusted),
            ("the CA itself", authority.certificate().clone(), ClientCertificateError::Usage),
            ("the server's", leaf(&server.chain), ClientCertificateError::Usage),
            ("signature broken", broken.into(), ClientCertificateError::Untrusted),
            ("no certificate", vec![0x30, 0].into(), ClientCertificateError::Malformed),
            ("no usage", forged(&authority, |it| it.extended_key_usages.clear()), ClientCertificateError::Usage),
            (
                "for servers",
                forged(&authority, |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]),
                ClientCertificateError::Usage,
            ),
            (
                "CA:TRUE",
                forged(&authority, |it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)),
                ClientCertificateError::Usage,
            ),
            ("no name", forged(&authority, |it| it.subject_alt_names.clear()), ClientCertificateError::AgentName),
            (
                "two names",
                forged(&authority, |it| it.subject_alt_names.extend(uri(&name(2).to_string()))),
                ClientCertificateError::AgentName,
            ),
            (
                "another scheme",
                forged(&authority, |it| it.subject_alt_names = uri("spiffe://c/x")),
                ClientCertificateError::AgentName,
            ),
            (
                "another cluster",
                forged(&authority, |it| it.subject_alt_names = uri(&own.replace("opamp://c/", "opamp://d/"))),
                ClientCertificateError::WrongCluster,
            ),
        ] {
            assert_eq!(trusted.identify(&certificate, "c", at(0)).unwrap_err(), expected, "{case}");
        }
    }
}

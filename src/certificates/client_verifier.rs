//! Verifies the client certificates of agents. One of the operator's CAs, active or previous, must have signed them
//! directly.

use std::collections::BTreeSet;

use jiff::Timestamp;
use opamp_operator_api::identity::Identity;
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{ALL_VERIFICATION_ALGS, Cert, EndEntityCert, Error, KeyUsage, anchor_from_trusted_cert};

use super::{
    agent_name::AgentName,
    key::KeyId,
    serial::Serial,
    x509::{CertificateFields, CertificateRole, saturating_duration},
};

/// `id-kp-clientAuth`, 1.3.6.1.5.5.7.3.2. A client certificate must have this extended key usage (RFC 5280 §4.2.1.12).
const CLIENT_AUTHENTICATION: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];

/// Why a client certificate is rejected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ClientCertificateError {
    /// Fleets of several namespaces have an equal right to the CA.
    Ambiguous,
    /// The certificate cannot be parsed.
    Malformed,
    /// No trusted CA has signed the certificate, or the signature or an extension is invalid.
    Untrusted,
    /// The certificate is a CA certificate, or is not for client authentication.
    Usage,
    /// The certificate has expired.
    Expired,
    /// The certificate is not valid yet.
    NotYetValid,
    /// The certificate does not name exactly one agent.
    AgentName,
    /// The certificate was issued in another cluster.
    WrongCluster,
    /// The agent has connected with a newer certificate.
    Superseded,
    /// The certificate was revoked.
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

/// A CA whose client certificates are accepted.
#[derive(Clone, Debug)]
pub struct TrustedIssuer {
    /// The fields of its certificate.
    pub fields: CertificateFields,
    /// Its name and key.
    pub anchor: TrustAnchor<'static>,
}

impl TrustedIssuer {
    /// Parses a certificate. Returns `None` unless it belongs to a CA.
    pub fn read(certificate: &CertificateDer<'_>) -> Option<Self> {
        let fields =
            CertificateFields::read(certificate).ok().filter(|fields| fields.role == CertificateRole::Authority)?;
        Some(Self { fields, anchor: anchor_from_trusted_cert(certificate).ok()?.to_owned() })
    }

    /// Verifies the path from the first certificate of a chain to this CA. Returns when the path expires.
    pub fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        usage: KeyUsage,
        now: Timestamp,
    ) -> Result<Timestamp, ClientCertificateError> {
        // webpki ignores the validity periods of trust anchors.
        if !self.fields.is_valid_at(now) {
            return Err(Error::UnknownIssuer.into());
        }
        let (first, others) = chain.split_first().ok_or(Error::UnknownIssuer)?;
        let certificate = EndEntityCert::try_from(first).map_err(|_| ClientCertificateError::Malformed)?;
        let time = UnixTime::since_unix_epoch(saturating_duration(Timestamp::UNIX_EPOCH, now));
        let anchors = std::slice::from_ref(&self.anchor);
        let path = certificate.verify_for_usage(ALL_VERIFICATION_ALGS, anchors, others, time, usage, None, None)?;
        let path = path.intermediate_certificates().map(Cert::der).chain([certificate.der()]);
        let ends = path.filter_map(|der| CertificateFields::read(&der).ok()).map(|fields| fields.not_after);
        // webpki accepts a certificate until the end of the second in which it expires. Without this check, the
        // operator would accept the client and disconnect it at once.
        let expires = ends.fold(self.fields.not_after, Timestamp::min);
        if now < expires { Ok(expires) } else { Err(ClientCertificateError::Expired) }
    }
}

impl From<Error> for ClientCertificateError {
    fn from(error: Error) -> Self {
        match error {
            Error::CertExpired { .. } => Self::Expired,
            Error::CertNotValidYet { .. } => Self::NotYetValid,
            Error::RequiredEkuNotFoundContext(_) | Error::CaUsedAsEndEntity => Self::Usage,
            // An external enum with a variant for each error in the encoding or the path.
            _ => Self::Untrusted,
        }
    }
}

/// The CAs whose client certificates are accepted.
#[derive(Clone, Debug, Default)]
pub struct ClientVerifier {
    anchors: Vec<TrustedIssuer>,
}

impl ClientVerifier {
    /// Trusts the CA certificates that have one of these keys. Ignores all others, and those that cannot be parsed.
    pub fn new(certificates: &[CertificateDer<'static>], keys: &BTreeSet<KeyId>) -> Self {
        let anchors = certificates.iter().filter_map(TrustedIssuer::read);
        Self { anchors: anchors.filter(|anchor| keys.contains(&anchor.fields.key)).collect() }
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
        let Ok([name]) = <[String; 1]>::try_from(fields.uris) else { return Err(ClientCertificateError::AgentName) };
        let name = AgentName::parse(&name).ok_or(ClientCertificateError::AgentName)?;
        if name.cluster != cluster {
            return Err(ClientCertificateError::WrongCluster);
        }
        let CertificateFields { serial, not_before, not_after, .. } = fields;
        Ok(VerifiedClientCertificate { identity: name.identity(), issuer, serial, not_before, not_after })
    }

    /// Returns the key of the CA that has signed the certificate.
    fn issuer(&self, certificate: &CertificateDer<'_>, now: Timestamp) -> Result<KeyId, ClientCertificateError> {
        let mut last = ClientCertificateError::Untrusted;
        for anchor in &self.anchors {
            match anchor.verify(std::slice::from_ref(certificate), KeyUsage::required(CLIENT_AUTHENTICATION), now) {
                Ok(_) => return Ok(anchor.fields.key),
                Err(ClientCertificateError::Untrusted) => {}
                Err(error) => last = error,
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
        let (previous, active) = (authority(), authority());
        let certificate = leaf(&issue(&previous, 0).unwrap().chain);
        let found = anchors(&[&active, &previous]).identify(&certificate, "c", at(0)).unwrap();
        assert_eq!(found.issuer, previous.fields().key);
        assert_eq!(
            anchors(&[&active]).identify(&certificate, "c", at(0)).unwrap_err(),
            ClientCertificateError::Untrusted
        );
    }

    #[test]
    fn rejects_client_certificates_of_another_intermediate_ca() {
        let (active, root) = intermediate(at(0));
        let (unstored, _) = intermediate(at(0));
        let certificate = leaf(&issue(&unstored, 0).unwrap().chain);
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
        ] {
            assert_eq!(trusted.identify(&certificate, "c", at(0)).unwrap_err(), expected, "{case}");
        }
    }

    #[test]
    fn rejects_client_certificates_that_do_not_name_one_agent_of_this_cluster() {
        let authority = authority();
        let uri = |text: &str| vec![SanType::URI(text.to_owned().try_into().unwrap())];
        let own = name(1).to_string();
        for (case, certificate, expected) in [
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
            assert_eq!(anchors(&[&authority]).identify(&certificate, "c", at(0)).unwrap_err(), expected, "{case}");
        }
    }
}

//! Certificate authorities for tests, the certificates that they issue, and the trust in them.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use jiff::Timestamp;
use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    SerialNumber, date_time_ymd,
};
use rustls::{
    ClientConfig, RootCertStore, SupportedProtocolVersion,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime},
    version::{TLS12, TLS13},
};
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

use crate::{CertificateFault, ClientCertificates, ServerCertificate};

/// The host name of the server.
pub const NAME: &str = "opamp.example.com";

/// A certificate authority.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its private key.
pub struct Issued {
    pub certificate: Certificate,
    pub key: KeyPair,
}

impl Authority {
    pub fn new(name: &str) -> Self {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(parameters, KeyPair::generate().unwrap()).unwrap())
    }

    pub fn certificate(&self) -> CertificateDer<'static> {
        self.0.der().clone()
    }

    fn issue(&self, change: impl FnOnce(&mut CertificateParams)) -> Issued {
        let mut parameters = CertificateParams::new([NAME.to_owned()]).unwrap();
        change(&mut parameters);
        let key = KeyPair::generate().unwrap();
        Issued { certificate: parameters.signed_by(&key, &self.0).unwrap(), key }
    }

    /// Issues a server certificate for [`NAME`].
    pub fn for_server(&self) -> Issued {
        self.issue(|parameters| parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth))
    }

    /// Issues a client certificate with this serial number.
    pub fn for_client(&self, serial: u64) -> Issued {
        self.issue(|parameters| {
            parameters.serial_number = Some(SerialNumber::from(serial));
            parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        })
    }

    /// Issues a client certificate that has expired.
    pub fn expired(&self) -> Issued {
        self.issue(|parameters| {
            parameters.not_before = date_time_ymd(2020, 1, 1);
            parameters.not_after = date_time_ymd(2021, 1, 1);
            parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        })
    }

    /// Returns the configuration of a client that trusts the servers of this authority.
    pub fn client(&self, version: &'static SupportedProtocolVersion, own: Option<&Issued>) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(roots);
        let mut config = match own {
            Some(own) => builder.with_client_auth_cert(vec![own.certificate.der().clone()], own.private_key()).unwrap(),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config
    }
}

/// Returns both supported TLS versions.
pub fn versions() -> [&'static SupportedProtocolVersion; 2] {
    [&TLS12, &TLS13]
}

impl Issued {
    pub fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::try_from(self.key.serialize_der()).unwrap()
    }

    /// Makes a server present this certificate.
    pub fn show(&self, server_certificate: &ServerCertificate) {
        let (certificate, key) = (self.certificate.pem(), self.key.serialize_pem());
        server_certificate.replace(certificate.as_bytes(), key.as_bytes(), None, Timestamp::now()).unwrap();
    }
}

/// Trusts one authority. Tests can replace the authority and revoke single certificates.
#[derive(Debug)]
pub struct Trust {
    roots: Mutex<CertificateDer<'static>>,
    pub revoked: Mutex<Vec<u8>>,
    /// The number of verifications.
    pub asked: AtomicUsize,
    /// The addresses of the clients.
    pub remotes: Mutex<BTreeSet<SocketAddr>>,
}

impl Trust {
    pub fn in_certificates_of(authority: &Authority) -> Arc<Self> {
        Arc::new(Self {
            roots: Mutex::new(authority.certificate()),
            revoked: Mutex::default(),
            asked: AtomicUsize::default(),
            remotes: Mutex::default(),
        })
    }

    pub fn move_to(&self, authority: &Authority) {
        *self.roots.lock() = authority.certificate();
    }
}

impl ClientCertificates for Trust {
    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        remote: SocketAddr,
        now: UnixTime,
    ) -> Result<(), CertificateFault> {
        self.remotes.lock().insert(remote);
        self.asked.fetch_add(1, Ordering::Relaxed);
        let root = self.roots.lock().clone();
        let anchors = [anchor_from_trusted_cert(&root).unwrap()];
        let certificate = EndEntityCert::try_from(end_entity).map_err(|error| CertificateFault::from(&error))?;
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
        certificate
            .verify_for_usage(algorithms, &anchors, intermediates, now, KeyUsage::client_auth(), None, None)
            .map_err(|error| CertificateFault::from(&error))?;
        if self.revoked.lock().as_slice() == certificate.serial() {
            return Err(CertificateFault::Revoked);
        }
        Ok(())
    }
}

//! A certificate authority.

use std::time::{Duration, SystemTime};

use opamp::messages::TlsCertificate;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, CertifiedIssuer, DnType, IsCa, KeyPair,
};

pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    /// No renewal is due during a test.
    pub const LIFETIME: Duration = Duration::from_secs(60 * 60);

    pub fn new() -> Self {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.distinguished_name.push(DnType::CommonName, "authority");
        Self(CertifiedIssuer::self_signed(parameters, KeyPair::generate().unwrap()).unwrap())
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Returns a certificate and its key, for a host or a client.
    pub fn issue(&self, name: &str) -> TlsCertificate {
        let key = KeyPair::generate().unwrap();
        let mut parameters = CertificateParams::new([name.to_owned()]).unwrap();
        parameters.distinguished_name.push(DnType::CommonName, name);
        let cert = parameters.signed_by(&key, &self.0).unwrap().pem().into();
        TlsCertificate { cert, private_key: key.serialize_pem().into(), ..TlsCertificate::default() }
    }

    /// Answers a request with a certificate that is valid for this time.
    pub fn sign(&self, request: &[u8], lifetime: Duration) -> TlsCertificate {
        let mut request = CertificateSigningRequestParams::from_pem(str::from_utf8(request).unwrap()).unwrap();
        let now = SystemTime::now();
        request.params.not_before = now.into();
        request.params.not_after = (now + lifetime).into();
        TlsCertificate { cert: request.signed_by(&self.0).unwrap().pem().into(), ..TlsCertificate::default() }
    }
}

//! Turns TLS settings into a configuration for rustls.

use std::sync::Arc;

use opamp::{
    client::ServerSettings,
    messages::{TlsCertificate, TlsConnectionSettings},
};
use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme, SupportedProtocolVersion,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    server::ParsedCertificate,
    version::{TLS12, TLS13},
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _};

use crate::request::SetupError;

pub(crate) fn config(settings: &ServerSettings) -> Result<ClientConfig, SetupError> {
    let provider = provider(&settings.tls.cipher_suites)?;
    let name = settings.server_name.clone().map(ServerName::try_from).transpose();
    let verifier = Verifier {
        trust: trust(settings)?,
        name: name.map_err(|_| invalid("the server's name is not a host name"))?,
        algorithms: provider.signature_verification_algorithms,
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&versions(&settings.tls)?)
        .map_err(|_| invalid("no version of TLS and no cipher suite is left"))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let Some(certificate) = &settings.certificate else { return Ok(builder.with_no_client_auth()) };
    let (chain, key) = identity(certificate)?;
    builder.with_client_auth_cert(chain, key).map_err(|error| invalid(format!("the client certificate: {error}")))
}

fn invalid(reason: impl Into<String>) -> SetupError {
    SetupError::Tls(reason.into())
}

/// As in Go, the list restricts only TLS 1.2.
fn provider(cipher_suites: &[String]) -> Result<CryptoProvider, SetupError> {
    let mut provider = aws_lc_rs::default_provider();
    if cipher_suites.is_empty() {
        return Ok(provider);
    }
    let is_listed = |name: &str| cipher_suites.iter().any(|listed| listed == name);
    provider.cipher_suites.retain(|suite| suite.tls13().is_some() || suite.suite().as_str().is_some_and(is_listed));
    if provider.cipher_suites.iter().all(|suite| suite.tls13().is_some()) {
        return Err(invalid("none of the cipher suites is supported; use one with ECDHE and GCM or CHACHA20"));
    }
    Ok(provider)
}

fn versions(tls: &TlsConnectionSettings) -> Result<Vec<&'static SupportedProtocolVersion>, SetupError> {
    let minor = |text: &str, default: u8| match text.trim_start_matches("TLSv") {
        "" => Ok(default),
        "1.0" => Ok(0),
        "1.1" => Ok(1),
        "1.2" => Ok(2),
        "1.3" => Ok(3),
        _ => Err(invalid("a version must be 1.2 or 1.3")),
    };
    let allowed = minor(&tls.min_version, 2)?..=minor(&tls.max_version, 3)?;
    let known = [(2, &TLS12), (3, &TLS13)];
    Ok(known.into_iter().filter(|(minor, _)| allowed.contains(minor)).map(|(_, version)| version).collect())
}

fn trust(settings: &ServerSettings) -> Result<Trust, SetupError> {
    let tls = &settings.tls;
    if tls.insecure_skip_verify {
        return Ok(Trust::Anyone);
    }
    let mut roots = RootCertStore::empty();
    let has_own = !tls.ca_pem_contents.is_empty();
    if has_own {
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(tls.ca_pem_contents.as_bytes()).flatten());
        if roots.is_empty() {
            return Err(invalid("the CAs contain no certificate in PEM"));
        }
    }
    // Reading them takes milliseconds and a megabyte, which a connection without TLS does not need.
    let has_tls_proxy = settings.proxy.as_ref().is_some_and(|proxy| proxy.url.starts_with("https://"));
    let uses_tls = settings.is_secure() || has_tls_proxy;
    if uses_tls && (!has_own || tls.include_system_ca_certs_pool) {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    Ok(Trust::Authorities(roots))
}

fn identity(
    certificate: &TlsCertificate,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), SetupError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&certificate.cert).collect();
    let chain = chain.map_err(|_| invalid("the client certificate is not in PEM"))?;
    let key = PrivateKeyDer::from_pem_slice(&certificate.private_key);
    Ok((chain, key.map_err(|_| invalid("the private key is not in PEM"))?))
}

#[derive(Debug)]
enum Trust {
    Authorities(RootCertStore),
    Anyone,
}

/// The checks of rustls' own verifier, which can neither take another name nor skip the chain.
#[derive(Debug)]
struct Verifier {
    trust: Trust,
    name: Option<ServerName<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Trust::Authorities(roots) = &self.trust else { return Ok(ServerCertVerified::assertion()) };
        let certificate = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&certificate, roots, intermediates, now, self.algorithms.all)?;
        verify_server_name(&certificate, self.name.as_ref().unwrap_or(host))?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

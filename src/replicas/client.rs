//! Sends requests to other replicas.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response, request};
use http_body_util::Full;
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use opamp_server::ServerCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::{
        ResolvesClientCert,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    sign::CertifiedKey,
    version::TLS13,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tower::{Service, ServiceExt as _, util::BoxCloneSyncService};

use super::certificate::ReplicaCertificate;

/// Replicas are in the same cluster. The address of one that has failed may not answer at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The HTTP client for the other replicas. Clones share their connections.
#[derive(Clone)]
pub struct ReplicaClient(BoxCloneSyncService<Request<Full<Bytes>>, Response<Body>, anyhow::Error>);

impl ReplicaClient {
    /// Creates a client for the replicas that have this certificate.
    pub fn new(certificate: &ReplicaCertificate) -> Result<Self, rustls::Error> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let same = Arc::new(SameCertificate(Arc::clone(&certificate.0), provider.signature_verification_algorithms));
        let tls = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&same) as _)
            .with_client_cert_resolver(same);
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let mut builder = legacy::Client::builder(TokioExecutor::new());
        let client = builder.pool_timer(TokioTimer::new()).build(HttpsConnector::from((tcp, tls)));
        Ok(Self::over(client.map_response(|response| response.map(Body::new)).map_err(anyhow::Error::from)))
    }

    /// Creates a client that hands its requests to a service.
    pub fn over<S>(service: S) -> Self
    where
        S: Service<Request<Full<Bytes>>, Response = Response<Body>, Error = anyhow::Error, Future: Send>,
        S: Clone + Send + Sync + 'static,
    {
        Self(BoxCloneSyncService::new(service))
    }

    /// Sends a request for this path and query. The caller limits the time.
    pub async fn send(
        &self,
        replica: SocketAddr,
        path: &str,
        head: request::Builder,
        body: Bytes,
    ) -> anyhow::Result<Response<Body>> {
        let request = head.uri(format!("https://{replica}{path}")).body(Full::new(body))?;
        self.0.clone().oneshot(request).await
    }
}

/// Presents the certificate of the replicas, and accepts only a server that has it, too.
#[derive(Debug)]
struct SameCertificate(Arc<ServerCertificate>, WebPkiSupportedAlgorithms);

impl ServerCertVerifier for SameCertificate {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verified = self.0.is_current(certificate).then(ServerCertVerified::assertion);
        verified.ok_or_else(|| CertificateError::ApplicationVerificationFailure.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.1)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.1)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.1.supported_schemes()
    }
}

impl ResolvesClientCert for SameCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.certified_key()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

//! Forwards a request to the replica that serves its agent. That replica checks the client's token again, so replicas
//! need no credentials for each other.

use std::{net::SocketAddr, sync::Arc};

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use http::{Request, Response, header::AUTHORIZATION, request::Parts};
use http_body_util::Full;
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;
use opamp_server::ServerCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::cloud_event;
use crate::kubernetes::{describe, leases::heartbeat::replica_annotation};

/// Annotation of a Lease with the address at which the replica accepts custom messages.
pub const ADDRESS_ANNOTATION: &str = "opamp.dev/messages-address";
/// Marks a forwarded request. No replica forwards it again.
pub(super) const FORWARDED: &str = "opamp-forwarded";

/// The HTTP client for the other replicas.
pub struct ReplicaClient {
    leases: Api<Lease>,
    scheme: &'static str,
    pool: legacy::Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
}

impl ReplicaClient {
    /// Creates a client for replicas that have this certificate. `None`: they serve plain text.
    pub fn new(leases: Api<Lease>, certificate: Option<Arc<ServerCertificate>>) -> Result<Self, rustls::Error> {
        let scheme = if certificate.is_some() { "https" } else { "http" };
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = SameCertificate(certificate.unwrap_or_default(), provider.signature_verification_algorithms);
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let pool = legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .build(HttpsConnector::from((tcp, tls)));
        Ok(Self { leases, scheme, pool })
    }

    pub(super) async fn forward(
        &self,
        replica: &str,
        head: &Parts,
        data: Bytes,
    ) -> anyhow::Result<Response<Full<Bytes>>> {
        let address = replica_annotation(&self.leases, replica, ADDRESS_ANNOTATION).await;
        let address = address.map_err(|error| anyhow!(describe(&error)))?.and_then(|it| it.parse::<SocketAddr>().ok());
        let address = address.context("it has stopped, or has no address for custom messages")?;
        let mut request =
            Request::post(format!("{}://{address}{}", self.scheme, head.uri.path())).header(FORWARDED, "1");
        for name in [AUTHORIZATION.as_str(), cloud_event::SUBJECT, cloud_event::TYPE] {
            if let Some(value) = head.headers.get(name) {
                request = request.header(name, value);
            }
        }
        let (head, body) = self.pool.request(request.body(Full::new(data))?).await?.into_parts();
        let body = cloud_event::read_data(body).await.context("its response is incomplete")?;
        Ok(Response::from_parts(head, Full::new(body)))
    }
}

/// Accepts only a server with the certificate and key of this replica. The usual check is impossible: the certificate
/// does not name the addresses of pods, and its CA may be unknown.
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

//! The HTTP client for one sink. It follows no redirects and uses no proxy.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, header, uri::Scheme};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_rustls::{ConfigBuilderExt as _, HttpsConnector};
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{Api, Client};
use opamp_operator_api::{
    connection_settings::CaSource, custom_capability::SinkSpec, remote_config::KeyReference, secrets::check_secret,
};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};

use super::sink_hosts::{HostPattern, resolve};
use crate::kubernetes::describe;

/// How long an unused connection stays open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for reading a Secret or ConfigMap. It leaves time for a request with the previous values.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a header's value from a Secret in bytes. The API server has the same limit for a literal value.
const MAX_HEADER_BYTES: usize = 8 << 10;
/// Maximum size of the CA certificates in bytes. The bundle of a Linux distribution fits.
const MAX_CA_BYTES: usize = 256 << 10;
/// hyper's buffer for one connection in bytes. It limits the head of a response.
const BUFFER_BYTES: usize = 16 << 10;
/// The most memory that a client keeps, in bytes: eight headers, and the names and keys of its CAs.
pub const CLIENT_BYTES: usize = 8 * MAX_HEADER_BYTES + MAX_CA_BYTES;
/// The memory of one connection in bytes: the buffers of hyper, and those of TLS.
pub const CONNECTION_BYTES: usize = 2 * BUFFER_BYTES + (16 << 10);
/// With these headers, a fleet could reach another virtual host, or hide a second request in the body.
const RESERVED_HEADERS: [&str; 5] = ["host", "content-length", "transfer-encoding", "connection", "upgrade"];

/// Why a message did not reach its sink. The texts contain no header values and nothing from the body of a response.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SinkError {
    /// A user must change the fleet or what it refers to.
    #[error("{0}")]
    Invalid(String),
    /// The sink or the API server does not answer.
    #[error("{0}")]
    Unavailable(String),
    #[error("the sink answers {0}")]
    Status(StatusCode),
}

impl SinkError {
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Invalid(_) => false,
            Self::Unavailable(_) => true,
            Self::Status(status) => status.is_server_error() || [408, 429].contains(&status.as_u16()),
        }
    }
}

/// A pool of connections, with the credentials of the sink.
pub struct SinkClient {
    url: Uri,
    headers: HeaderMap,
    request: Box<dyn Fn(Request<Full<Bytes>>) -> legacy::ResponseFuture + Send + Sync>,
}

impl SinkClient {
    /// Checks the host, and reads the values that the sink refers to.
    pub async fn load(
        spec: &SinkSpec,
        namespace: &str,
        hosts: &[HostPattern],
        client: &Client,
    ) -> Result<Self, SinkError> {
        let url: Uri = spec.url.parse().map_err(|_| SinkError::Invalid("the URL is invalid".into()))?;
        let host = url.host().unwrap_or_default();
        if !hosts.iter().any(|pattern| pattern.matches(host, namespace)) {
            return Err(SinkError::Invalid(format!("the operator's flag --sink-hosts does not allow the host {host}")));
        }
        let references = SinkReferences { client, namespace };
        let (headers, tls) = (references.headers(spec).await?, references.tls(spec, &url).await?);
        let mut tcp = HttpConnector::new_with_resolver(tower::service_fn(resolve));
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let pool = legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http1_max_buf_size(BUFFER_BYTES)
            .build(HttpsConnector::from((tcp, tls)));
        Ok(Self { url, headers, request: Box::new(move |request| pool.request(request)) })
    }

    /// Posts an event, and returns the successful response. The attributes replace headers of the fleet.
    pub async fn post(&self, attributes: HeaderMap, data: Bytes) -> Result<Response<Incoming>, SinkError> {
        let mut request = Request::new(Full::new(data));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.url.clone();
        request.headers_mut().extend(self.headers.clone());
        request.headers_mut().extend(attributes);
        match (self.request)(request).await {
            Ok(response) if response.status().is_success() => Ok(response),
            Ok(response) => Err(SinkError::Status(response.status())),
            Err(error) => Err(SinkError::Unavailable(format!("{:#}", anyhow::Error::new(error)))),
        }
    }
}

/// Reads Secrets and ConfigMaps in the namespace of a fleet.
struct SinkReferences<'a> {
    client: &'a Client,
    namespace: &'a str,
}

impl SinkReferences<'_> {
    async fn headers(&self, spec: &SinkSpec) -> Result<HeaderMap, SinkError> {
        let mut headers = HeaderMap::new();
        for header in &spec.headers {
            let invalid = |why| SinkError::Invalid(format!("the header {} {why}", header.name));
            let name =
                HeaderName::try_from(&header.name).ok().filter(|name| !RESERVED_HEADERS.contains(&name.as_str()));
            let value = match &header.value_from {
                Some(source) => self.secret(&source.secret_key_ref).await?,
                None => header.value.clone().unwrap_or_default().into(),
            };
            if header.value_from.is_some() && value.len() > MAX_HEADER_BYTES {
                return Err(invalid("is longer than 8 KiB; shorten the value in its Secret"));
            }
            let mut value = HeaderValue::try_from(value)
                .map_err(|_| invalid("contains a line break or another control character"))?;
            value.set_sensitive(true);
            headers.append(name.ok_or_else(|| invalid("is not allowed"))?, value);
        }
        headers.entry(header::CONTENT_TYPE).or_insert_with(|| HeaderValue::from_static("application/octet-stream"));
        Ok(headers)
    }

    async fn tls(&self, spec: &SinkSpec, url: &Uri) -> Result<ClientConfig, SinkError> {
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| SinkError::Invalid(error.to_string()))?;
        let no_ca =
            || SinkError::Invalid("there is no CA certificate; set caFrom to a key with certificates in PEM".into());
        let mut roots = RootCertStore::empty();
        if url.scheme() == Some(&Scheme::HTTPS) {
            let pem = match &spec.ca_from {
                Some(CaSource { secret_key_ref: Some(key), .. }) => self.secret(key).await?,
                Some(CaSource { config_map_key_ref: Some(key), .. }) => self.config_map(key).await?,
                Some(_) | None => return Ok(builder.with_native_roots().map_err(|_| no_ca())?.with_no_client_auth()),
            };
            if pem.len() > MAX_CA_BYTES {
                return Err(SinkError::Invalid("caFrom is larger than 256 KiB; keep only the CAs of the sink".into()));
            }
            roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).map_while(Result::ok));
            if roots.is_empty() {
                return Err(no_ca());
            }
        }
        Ok(builder.with_root_certificates(roots).with_no_client_auth())
    }

    async fn secret(&self, reference: &KeyReference) -> Result<Vec<u8>, SinkError> {
        let api: Api<Secret> = Api::namespaced(self.client.clone(), self.namespace);
        let secret = read("Secret", reference, api.get_opt(&reference.name)).await?;
        if let Err(error) = check_secret(&reference.name, secret.type_.as_deref()) {
            return Err(SinkError::Invalid(format!("Secret {} {error}", reference.name)));
        }
        let value = secret.data.and_then(|mut data| data.remove(&reference.key));
        value.map(|value| value.0).ok_or_else(|| missing("Secret", reference))
    }

    async fn config_map(&self, reference: &KeyReference) -> Result<Vec<u8>, SinkError> {
        let api: Api<ConfigMap> = Api::namespaced(self.client.clone(), self.namespace);
        let config_map = read("ConfigMap", reference, api.get_opt(&reference.name)).await?;
        let value = config_map.data.and_then(|mut data| data.remove(&reference.key));
        value.map(String::into_bytes).ok_or_else(|| missing("ConfigMap", reference))
    }
}

fn missing(kind: &str, KeyReference { name, key }: &KeyReference) -> SinkError {
    SinkError::Invalid(format!("there is no {kind} {name} with the key {key}"))
}

async fn read<K>(
    kind: &str,
    reference: &KeyReference,
    request: impl Future<Output = kube::Result<Option<K>>>,
) -> Result<K, SinkError> {
    let name = &reference.name;
    match tokio::time::timeout(READ_TIMEOUT, request).await {
        Ok(Ok(object)) => object.ok_or_else(|| missing(kind, reference)),
        Ok(Err(error)) => Err(SinkError::Unavailable(format!("cannot read {kind} {name}: {}", describe(&error)))),
        Err(_) => Err(SinkError::Unavailable(format!("cannot read {kind} {name} in time"))),
    }
}

//! Asks the Prometheus that an admin has named. Its address and its credentials never appear in an error, because
//! tenants read these.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri, header::CONTENT_TYPE, uri::Scheme};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{ConfigBuilderExt as _, HttpsConnector};
use hyper_util::{
    client::legacy::{self, connect::HttpConnector},
    rt::TokioExecutor,
};
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use opamp::text::shorten;
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use serde::Deserialize;
use tokio::{
    sync::{Mutex, Semaphore},
    time::{Instant, timeout},
};

/// How long Prometheus may work on a query, and how long its answer may take.
const EVALUATION_TIMEOUT: &str = "3s";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// How many queries of all fleets run at the same time.
const CONCURRENT_QUERIES: usize = 4;

/// Maximum size of an answer in bytes: about 2,000 series.
const ANSWER_LIMIT: usize = 1 << 20;

/// How long the values of the Secret are used.
const CREDENTIALS_LIFETIME: Duration = Duration::from_secs(30);

/// The key of the Secret that is no header.
const CA_KEY: &str = "ca.crt";

/// A client for one Prometheus.
pub struct Prometheus {
    url: Uri,
    /// The Secret with headers and CAs, if there is one.
    secret: Option<(Api<Secret>, String)>,
    connection: Mutex<Option<(Arc<Connection>, Instant)>>,
    turns: Semaphore,
}

struct Connection {
    pool: legacy::Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    headers: HeaderMap,
}

/// Why a query has no answer.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("the operator cannot use the Secret in its --prometheus-secret; its log has the cause")]
    Credentials(#[source] anyhow::Error),
    #[error("Prometheus does not answer; the operator's log has the cause")]
    Unreachable(#[source] anyhow::Error),
    #[error("Prometheus answers {0}")]
    Status(StatusCode),
    #[error("Prometheus refuses it: {0}")]
    Refused(String),
    #[error("the answer is no number or instant vector, or has more than 1 MiB")]
    Unreadable,
}

/// <https://prometheus.io/docs/prometheus/latest/querying/api/#format-overview>
#[derive(Deserialize)]
struct Envelope {
    data: Option<Values>,
    error: Option<String>,
}

#[derive(Deserialize)]
#[serde(tag = "resultType", content = "result", rename_all = "lowercase")]
enum Values {
    Scalar(Sample),
    Vector(Vec<Series>),
}

#[derive(Deserialize)]
struct Series {
    value: Sample,
}

/// A time, and a number as a text.
type Sample = (f64, String);

impl Prometheus {
    /// Takes the result of [`query_url`].
    pub fn new(url: Uri, secret: Option<(Api<Secret>, String)>) -> Self {
        Self { url, secret, connection: Mutex::default(), turns: Semaphore::new(CONCURRENT_QUERIES) }
    }

    /// Returns the value of each series of an instant query.
    pub async fn query(&self, query: &str) -> Result<Vec<f64>, QueryError> {
        let _turn = self.turns.acquire().await;
        let connection = self.connection().await.map_err(QueryError::Credentials)?;
        let exchange = timeout(REQUEST_TIMEOUT, connection.post(&self.url, query)).await;
        let (status, body) = exchange.map_err(|elapsed| QueryError::Unreachable(elapsed.into()))??;
        values(status, &body)
    }

    async fn connection(&self) -> anyhow::Result<Arc<Connection>> {
        let mut known = self.connection.lock().await;
        if let Some((connection, created_at)) = &*known
            && created_at.elapsed() < CREDENTIALS_LIFETIME
        {
            return Ok(Arc::clone(connection));
        }
        let secret = match &self.secret {
            Some((secrets, name)) => timeout(REQUEST_TIMEOUT, secrets.get(name)).await??,
            None => Secret::default(),
        };
        let connection = Arc::new(Connection::new(&self.url, secret)?);
        *known = Some((Arc::clone(&connection), Instant::now()));
        Ok(connection)
    }
}

impl Connection {
    fn new(url: &Uri, secret: Secret) -> anyhow::Result<Self> {
        let mut entries = secret.data.unwrap_or_default();
        let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let tls = tls.with_safe_default_protocol_versions()?;
        let mut roots = RootCertStore::empty();
        let tls = match entries.remove(CA_KEY) {
            None if url.scheme() == Some(&Scheme::HTTPS) => tls.with_native_roots()?,
            pem => {
                let pem = pem.unwrap_or_default().0;
                roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).map_while(Result::ok));
                tls.with_root_certificates(roots)
            }
        };
        let mut headers = HeaderMap::new();
        for (name, value) in entries {
            // A file from which a Secret is made usually ends with a line break.
            let mut value = HeaderValue::from_bytes(value.0.trim_ascii())?;
            value.set_sensitive(true);
            headers.insert(HeaderName::try_from(name)?, value);
        }
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        let connector = HttpsConnector::from((tcp, tls.with_no_client_auth()));
        Ok(Self { pool: legacy::Client::builder(TokioExecutor::new()).build(connector), headers })
    }

    async fn post(&self, url: &Uri, query: &str) -> Result<(StatusCode, Bytes), QueryError> {
        let fields = [("query", query), ("timeout", EVALUATION_TIMEOUT)];
        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
        let mut request =
            Request::post(url).body(Full::from(form)).map_err(|error| QueryError::Unreachable(error.into()))?;
        request.headers_mut().clone_from(&self.headers);
        let response = self.pool.request(request).await.map_err(|error| QueryError::Unreachable(error.into()))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), ANSWER_LIMIT).collect().await;
        Ok((status, body.map_err(|_| QueryError::Unreadable)?.to_bytes()))
    }
}

/// Returns the URL for instant queries. Takes the one at which Prometheus serves its pages.
pub fn query_url(base: &str) -> Result<Uri, String> {
    let url = format!("{}/api/v1/query", base.trim_end_matches('/')).parse::<Uri>().ok();
    let is_plain = |url: &Uri| matches!(url.scheme_str(), Some("http" | "https")) && !base.contains(['@', '?', '#']);
    url.filter(is_plain)
        .ok_or_else(|| "use a URL such as http://prometheus.monitoring:9090, without user or query".into())
}

fn values(status: StatusCode, body: &[u8]) -> Result<Vec<f64>, QueryError> {
    let envelope = serde_json::from_slice::<Envelope>(body).ok();
    // The words of other errors may be about the admin's credentials or servers.
    if status == StatusCode::BAD_REQUEST
        && let Some(error) = envelope.as_ref().and_then(|envelope| envelope.error.as_ref())
    {
        return Err(QueryError::Refused(shorten(error, 300)));
    }
    if !status.is_success() {
        return Err(QueryError::Status(status));
    }
    let samples = match envelope.and_then(|envelope| envelope.data).ok_or(QueryError::Unreadable)? {
        Values::Scalar(sample) => vec![sample],
        Values::Vector(series) => series.into_iter().map(|series| series.value).collect(),
    };
    samples.into_iter().map(|(_, value)| value.parse().map_err(|_| QueryError::Unreadable)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_and_instant_vectors_are_answers() {
        let answer =
            |kind: &str, result: &str| format!(r#"{{"data": {{"resultType": "{kind}", "result": {result}}}}}"#);
        let unreadable = Err(QueryError::Unreadable.to_string());
        for (status, body, expected) in [
            (200, answer("scalar", r#"[1.5, "0.25"]"#), Ok(vec![0.25])),
            (200, answer("vector", r#"[{"value": [1, "2"]}, {"value": [1, "+Inf"]}]"#), Ok(vec![2.0, f64::INFINITY])),
            (200, answer("vector", "[]"), Ok(Vec::new())),
            (200, answer("matrix", "[]"), unreadable.clone()),
            (200, "<html>a login page</html>".into(), unreadable),
            (400, r#"{"error": "parse error"}"#.into(), Err("Prometheus refuses it: parse error".into())),
            (401, r#"{"error": "token s3cret is wrong"}"#.into(), Err("Prometheus answers 401 Unauthorized".into())),
        ] {
            let found = values(StatusCode::from_u16(status).unwrap(), body.as_bytes());
            assert_eq!(found.map_err(|error| error.to_string()), expected, "{body}");
        }
    }

    #[test]
    fn url_keeps_its_prefix_and_has_no_credentials() {
        assert_eq!(query_url("https://mimir/prometheus/").unwrap(), "https://mimir/prometheus/api/v1/query");
        for url in ["prometheus:9090", "http://user:password@prometheus", "http://prometheus?a", "ftp://prometheus"] {
            assert!(query_url(url).is_err(), "{url}");
        }
    }
}

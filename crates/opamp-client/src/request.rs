//! What the requests of both transports share: the HTTP client, the headers, and the meaning of a failure.

use std::{
    error::Error,
    io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use http::{
    HeaderMap, HeaderName, HeaderValue, StatusCode,
    header::{AUTHORIZATION, RETRY_AFTER},
};
use opamp::{
    InstanceUid,
    client::{ConnectionFailure, ServerSettings, SettingsError},
    messages::{AgentToServer, Header, ProxyConnectionSettings},
};
use reqwest::{ClientBuilder, Proxy, RequestBuilder, Response, Url, redirect};
use rustls::AlertDescription;

use crate::tls;

/// The time for the name lookup, TCP, the proxy and TLS together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why settings cannot be used. No text contains a credential.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The settings are incomplete.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The endpoint is not a URL.
    #[error("the endpoint is not a valid URL")]
    Endpoint,
    /// The proxy is not a URL.
    #[error("the proxy is not a valid URL")]
    Proxy,
    /// A header has characters that HTTP does not allow.
    #[error("the header {0:?} has an invalid name or value")]
    Header(String),
    /// The file with the token cannot be read.
    #[error("cannot read the token in {}", .0.display())]
    Token(PathBuf, #[source] io::Error),
    /// This part of the TLS settings is invalid.
    #[error("invalid TLS settings: {0}")]
    Tls(String),
}

impl From<SetupError> for ConnectionFailure {
    fn from(error: SetupError) -> Self {
        Self::Broken(describe_error(&error))
    }
}

/// Checks everything in the settings that needs no network and no file.
pub fn check_settings(settings: &ServerSettings) -> Result<(), SetupError> {
    settings.transport()?;
    url(settings)?;
    header_map(&settings.headers)?;
    http_client(settings).map(drop)
}

/// Returns a builder for an HTTP client with the TLS settings, the certificate and the proxy of these settings, but
/// without their headers. An agent can use it to download packages.
pub fn http_client(settings: &ServerSettings) -> Result<ClientBuilder, SetupError> {
    let builder = reqwest::Client::builder()
        .tls_backend_preconfigured(tls::config(settings)?)
        .connect_timeout(CONNECT_TIMEOUT)
        .user_agent(concat!("opamp-client/", env!("CARGO_PKG_VERSION")));
    Ok(match &settings.proxy {
        Some(settings) => builder.proxy(proxy(settings)?),
        None => builder,
    })
}

/// Returns an error and its causes in one line.
#[must_use]
pub fn describe_error(error: &(dyn Error + 'static)) -> String {
    let mut texts: Vec<_> = causes(error).map(ToString::to_string).collect();
    texts.dedup();
    texts.join(": ")
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
        // `source` would skip the error that it wraps.
        Some(error) => error.get_ref().map(|inner| inner as &dyn Error),
        None => error.source(),
    })
}

fn proxy(settings: &ProxyConnectionSettings) -> Result<Proxy, SetupError> {
    let proxy = Proxy::all(&settings.url).map_err(|_| SetupError::Proxy)?;
    let headers = settings.connect_headers.as_ref().map(|headers| header_map(&headers.headers)).transpose()?;
    Ok(proxy.headers(headers.unwrap_or_default()))
}

fn header_map(headers: &[Header]) -> Result<HeaderMap, SetupError> {
    let mut map = HeaderMap::new();
    for Header { key, value } in headers {
        let invalid = || SetupError::Header(opamp::text::shorten(key, 64));
        let name = HeaderName::try_from(key).map_err(|_| invalid())?;
        let mut value = HeaderValue::try_from(value).map_err(|_| invalid())?;
        value.set_sensitive(true);
        map.try_append(name, value).map_err(|_| invalid())?;
    }
    Ok(map)
}

/// Returns the URL for HTTP, with which a WebSocket begins, too.
fn url(settings: &ServerSettings) -> Result<Url, SetupError> {
    let endpoint = &settings.endpoint;
    let url = endpoint.strip_prefix("ws").map_or_else(|| endpoint.clone(), |rest| format!("http{rest}"));
    Url::parse(&url).map_err(|_| SetupError::Endpoint)
}

/// Makes the requests of one connection.
pub(crate) struct Requests<'a> {
    settings: &'a ServerSettings,
    client: reqwest::Client,
}

impl<'a> Requests<'a> {
    pub fn new(settings: &'a ServerSettings) -> Result<Self, ConnectionFailure> {
        // A redirect would take the credentials to a place that no setting names.
        let client = http_client(settings)?.redirect(redirect::Policy::none()).build().map_err(failure_of)?;
        Ok(Self { settings, client })
    }

    /// Returns a request with the headers of the settings, the current token, and the sender's UID (HTTP-10).
    pub async fn begin(&self, method: http::Method, message: &AgentToServer) -> Result<RequestBuilder, SetupError> {
        let mut headers = header_map(&self.settings.headers)?;
        if let Some(path) = &self.settings.token_file {
            headers.insert(AUTHORIZATION, read_token(path).await?);
        }
        let request = self.client.request(method, url(self.settings)?).headers(headers);
        Ok(match InstanceUid::from_wire(&message.instance_uid) {
            Some(uid) => request.header("OpAMP-Instance-UID", uid.to_string()),
            None => request,
        })
    }
}

async fn read_token(path: &Path) -> Result<HeaderValue, SetupError> {
    let token = tokio::fs::read_to_string(path).await.map_err(|error| SetupError::Token(path.into(), error))?;
    let mut value = HeaderValue::try_from(format!("Bearer {}", token.trim()))
        .map_err(|error| SetupError::Token(path.into(), io::Error::other(error)))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Sends a request, and returns the response if it has the expected status.
pub(crate) async fn send(request: RequestBuilder, expected: StatusCode) -> Result<Response, ConnectionFailure> {
    let response = request.send().await.map_err(failure_of)?;
    match response.status() {
        status if status == expected => Ok(response),
        status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
            Err(ConnectionFailure::Refused(status.to_string()))
        }
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
            Err(ConnectionFailure::Busy { retry_after: retry_after(response.headers(), SystemTime::now()) })
        }
        StatusCode::BAD_REQUEST if response.url().scheme() == "http" => {
            Err(ConnectionFailure::Broken("the server answers 400 Bad Request; does it expect wss or https?".into()))
        }
        status => Err(ConnectionFailure::Broken(format!("the server answers {status}"))),
    }
}

/// A server that ends TLS itself refuses a certificate with an alert (AMB-43).
pub(crate) fn failure_of(error: reqwest::Error) -> ConnectionFailure {
    let alert = causes(&error).find_map(|cause| match cause.downcast_ref() {
        Some(rustls::Error::AlertReceived(alert)) => Some(*alert),
        _ => None,
    });
    match alert {
        Some(
            alert @ (AlertDescription::AccessDenied
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateRequired
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateUnknown
            | AlertDescription::DecryptError
            | AlertDescription::UnknownCA),
        ) => ConnectionFailure::Refused(format!("TLS alert {alert:?}")),
        _ => ConnectionFailure::Broken(describe_request_error(error)),
    }
}

/// Returns why a request has failed: the deepest cause first, because a server may show only the beginning. Of the URL,
/// it has only host and port; the rest can contain a credential.
#[must_use]
pub fn describe_request_error(error: reqwest::Error) -> String {
    let host = error.url().and_then(Url::host_str).unwrap_or_default().to_owned();
    let port = error.url().and_then(Url::port_or_known_default);
    let texts: Vec<_> = causes(&error.without_url()).map(ToString::to_string).collect();
    // A resolver's own words list its queries. The name can also be that of a proxy.
    let is_about_name = texts.iter().any(|text| text == "dns error");
    let cause = if is_about_name { "a host name cannot be resolved" } else { texts.last().map_or("", String::as_str) };
    port.map_or_else(|| cause.into(), |port| format!("{cause} (on the way to {host}:{port})"))
}

/// Reads seconds or a date (RFC 9110, section 10.2.3).
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    httpdate::parse_http_date(text).ok()?.duration_since(now).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        for (text, expected) in [("120", Some(120)), ("Thu, 01 Jan 1970 00:01:30 GMT", Some(90)), ("soon", None)] {
            let headers = [(RETRY_AFTER, HeaderValue::from_static(text))].into_iter().collect();
            assert_eq!(retry_after(&headers, SystemTime::UNIX_EPOCH), expected.map(Duration::from_secs), "{text}");
        }
    }

    #[tokio::test]
    async fn failure_of_a_request_begins_with_its_cause() {
        let client = http_client(&ServerSettings::new("http://127.0.0.1:1")).unwrap().no_proxy().build().unwrap();
        let failure = send(client.get("http://127.0.0.1:1"), StatusCode::OK).await.unwrap_err().to_string();
        assert!(failure.starts_with("Connection refused"), "{failure}");
    }

    #[test]
    fn error_about_a_header_does_not_quote_its_value() {
        let error = header_map(&[Header { key: "Authorization".into(), value: "secret\n".into() }]).unwrap_err();
        assert_eq!(describe_error(&error), "the header \"Authorization\" has an invalid name or value");
    }
}

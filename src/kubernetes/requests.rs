//! Sends requests to the API server. Each request has a time limit, and writes stay within a budget.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::time::{sleep_until, timeout};

use super::{
    describe,
    rate_limiter::{RateLimiter, RateLimits},
};

/// The time limit of a request. A healthy API server answers within milliseconds. If it exceeds this limit, it may
/// still have processed the request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a request failed. The variants differ in what the caller must do next. The texts never quote an object.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum RequestError {
    /// Another client has changed the object since it was read.
    #[error("the object was changed by another client")]
    Conflict,
    /// Another client has already created the object.
    #[error("the object already exists")]
    AlreadyExists,
    /// The object does not exist.
    #[error("the object does not exist")]
    NotFound,
    /// The server is overloaded (status 429). It has written nothing.
    #[error("the API server is overloaded")]
    Throttled {
        /// The `Retry-After` of the response, if any.
        retry_after: Option<Duration>,
    },
    /// The server is unreachable or not ready. It may have processed the request.
    #[error("the API server is unreachable: {0}")]
    Unreachable(String),
    /// The server did not answer in time. It may have processed the request.
    #[error("the API server did not answer within {} s", REQUEST_TIMEOUT.as_secs())]
    NoAnswer,
    /// The response does not show whether the server has processed the request.
    #[error("the request may have been processed: {0}")]
    Uncertain(String),
    /// The server rejected the request, and would reject it again: the object is invalid, a policy or quota forbids it,
    /// or the operator lacks a permission. The server has written nothing.
    #[error("the API server rejected the request: {0}")]
    Refused(String),
}

impl RequestError {
    /// Returns whether another client was faster: the object has changed, already exists, or is gone.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        matches!(self, Self::Conflict | Self::AlreadyExists | Self::NotFound)
    }
}

impl From<kube::Error> for RequestError {
    fn from(error: kube::Error) -> Self {
        let text = describe(&error);
        match error {
            kube::Error::Api(status) => match status.code {
                _ if status.is_already_exists() => Self::AlreadyExists,
                404 => Self::NotFound,
                409 => Self::Conflict,
                429 => {
                    let seconds = status.details.as_ref().map_or(0, |details| details.retry_after_seconds);
                    Self::Throttled { retry_after: (seconds > 0).then(|| Duration::from_secs(seconds.into())) }
                }
                503 | 504 => Self::Unreachable(text),
                500.. => Self::Uncertain(text),
                _ => Self::Refused(text),
            },
            kube::Error::SerdeError(_) | kube::Error::FromUtf8(_) => Self::Uncertain(text),
            kube::Error::BuildRequest(_) | kube::Error::HttpError(_) => Self::Refused(text),
            // The other variants are failures of the connection or of the credentials.
            _ => Self::Unreachable(text),
        }
    }
}

/// Sends requests, and keeps the write budget. Clones share the budget.
///
/// The `Client` of a request must not retry, because the callers do.
#[derive(Clone, Debug)]
pub struct ApiRequests {
    budget: Arc<Mutex<RateLimiter>>,
}

impl ApiRequests {
    /// Creates a full budget.
    #[must_use]
    pub fn new(limits: RateLimits) -> Self {
        Self { budget: Arc::new(Mutex::new(RateLimiter::new(limits, now()))) }
    }

    /// Sends a request that takes nothing from the budget: a read, or a write that [`Self::acquire`] has paid for.
    /// The response adapts the budget.
    pub async fn send<T>(&self, request: impl Future<Output = Result<T, kube::Error>>) -> Result<T, RequestError> {
        let result = match timeout(REQUEST_TIMEOUT, request).await {
            Ok(result) => result.map_err(RequestError::from),
            Err(_) => Err(RequestError::NoAnswer),
        };
        self.budget.lock().record(result.as_ref().err(), now());
        result
    }

    /// Like [`Self::send`], but first waits for the end of the pause after a 429 response or an outage.
    pub async fn send_after_pause<T>(&self, request: impl Future<Output = kube::Result<T>>) -> Result<T, RequestError> {
        let paused_until = self.budget.lock().paused_until;
        sleep_until(paused_until.into()).await;
        self.send(request).await
    }

    /// Sends a write as soon as the budget permits it.
    pub async fn write<T>(&self, request: impl Future<Output = Result<T, kube::Error>>) -> Result<T, RequestError> {
        self.acquire().await;
        self.send(request).await
    }

    /// Takes one write from the budget. Waits until the budget permits it.
    pub async fn acquire(&self) {
        while let Err(again) = self.try_acquire() {
            sleep_until(again.into()).await;
        }
    }

    /// Takes one write from the budget. Returns `Err` with the time of the next attempt if the budget has none.
    pub fn try_acquire(&self) -> Result<(), Instant> {
        self.budget.lock().take(now())
    }

    /// Returns a write that was not needed.
    pub fn refund(&self) {
        self.budget.lock().refund(now());
    }

    /// Returns whether the last request found the server unreachable. If so, send only one request at a time until the
    /// server answers.
    #[must_use]
    pub fn is_probing(&self) -> bool {
        self.budget.lock().is_probing()
    }

    /// Returns the number of writes that the budget permits now, for the metric.
    #[must_use]
    pub fn available_writes(&self) -> f64 {
        self.budget.lock().available_tokens(now()).into()
    }
}

/// Returns the time of the runtime, which tests can advance.
fn now() -> Instant {
    opamp_server::now().instant
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn classifies_api_errors_by_the_required_reaction() {
        let requests = ApiRequests::new(RateLimits { per_second: 20, burst: 40 });
        for (code, reason, expected) in [
            (409, "Conflict", RequestError::Conflict),
            (409, "AlreadyExists", RequestError::AlreadyExists),
            (404, "NotFound", RequestError::NotFound),
            (429, "TooManyRequests", RequestError::Throttled { retry_after: None }),
            (500, "InternalError", RequestError::Uncertain("500 InternalError".into())),
            (503, "ServiceUnavailable", RequestError::Unreachable("503 ServiceUnavailable".into())),
            (504, "Timeout", RequestError::Unreachable("504 Timeout".into())),
            (403, "Forbidden", RequestError::Refused("403 Forbidden".into())),
            (422, "Invalid", RequestError::Refused("422 Invalid".into())),
        ] {
            let status = Status::failure("canary", reason).with_code(code).boxed();
            let result: Result<(), _> = requests.send(async { Err(kube::Error::Api(status)) }).await;
            assert_eq!(result, Err(expected), "{code} {reason}");
        }
        let status = serde_json::json!({"code": 429, "details": {"retryAfterSeconds": 7}});
        let error = RequestError::from(kube::Error::Api(serde_json::from_value(status).expect("a Status")));
        assert_eq!(error, RequestError::Throttled { retry_after: Some(Duration::from_secs(7)) });
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let error = RequestError::from(kube::Error::Service(Box::new(refused)));
        assert!(matches!(error, RequestError::Unreachable(_)), "{error}");
        let silent: Result<(), _> = requests.send(std::future::pending()).await;
        assert_eq!(silent, Err(RequestError::NoAnswer));
    }
}

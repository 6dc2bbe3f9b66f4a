//! The errors with which the server answers.

use serde_json::{Value, json};

/// An error response.
///
/// Its message is always `canary`. The messages of a real server can quote a Secret, so tests check that this word
/// appears in no log and in no status.
#[derive(Clone, Copy, Debug)]
pub struct Failure {
    pub(crate) code: u16,
    reason: &'static str,
    retry_after_seconds: u32,
}

impl Failure {
    pub(crate) const BAD_REQUEST: Self = Self::new(400);
    pub(crate) const NOT_FOUND: Self = Self::new(404);
    pub(crate) const METHOD_NOT_ALLOWED: Self = Self::new(405);
    pub(crate) const CONFLICT: Self = Self::new(409);
    pub(crate) const ALREADY_EXISTS: Self = Self { reason: "AlreadyExists", ..Self::CONFLICT };
    pub(crate) const EXPIRED: Self = Self::new(410);
    pub(crate) const UNSUPPORTED_MEDIA_TYPE: Self = Self::new(415);
    pub(crate) const INVALID: Self = Self::new(422);

    /// Creates a failure with this HTTP status code, and the reason that Kubernetes gives for the code.
    #[must_use]
    pub const fn new(code: u16) -> Self {
        let reason = match code {
            400 => "BadRequest",
            401 => "Unauthorized",
            403 => "Forbidden",
            404 => "NotFound",
            405 => "MethodNotAllowed",
            409 => "Conflict",
            410 => "Expired",
            413 => "RequestEntityTooLarge",
            415 => "UnsupportedMediaType",
            422 => "Invalid",
            429 => "TooManyRequests",
            503 => "ServiceUnavailable",
            504 => "Timeout",
            _ => "InternalError",
        };
        Self { code, reason, retry_after_seconds: 0 }
    }

    /// Asks the client to wait before its next request.
    #[must_use]
    pub const fn retry_after_seconds(self, seconds: u32) -> Self {
        Self { retry_after_seconds: seconds, ..self }
    }

    /// Returns the `Status` object that describes the failure.
    pub(crate) fn status(self) -> Value {
        json!({
            "apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Failure",
            "code": self.code, "reason": self.reason, "message": "canary",
            "details": {"retryAfterSeconds": self.retry_after_seconds},
        })
    }
}

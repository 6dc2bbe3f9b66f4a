//! Metrics of authentication.

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use strum::IntoStaticStr;

/// Metrics of the authenticator.
#[derive(Clone, Debug, Default)]
pub(super) struct AuthenticationMetrics {
    authentications: Family<[(&'static str, &'static str); 2], Counter>,
    reviews: Family<[(&'static str, &'static str); 1], Counter>,
    credentials: Family<[(&'static str, &'static str); 1], Gauge>,
}

/// The authentication method of a request, named as in `enrollment.methods`.
#[derive(Clone, Copy, Debug, Eq, IntoStaticStr, PartialEq)]
pub(super) enum Method {
    Anonymous,
    EnrollmentToken,
    Basic,
    ServiceAccount,
    ClientCertificate,
    /// The credential belongs to no known method, or was not checked.
    Unknown,
}

/// The result of an authentication.
#[derive(Clone, Copy, Debug, Eq, IntoStaticStr, PartialEq)]
pub(super) enum AuthenticationOutcome {
    Granted,
    Refused,
    NotAdmitted,
    TooManyFailures,
    Unavailable,
}

/// The result of a `TokenReview`.
#[derive(Clone, Copy, Debug, Eq, IntoStaticStr, PartialEq)]
pub(super) enum ReviewOutcome {
    Accepted,
    Refused,
    Failed,
}

impl AuthenticationMetrics {
    /// Registers the metrics of authentication.
    pub(super) fn register(&self, registry: &mut Registry) {
        let Self { authentications, reviews, credentials } = self;
        registry.register(
            "authentications",
            "Authenticated connections and HTTP requests by method and outcome",
            authentications.clone(),
        );
        registry.register("token_reviews", "TokenReview requests to the API server by outcome", reviews.clone());
        registry.register("credentials", "Credentials that admit agents by method", credentials.clone());
    }

    pub(super) fn count(&self, method: Method, outcome: AuthenticationOutcome) {
        self.authentications.get_or_create(&[("method", method.into()), ("outcome", outcome.into())]).inc();
    }

    pub(super) fn count_review(&self, outcome: ReviewOutcome) {
        self.reviews.get_or_create(&[("outcome", outcome.into())]).inc();
    }

    pub(super) fn set_credentials(&self, method: Method, credentials: usize) {
        let credentials = i64::try_from(credentials).unwrap_or(i64::MAX);
        self.credentials.get_or_create(&[("method", method.into())]).set(credentials);
    }
}

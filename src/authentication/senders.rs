//! Decides which clients may send custom messages to an agent.

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use http::HeaderMap;
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use kube::{Api, Client, api::PostParams};
use opamp::{
    InstanceUid,
    time::{Rate, TokenBucket},
};
use opamp_operator_api::{GROUP, identity::Identity};
use opamp_server::now;
use parking_lot::Mutex;

use super::{
    authenticator::Authenticator,
    authorization_header::{PresentedCredential, read_credential},
    error::AuthenticationError,
    failure_limiter::FailureLimiter,
    service_account::{Claims, TokenReviewer},
};
use crate::kubernetes::describe;

/// The audience of the tokens of senders. Such a token is useless at the API server. It also admits no agent, because
/// the text after the first slash is not the name of a namespace.
const AUDIENCE: &str = "opamp.dev/agents/custommessages";
/// Limits the access reviews for the ServiceAccounts of one namespace.
const RATE: Rate = Rate { burst: 200, interval: Duration::from_millis(20) };

/// Why a client may not send a message.
#[derive(Debug, thiserror::Error)]
pub enum SenderError {
    #[error("send the bearer token of a ServiceAccount with the audience {AUDIENCE}")]
    Unauthorized,
    #[error("{0} needs the verb create on agents/custommessages for this agent")]
    Forbidden(String),
    #[error("too many requests, or too many failed requests from this address")]
    TooManyRequests,
    #[error("the API server cannot check the request: {0}")]
    Unavailable(String),
}

/// Checks senders. It has separate limits, so that senders cannot prevent the authentication of agents.
pub struct SenderAuthorizer {
    tokens: TokenReviewer,
    access: Api<SubjectAccessReview>,
    failures: Mutex<FailureLimiter>,
    reviews: Mutex<HashMap<String, TokenBucket>>,
}

impl SenderAuthorizer {
    /// Creates an authorizer that counts its token reviews in the metrics of `authenticator`.
    pub fn new(client: Client, authenticator: &Authenticator) -> Self {
        let tokens = TokenReviewer::new(client.clone(), authenticator.metrics.clone());
        Self { tokens, access: Api::all(client), failures: Mutex::default(), reviews: Mutex::default() }
    }

    /// Returns the user name of a client that may send messages to this agent.
    pub async fn authorize(
        &self,
        headers: &HeaderMap,
        remote: SocketAddr,
        namespace: &str,
        uid: InstanceUid,
    ) -> Result<String, SenderError> {
        let check = || match self.failures.lock().retry_after(&remote.into(), now().instant) {
            Some(retry_after) => Err(AuthenticationError::TooManyFailures { retry_after }),
            None => Ok(()),
        };
        match self.identify(headers, check).await {
            Ok(Identity::ServiceAccount { namespace: home, name }) => self.review((&home, &name), namespace, uid).await,
            Err(AuthenticationError::Unavailable) => Err(SenderError::Unavailable("the token review failed".into())),
            Ok(_) | Err(_) if check().is_err() => Err(SenderError::TooManyRequests),
            Ok(_) | Err(_) => {
                self.failures.lock().record(remote.into(), now().instant);
                Err(SenderError::Unauthorized)
            }
        }
    }

    async fn identify(
        &self,
        headers: &HeaderMap,
        check: impl Fn() -> Result<(), AuthenticationError>,
    ) -> Result<Identity, AuthenticationError> {
        let Some(credential @ PresentedCredential::Token(token)) = read_credential(headers)? else {
            return Err(AuthenticationError::NoCredential);
        };
        let claims = Claims { audiences: vec![AUDIENCE.into()], ..Claims::read(token)? };
        if claims.expires <= now().wall {
            return Err(AuthenticationError::Expired);
        }
        Ok(self.tokens.review(token, credential.digest(), &claims, check).await?.identity.clone())
    }

    async fn review(
        &self,
        (home, name): (&str, &str),
        namespace: &str,
        uid: InstanceUid,
    ) -> Result<String, SenderError> {
        take_review(&mut self.reviews.lock(), home)?;
        let user = format!("system:serviceaccount:{home}:{name}");
        // Kubernetes puts every ServiceAccount into exactly these groups.
        let groups = ["system:authenticated", "system:serviceaccounts", &format!("system:serviceaccounts:{home}")]
            .map(String::from);
        let spec = SubjectAccessReviewSpec {
            user: Some(user.clone()),
            groups: Some(groups.into()),
            resource_attributes: Some(ResourceAttributes {
                verb: Some("create".into()),
                group: Some(GROUP.into()),
                resource: Some("agents".into()),
                subresource: Some("custommessages".into()),
                namespace: Some(namespace.into()),
                name: Some(uid.to_string()),
                ..ResourceAttributes::default()
            }),
            ..SubjectAccessReviewSpec::default()
        };
        let review = SubjectAccessReview { spec, ..SubjectAccessReview::default() };
        match self.access.create(&PostParams::default(), &review).await {
            Ok(SubjectAccessReview { status: Some(status), .. }) if status.allowed => Ok(user),
            Ok(_) => Err(SenderError::Forbidden(user)),
            Err(error) => Err(SenderError::Unavailable(format!("create subjectaccessreviews: {}", describe(&error)))),
        }
    }
}

fn take_review(buckets: &mut HashMap<String, TokenBucket>, namespace: &str) -> Result<(), SenderError> {
    let now = now().instant;
    buckets.retain(|_, bucket| bucket.tokens(RATE, now) < RATE.burst);
    buckets.entry(namespace.into()).or_default().try_take(RATE, now).map_err(|_| SenderError::TooManyRequests)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn senders_of_one_namespace_cannot_use_the_reviews_of_another() {
        let mut buckets = HashMap::new();
        assert_eq!((0..300).filter(|_| take_review(&mut buckets, "shop").is_ok()).count(), 200);
        assert!(take_review(&mut buckets, "bank").is_ok());
    }
}

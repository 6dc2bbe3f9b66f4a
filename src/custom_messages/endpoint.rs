//! Handles `POST /v1/agents/{namespace}/{uid}/custom-messages`.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::{ConnectInfo, Path, Request, State},
    response::{IntoResponse as _, Response},
    routing::post,
};
use http::{HeaderMap, StatusCode, header};
use opamp::{InstanceUid, messages::CustomMessage, session::custom::CustomMessageError};
use opamp_server::now;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use prometheus_client::metrics::{counter::Counter, family::Family};
use tokio::time::timeout;

use super::{
    cloud_event::{self, ATTRIBUTE_LIMIT, DATA_LIMIT},
    quota::LocalAgents,
};
use crate::{
    agents::cache::AgentCache,
    authentication::senders::{SenderAuthorizer, SenderError},
    kubernetes::leases::{HolderIdentity, SharedLiveness},
    replicas::client::ReplicaClient,
};

/// Timeout of a whole request: the reviews, the body, and the answer of another replica.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum length of the name of a namespace.
const NAMESPACE_BYTES: usize = 63;

const ROUTE: &str = "/v1/agents/{namespace}/{uid}/custom-messages";

/// The header in which a replica names the client that it has authorized. The client's token goes no further.
const SENDER: &str = "opamp-sender";

/// A message whose sender is authorized.
struct Submission<'a> {
    user: &'a str,
    namespace: &'a str,
    uid: InstanceUid,
    message: CustomMessage,
}

/// Why the operator does not accept a message.
#[derive(Debug, thiserror::Error)]
enum SubmissionError {
    #[error("use POST /v1/agents/NAMESPACE/UID/custom-messages")]
    Route,
    #[error(transparent)]
    Sender(#[from] SenderError),
    #[error(
        "set the headers Ce-Subject to the capability and Ce-Type to the type, each of at most {ATTRIBUTE_LIMIT} bytes"
    )]
    Attributes,
    #[error("the body is incomplete or has more than {DATA_LIMIT} bytes")]
    Body,
    #[error(transparent)]
    Agent(#[from] CustomMessageError),
    #[error("cannot reach the replica of the agent: {0:#}")]
    Replica(anyhow::Error),
    #[error("the request timed out")]
    Timeout,
}

impl SubmissionError {
    /// Returns the status and the reason, which is also the metric label.
    fn status(&self) -> (StatusCode, &'static str) {
        match self {
            Self::Route => (StatusCode::NOT_FOUND, "NotFound"),
            Self::Sender(SenderError::Unauthorized) => (StatusCode::UNAUTHORIZED, "Unauthorized"),
            Self::Sender(SenderError::Forbidden(_)) => (StatusCode::FORBIDDEN, "Forbidden"),
            Self::Sender(SenderError::TooManyRequests) => (StatusCode::TOO_MANY_REQUESTS, "TooManyRequests"),
            Self::Attributes => (StatusCode::BAD_REQUEST, "BadRequest"),
            Self::Body => (StatusCode::PAYLOAD_TOO_LARGE, "TooLarge"),
            Self::Agent(CustomMessageError::AgentOffline) => (StatusCode::CONFLICT, "AgentOffline"),
            Self::Agent(CustomMessageError::UnknownToServer | CustomMessageError::UnknownToAgent) => {
                (StatusCode::UNPROCESSABLE_ENTITY, "UnknownCapability")
            }
            Self::Agent(CustomMessageError::QueueFull) => (StatusCode::TOO_MANY_REQUESTS, "QueueFull"),
            Self::Sender(SenderError::Unavailable(_)) | Self::Replica(_) | Self::Timeout => {
                (StatusCode::SERVICE_UNAVAILABLE, "Unavailable")
            }
        }
    }
}

/// Accepts messages for the agents of all replicas.
pub struct MessageEndpoint {
    pub authorizer: SenderAuthorizer,
    pub objects: AgentCache,
    pub agents: Arc<LocalAgents>,
    /// This replica.
    pub holder: HolderIdentity,
    pub replicas: SharedLiveness,
    pub client: ReplicaClient,
    pub outcomes: Family<[(&'static str, &'static str); 1], Counter>,
}

impl MessageEndpoint {
    /// Returns the route of the endpoint.
    pub fn router(self: Arc<Self>) -> Router {
        let not_found = async |State(endpoint): State<Arc<Self>>| endpoint.reject(&SubmissionError::Route);
        Router::new().route(ROUTE, post(Self::answer).fallback(not_found)).fallback(not_found).with_state(self)
    }

    /// Returns the route for the messages that other replicas pass on.
    pub fn router_for_replicas(self: Arc<Self>) -> Router {
        Router::new().route(ROUTE, post(Self::answer_replica)).with_state(self)
    }

    async fn answer_replica(
        State(endpoint): State<Arc<Self>>,
        Path((namespace, uid)): Path<(String, String)>,
        request: Request,
    ) -> Response {
        let (head, body) = request.into_parts();
        let delivered = async {
            let uid = InstanceUid::from_name(&uid).ok_or(SubmissionError::Route)?;
            let user = head.headers.get(SENDER).and_then(|user| user.to_str().ok()).unwrap_or_default();
            let message = read_message(&head.headers, body).await?;
            endpoint.deliver(&Submission { user, namespace: &namespace, uid, message })
        };
        match delivered.await {
            Ok(accepted) => accepted,
            // The other replica goes on searching, and counts the outcome.
            Err(SubmissionError::Agent(CustomMessageError::AgentOffline)) => StatusCode::CONFLICT.into_response(),
            Err(error) => endpoint.reject(&error),
        }
    }

    async fn answer(
        State(endpoint): State<Arc<Self>>,
        Path((namespace, uid)): Path<(String, String)>,
        ConnectInfo(remote): ConnectInfo<SocketAddr>,
        request: Request,
    ) -> Response {
        let result = timeout(TIMEOUT, endpoint.submit(&namespace, &uid, request, remote)).await;
        result.unwrap_or(Err(SubmissionError::Timeout)).unwrap_or_else(|error| endpoint.reject(&error))
    }

    async fn submit(
        &self,
        namespace: &str,
        uid: &str,
        request: Request,
        remote: SocketAddr,
    ) -> Result<Response, SubmissionError> {
        let uid = InstanceUid::from_name(uid).ok_or(SubmissionError::Route)?;
        if namespace.len() > NAMESPACE_BYTES {
            return Err(SubmissionError::Route);
        }
        let (head, body) = request.into_parts();
        let user = self.authorizer.authorize(&head.headers, remote, namespace, uid).await?;
        let message = read_message(&head.headers, body).await?;
        self.find_agent(&Submission { user: &user, namespace, uid, message }, &head.headers).await
    }

    /// Offers a message to one replica after the other. An agent may have no object, or one that is out of date.
    async fn find_agent(&self, submission: &Submission<'_>, headers: &HeaderMap) -> Result<Response, SubmissionError> {
        let mut failure = SubmissionError::Agent(CustomMessageError::AgentOffline);
        for replica in self.replicas_by_likelihood(submission) {
            let result = match replica {
                None => self.deliver(submission),
                Some(address) => self.forward(address, submission, headers).await,
            };
            match result {
                Err(SubmissionError::Agent(CustomMessageError::AgentOffline)) => {}
                Err(unreachable @ SubmissionError::Replica(_)) => failure = unreachable,
                answer => return answer,
            }
        }
        Err(failure)
    }

    /// Returns the address of each replica, and `None` for this one. The replica in the agent's object comes first,
    /// because another one may still wait for the next poll of an agent that has moved.
    fn replicas_by_likelihood(&self, submission: &Submission<'_>) -> Vec<Option<SocketAddr>> {
        let objects = self.objects.get(&submission.uid);
        let object = objects.iter().find(|object| *object.namespace == *submission.namespace && object.is_connected());
        let named = object.and_then(|object| object.connection.as_ref());
        let is_named = |holder: &HolderIdentity| named.is_some_and(|it| holder.is(&it.replica, &it.incarnation));

        let mut addresses = vec![None];
        for replica in self.replicas.lock().replicas(now().instant) {
            if replica.holder == self.holder {
                continue;
            }
            let Some(address) = replica.address else { continue };
            if is_named(&replica.holder) {
                addresses.insert(0, Some(address));
            } else if replica.is_alive {
                addresses.push(Some(address));
            }
        }
        addresses
    }

    fn deliver(
        &self,
        Submission { user, namespace, uid, message }: &Submission<'_>,
    ) -> Result<Response, SubmissionError> {
        self.agents.send(user, namespace, *uid, message.clone())?;
        tracing::info!(user, namespace, %uid, capability = message.capability, "accepted a custom message");
        Ok(self.respond((StatusCode::ACCEPTED, "Accepted"), "the message is queued for the agent"))
    }

    async fn forward(
        &self,
        replica: SocketAddr,
        Submission { user, namespace, uid, message }: &Submission<'_>,
        headers: &HeaderMap,
    ) -> Result<Response, SubmissionError> {
        let mut head = http::Request::post("/").header(SENDER, *user);
        for name in [cloud_event::SUBJECT, cloud_event::TYPE] {
            if let Some(value) = headers.get(name) {
                head = head.header(name, value);
            }
        }
        let path = format!("/v1/agents/{}/{uid}/custom-messages", utf8_percent_encode(namespace, NON_ALPHANUMERIC));
        let response = self.client.send(replica, &path, head, message.data.clone()).await;
        let response = response.map_err(SubmissionError::Replica)?;
        if response.status() == StatusCode::CONFLICT {
            return Err(CustomMessageError::AgentOffline.into());
        }
        Ok(response.into_response())
    }

    fn reject(&self, error: &SubmissionError) -> Response {
        self.respond(error.status(), &error.to_string())
    }

    fn respond(&self, (status, reason): (StatusCode, &'static str), message: &str) -> Response {
        self.outcomes.get_or_create(&[("outcome", reason)]).inc();
        let advice = match status {
            StatusCode::UNAUTHORIZED => Some([(header::WWW_AUTHENTICATE, "Bearer")]),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => Some([(header::RETRY_AFTER, "5")]),
            _ => None,
        };
        let body = serde_json::json!({"reason": reason, "message": message});
        (status, advice, [(header::CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response()
    }
}

async fn read_message(headers: &HeaderMap, body: Body) -> Result<CustomMessage, SubmissionError> {
    let attribute = |name| cloud_event::attribute(headers, name).ok_or(SubmissionError::Attributes);
    let (capability, r#type) = (attribute(cloud_event::SUBJECT)?, attribute(cloud_event::TYPE)?);
    let data = cloud_event::read_data(body).await.ok_or(SubmissionError::Body)?;
    Ok(CustomMessage { capability, r#type, data })
}

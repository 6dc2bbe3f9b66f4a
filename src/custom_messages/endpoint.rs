//! Handles `POST /v1/agents/{namespace}/{uid}/custom-messages`.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{ConnectInfo, Path, Request, State},
    response::{IntoResponse as _, Response},
    routing::post,
};
use http::{StatusCode, header};
use opamp::{InstanceUid, messages::CustomMessage, session::custom::CustomMessageError};
use prometheus_client::metrics::{counter::Counter, family::Family};
use tokio::time::timeout;

use super::{
    cloud_event::{self, ATTRIBUTE_LIMIT, DATA_LIMIT},
    quota::LocalAgents,
    replicas::{FORWARDED, ReplicaClient},
};
use crate::{
    agents::cache::AgentCache,
    authentication::senders::{SenderAuthorizer, SenderError},
};

/// Timeout of a whole request: the reviews, the body, and the answer of another replica.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum length of the name of a namespace.
const NAMESPACE_BYTES: usize = 63;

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
    /// The name of this replica.
    pub replica: String,
    pub replicas: ReplicaClient,
    pub outcomes: Family<[(&'static str, &'static str); 1], Counter>,
}

impl MessageEndpoint {
    /// Returns the route of the endpoint.
    pub fn router(self: Arc<Self>) -> Router {
        let not_found = async |State(endpoint): State<Arc<Self>>| endpoint.reject(&SubmissionError::Route);
        Router::new()
            .route("/v1/agents/{namespace}/{uid}/custom-messages", post(Self::answer).fallback(not_found))
            .fallback(not_found)
            .with_state(self)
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
        let attribute = |name| cloud_event::attribute(&head.headers, name).ok_or(SubmissionError::Attributes);
        let (capability, r#type) = (attribute(cloud_event::SUBJECT)?, attribute(cloud_event::TYPE)?);
        let data = cloud_event::read_data(body).await.ok_or(SubmissionError::Body)?;
        // A message is forwarded at most once, so that two replicas with outdated caches cannot pass it back and forth.
        if !head.headers.contains_key(FORWARDED)
            && let Some(replica) = self.other_replica(namespace, uid)
        {
            let response = self.replicas.forward(&replica, &head, data).await.map_err(SubmissionError::Replica)?;
            return Ok(response.into_response());
        }
        self.agents.send(&user, namespace, uid, CustomMessage { capability: capability.clone(), r#type, data })?;
        tracing::info!(user, namespace, %uid, capability, "accepted a custom message");
        Ok(self.respond((StatusCode::ACCEPTED, "Accepted"), "the message is queued for the agent"))
    }

    /// Returns the replica that the agent is connected to, unless it is this one.
    fn other_replica(&self, namespace: &str, uid: InstanceUid) -> Option<String> {
        let objects = self.objects.get(&uid);
        let object = objects.iter().find(|object| *object.namespace == *namespace && object.is_connected())?;
        Some(object.connection.as_ref()?.replica.to_string()).filter(|replica| *replica != self.replica)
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

//! Publishes events on objects that users create: one for each transition of a condition, not one for each heartbeat.
//!
//! There are no events on Agent objects: ten thousand agents would cause ten thousand writes outside of every budget.
//! The conditions show the current state; an event only shows when it began.

use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::{
    Client,
    runtime::events::{Event, EventType, Recorder, Reporter},
};
use opamp::text::shorten;
use opamp_operator_core::events::{Severity, Transition};
use tokio::time::timeout;

use super::describe;

/// Maximum length of a note in bytes. The API server refuses notes of more than 1,024 bytes.
const NOTE_LIMIT: usize = 1_000;

/// Timeout for publishing one event. The client has no timeout, and the caller waits.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

/// The component that reports the events.
const CONTROLLER: &str = "opamp-operator";

/// Publishes events.
#[derive(Clone)]
pub struct Publisher {
    client: Client,
    reporter: Reporter,
}

impl Publisher {
    /// Creates a publisher that reports as this replica.
    #[must_use]
    pub fn new(client: Client, replica: &str) -> Self {
        let reporter = Reporter { controller: CONTROLLER.into(), instance: Some(replica.into()) };
        Self { client, reporter }
    }

    /// Publishes one event for each transition. Logs failures at debug level only, because events are a convenience.
    pub async fn publish(&self, about: &ObjectReference, transitions: Vec<Transition>) {
        for Transition { severity, reason, note } in transitions {
            let note = shorten(&note, NOTE_LIMIT);
            // A recorder treats a second event with the same reason as a repetition and keeps the first note. With one
            // recorder for all events, users would read an outdated note.
            let recorder = Recorder::new(self.client.clone(), self.reporter.clone());
            let event = Event {
                type_: match severity {
                    Severity::Normal => EventType::Normal,
                    Severity::Warning => EventType::Warning,
                },
                reason: reason.into(),
                note: Some(note).filter(|note| !note.is_empty()),
                action: "Reconcile".into(),
                secondary: None,
            };
            match timeout(PUBLISH_TIMEOUT, recorder.publish(&event, about)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::debug!(error = describe(&error), reason, "cannot publish an event"),
                Err(_) => tracing::debug!(reason, "publishing an event timed out"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, sync::Arc};

    use http::{Request, Response};
    use http_body_util::{BodyExt, Full};
    use kube::client::Body;
    use parking_lot::Mutex;
    use serde_json::Value;

    use super::*;

    /// Returns a publisher whose API server accepts all events, and the requests to that server: method and note.
    fn publisher() -> (Publisher, Arc<Mutex<Vec<String>>>) {
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let received = Arc::clone(&requests);
        let service = tower::service_fn(move |request: Request<Body>| {
            let received = Arc::clone(&received);
            async move {
                let (parts, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                let event: Value = serde_json::from_slice(&body).unwrap();
                received.lock().push(format!("{} {}", parts.method, event["note"].as_str().unwrap()));
                Ok::<_, Infallible>(Response::new(Full::new(body)))
            }
        });
        (Publisher::new(Client::new(service, "default"), "replica-0"), requests)
    }

    #[tokio::test]
    async fn each_transition_is_published_with_its_own_note() {
        let (publisher, requests) = publisher();
        let fleet = ObjectReference { name: Some("edge".into()), namespace: Some("t".into()), ..Default::default() };
        for note in ["first", "second"] {
            let event = Transition { severity: Severity::Normal, reason: "RevisionCreated", note: note.into() };
            publisher.publish(&fleet, vec![event]).await;
        }
        assert_eq!(*requests.lock(), ["POST first", "POST second"]);
    }
}

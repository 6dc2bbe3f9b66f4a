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
    use fake_api_server::{ApiServer, Request};

    use super::*;

    #[tokio::test]
    async fn each_transition_is_published_with_its_own_note() {
        let server = ApiServer::default();
        let publisher = Publisher::new(server.client(), "replica-0");
        let fleet = ObjectReference { name: Some("edge".into()), namespace: Some("t".into()), ..Default::default() };
        for note in ["first", "second"] {
            let event = Transition { severity: Severity::Normal, reason: "RevisionCreated", note: note.into() };
            publisher.publish(&fleet, vec![event]).await;
        }
        let describe = |request: &Request| format!("{} {}", request.method, request.body["note"].as_str().unwrap());
        assert_eq!(server.requests().iter().map(describe).collect::<Vec<_>>(), ["POST first", "POST second"]);
    }
}

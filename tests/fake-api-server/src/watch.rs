//! Answers a watch: turns the history of the store into events.

use std::{sync::Arc, time::Duration};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use tokio::{sync::watch::Receiver, time::sleep};

use crate::{
    Failure, Kind, Request,
    selector::Selector,
    store::{Change, Store},
};

/// A real server ends a watch without `timeoutSeconds` after 30 to 60 minutes.
const DEFAULT_TIMEOUT_SECONDS: u64 = 1_800;

/// As in the real API server, `type` precedes `object`. Clients rely on that to decode the object without a copy.
#[derive(Serialize)]
pub(crate) struct WatchEvent {
    #[serde(rename = "type")]
    event_type: &'static str,
    object: Value,
}

/// Returns the events of a watch. They end at its timeout, or with an error if its version is too old.
pub(crate) fn events(
    request: Request,
    kind: &Kind,
    store: Arc<Mutex<Store>>,
) -> Result<BoxStream<'static, WatchEvent>, Failure> {
    let selector = Selector::of(&request, kind)?;
    let timeout = Duration::from_secs(request.number("timeoutSeconds").unwrap_or(DEFAULT_TIMEOUT_SECONDS));
    let writes = store.lock().subscribe();
    let watch = Watch { sent_version: request.number("resourceVersion"), request, selector, store, writes };
    let batches = stream::unfold(Some(watch), async |watch| {
        let mut watch = watch?;
        Some(match watch.next_events().await {
            Ok(events) => (events, Some(watch)),
            Err(failure) => (vec![WatchEvent { event_type: "ERROR", object: failure.status() }], None),
        })
    });
    Ok(batches.flat_map(stream::iter).take_until(sleep(timeout)).boxed())
}

struct Watch {
    request: Request,
    selector: Selector,
    store: Arc<Mutex<Store>>,
    writes: Receiver<u64>,
    /// The client knows all changes up to this version. `None` if it knows no object yet.
    sent_version: Option<u64>,
}

impl Watch {
    /// Waits until there are events for the client.
    async fn next_events(&mut self) -> Result<Vec<WatchEvent>, Failure> {
        loop {
            let events = self.take_events()?;
            if !events.is_empty() {
                return Ok(events);
            }
            self.writes.changed().await.expect("the watch keeps the store alive");
        }
    }

    fn take_events(&mut self) -> Result<Vec<WatchEvent>, Failure> {
        let store = self.store.lock();
        let resource = &self.request.resource;
        let events = if let Some(version) = self.sent_version {
            store.changes_after(resource, version)?.filter_map(|change| self.event_for(change)).collect()
        } else {
            let selected = store.list(resource).into_values().filter(|object| self.selector.selects(object));
            selected.map(|object| self.event("ADDED", &object)).collect()
        };
        self.sent_version = Some(store.version());
        Ok(events)
    }

    /// For the client, an object is added when the selector starts to select it, and deleted when that ends.
    fn event_for(&self, change: &Change) -> Option<WatchEvent> {
        let before = change.before.as_deref().filter(|object| self.selector.selects(object));
        let after = change.after.as_deref().filter(|object| self.selector.selects(object));
        match (before, after) {
            (None, None) => None,
            (None, Some(after)) => Some(self.event("ADDED", after)),
            (Some(_), Some(after)) => Some(self.event("MODIFIED", after)),
            (Some(before), None) => {
                // The client continues its next watch from the version in the last event.
                let mut event = self.event("DELETED", before);
                event.object["metadata"]["resourceVersion"] = change.version.to_string().into();
                Some(event)
            }
        }
    }

    fn event(&self, event_type: &'static str, object: &Value) -> WatchEvent {
        WatchEvent { event_type, object: self.request.present(object) }
    }
}

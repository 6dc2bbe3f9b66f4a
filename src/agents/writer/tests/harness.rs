//! Runs a writer with an in-memory API server and views that the tests set.

use std::{collections::HashMap, sync::Arc, time::Duration};

use opamp::{InstanceUid, session::SessionEnd};
use opamp_operator_api::agent::AgentStatus;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::agent_objects::AgentObjects;
use crate::{
    agents::{
        cache::AgentCache,
        status::view::{self, AgentView, LivenessView, tests::MORNING},
        writer::{AgentViews, StatusWriter, WriterLimits, metrics::StatusWriterMetrics, queue::Urgency},
    },
    kubernetes::leases::HolderIdentity,
};

/// A call of [`AgentViews`].
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ViewsCall {
    Remembered(Box<AgentStatus>),
    Superseded { claim_number: u64, by: String },
    Finished { claim_number: u64 },
}

#[derive(Default)]
struct Views {
    views: Mutex<HashMap<InstanceUid, AgentView>>,
    calls: Mutex<Vec<ViewsCall>>,
}

impl AgentViews for Views {
    fn has_memory_for_object(&self, _share: opamp::shares::ShareKey) -> bool {
        true
    }

    fn view(&self, uid: &InstanceUid) -> Option<AgentView> {
        self.views.lock().get(uid).cloned()
    }

    fn existing_status_found(&self, _: &InstanceUid, _: &str, status: &AgentStatus) {
        self.calls.lock().push(ViewsCall::Remembered(Box::new(status.clone())));
    }

    fn superseded(&self, _: &InstanceUid, claim_number: u64, by: &AgentStatus) {
        let by = by.connection.as_ref().map(|connection| connection.replica.clone()).unwrap_or_default();
        self.calls.lock().push(ViewsCall::Superseded { claim_number, by });
    }

    fn status_finished(&self, uid: &InstanceUid, claim_number: u64) {
        let mut views = self.views.lock();
        if views.get(uid).is_some_and(|view| view.claim_number == claim_number && !view.is_connected()) {
            views.remove(uid);
        }
        self.calls.lock().push(ViewsCall::Finished { claim_number });
    }
}

pub(super) struct TestWriter {
    pub(super) server: AgentObjects,
    pub(super) cache: AgentCache,
    pub(super) writer: StatusWriter,
    views: Arc<Views>,
}

impl TestWriter {
    /// Starts replica `opamp-operator-0` in its first run. The cache contains the objects that the server has at this
    /// time.
    pub(super) fn start(server: AgentObjects, limits: WriterLimits) -> Self {
        let cache = AgentCache::with_agents(server.list());
        let owner = HolderIdentity::new("opamp-operator-0", "first");
        let writer = StatusWriter::new(owner, "opamp-system", limits, StatusWriterMetrics::default());
        let views = Arc::new(Views::default());
        tokio::spawn(writer.clone().run(server.client(), cache.clone(), Arc::clone(&views) as Arc<dyn AgentViews>));
        Self { server, cache, writer, views }
    }

    pub(super) fn empty() -> Self {
        Self::start(AgentObjects::default(), WriterLimits::default())
    }

    pub(super) fn change(&self, uid: InstanceUid, change: impl FnOnce(&mut AgentView)) {
        change(self.views.views.lock().entry(uid).or_insert_with(view::tests::view));
        self.writer.mark_changed(uid, Urgency::Other);
    }

    pub(super) fn disconnect(&self, uid: InstanceUid) {
        self.change(uid, |view| {
            view.connection.liveness = LivenessView::Disconnected { since: MORNING, cause: SessionEnd::SocketClosed };
        });
    }

    /// Waits until no write is pending.
    pub(super) async fn wait_until_written(&self) {
        while self.writer.pending_writes() > 0 {
            advance_clock(Duration::from_millis(50)).await;
        }
    }

    /// Updates the cache to the objects on the server, as the watch would.
    pub(super) fn sync_cache(&self) {
        self.cache.relist(self.server.list());
    }

    pub(super) fn calls(&self) -> Vec<ViewsCall> {
        std::mem::take(&mut self.views.calls.lock())
    }

    pub(super) fn status(&self, namespace: &str, uid: InstanceUid) -> AgentStatus {
        let object = self.server.object(namespace, &uid.to_string()).expect("the object");
        serde_json::from_value(object["status"].clone()).expect("a status")
    }

    pub(super) fn epoch(&self, namespace: &str, uid: InstanceUid) -> i64 {
        self.status(namespace, uid).connection.expect("a connection").epoch
    }
}

/// Advances the runtime's paused clock.
pub(super) async fn advance_clock(time: Duration) {
    tokio::time::sleep(time).await;
}

pub(super) fn agent(number: u8) -> InstanceUid {
    InstanceUid::from_wire(&[number; 16]).expect("16 bytes")
}

/// Returns a status that another replica has written.
pub(super) fn of_another_replica(epoch: i64) -> Value {
    json!({
        "observedGeneration": 1,
        "connection": {"transport": "HTTP", "replica": "opamp-operator-1", "incarnation": "other", "epoch": epoch,
            "since": "2026-11-29T12:00:00Z", "method": "Anonymous", "identity": "anonymous", "remoteAddress": "10.0.0.9:1"},
        "attributes": {"identifying": {"service.name": "from-the-status"}},
        "capabilities": ["ReportsStatus"],
    })
}

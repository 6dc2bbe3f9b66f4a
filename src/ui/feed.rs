//! Computes the overview once for all viewers, and not at all while there is none.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, watch},
    task::spawn_blocking,
    time::{Instant, sleep_until},
};

use super::overview::Overview;
use crate::{agent_table::AgentTable, agents::cache::AgentCache, fleet_cache::FleetCache};

/// Knows which overview a viewer has seen.
pub(super) type Subscription = watch::Receiver<Option<Arc<Overview>>>;

/// Changes within this period reach viewers as one.
const MERGE_PERIOD: Duration = Duration::from_millis(250);

/// Publishes the overview.
#[derive(Default)]
pub struct OverviewFeed {
    /// `None` after the last viewer has left.
    latest: watch::Sender<Option<Arc<Overview>>>,
    requested: Notify,
}

impl OverviewFeed {
    /// Follows the table and the fleets until the future is dropped.
    pub async fn run(&self, objects: AgentCache, table: Arc<AgentTable>, fleet_cache: &FleetCache) {
        objects.synced().await;
        // The senders live as long as the caches, so waiting cannot fail.
        let _ = fleet_cache.synced().wait_for(|synced| *synced).await;
        let mut fleets = fleet_cache.objects();
        let mut shown = None;
        loop {
            if self.latest.is_closed() {
                self.latest.send_replace(None);
                shown = None;
                self.requested.notified().await;
            }
            let next = Instant::now() + MERGE_PERIOD;
            let version = Some(table.version());
            if version != shown || fleets.has_changed().unwrap_or(false) {
                shown = version;
                let fleets = fleets.borrow_and_update().clone();
                let table = Arc::clone(&table);
                let overview = spawn_blocking(move || Arc::new(Overview::new(&fleets, &table.content().agents)));
                self.latest.send_replace(overview.await.ok());
            }
            sleep_until(next).await;
        }
    }

    pub(super) fn subscribe(&self) -> Subscription {
        let mut viewer = self.latest.subscribe();
        viewer.mark_changed();
        viewer
    }

    /// Waits for an overview that this viewer has not seen.
    pub(super) async fn next(&self, viewer: &mut Subscription) -> Arc<Overview> {
        loop {
            // This cannot fail, because `self` owns the sender.
            let _ = viewer.changed().await;
            match viewer.borrow_and_update().clone() {
                Some(overview) => return overview,
                None => self.requested.notify_one(),
            }
        }
    }
}

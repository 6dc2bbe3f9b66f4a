//! An OTLP/HTTP backend that checks its token, counts items, and can be down.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use axum::{Router, extract::State};
use bytes::Bytes;
use http::{HeaderMap, StatusCode, header::AUTHORIZATION};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::{
    LIMIT,
    traffic::{ITEMS_PER_ROUND, Item},
};
use crate::harness::wait_for;

pub const TOKEN: &str = "the-right-token";

/// It runs until the test ends.
pub struct Backend {
    address: SocketAddr,
    state: Arc<BackendState>,
}

#[derive(Default)]
struct BackendState {
    is_down: AtomicBool,
    /// The places of the items that have arrived, by collector and round.
    items: Mutex<BTreeMap<(usize, u64), BTreeSet<usize>>>,
}

impl Backend {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let backend = Self { address: listener.local_addr().expect("an address"), state: Arc::default() };
        let router = Router::new().fallback(receive).with_state(Arc::clone(&backend.state));
        tokio::spawn(axum::serve(listener, router).into_future());
        backend
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn go_down(&self) {
        self.state.is_down.store(true, Ordering::Relaxed);
    }

    pub fn come_back(&self) {
        self.state.is_down.store(false, Ordering::Relaxed);
    }

    /// Waits until each item that a collector was sent in these rounds has arrived.
    pub async fn has_all(&self, collector: usize, rounds: Range<u64>) {
        wait_for(&format!("collector {collector} has delivered the rounds {rounds:?}"), LIMIT, async || {
            let items = self.state.items.lock();
            let count = |round: &u64| items.get(&(collector, *round)).map_or(0, BTreeSet::len);
            let incomplete: Vec<_> = rounds.clone().filter(|round| count(round) < ITEMS_PER_ROUND).collect();
            if incomplete.is_empty() { Ok(()) } else { Err(format!("items are missing in {incomplete:?}")) }
        })
        .await;
    }
}

async fn receive(State(state): State<Arc<BackendState>>, headers: HeaderMap, body: Bytes) -> StatusCode {
    if state.is_down.load(Ordering::Relaxed) {
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    if headers.get(AUTHORIZATION).is_none_or(|token| token != TOKEN) {
        return StatusCode::UNAUTHORIZED;
    }
    for Item { collector, round, place } in Item::find_all(&body) {
        state.items.lock().entry((collector, round)).or_default().insert(place);
    }
    StatusCode::OK
}

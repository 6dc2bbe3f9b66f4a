//! Starts the live page.

use std::{net::Ipv4Addr, sync::Arc};

use anyhow::Context as _;
use axum::Router;
use tokio::net::TcpListener;

use super::{http_server::HttpServer, parts::ServingParts, settings::OperatorSettings};
use crate::ui::{feed::OverviewFeed, server::UiServer};

/// Maximum number of open connections. A browser opens up to six.
const CONNECTIONS: usize = 256;

/// Serves the page until the process ends, if `--ui-port` is set. Returns the routes for the other replicas.
pub(super) async fn start(settings: &OperatorSettings, serving: &ServingParts) -> anyhow::Result<Router> {
    let server = Arc::new(UiServer {
        feed: OverviewFeed::default(),
        fleet_cache: Arc::clone(&serving.fleet_cache),
        objects: serving.agents.clone(),
        table: Arc::clone(&serving.table),
        leader: serving.leader.subscribe(),
        replicas: serving.replica_client.clone(),
        client: settings.client.clone(),
        requests: serving.writer.requests(),
        ages: settings.watches.ages().clone(),
    });
    let (shared, table) = (Arc::clone(&server), Arc::clone(&serving.table));
    tokio::spawn(async move { shared.feed.run(shared.objects.clone(), table, &shared.fleet_cache).await });
    if let Some(port) = settings.arguments.ui_port {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener =
            listener.with_context(|| format!("cannot listen on 127.0.0.1:{port}; choose another --ui-port"))?;
        let router = Arc::clone(&server).router();
        tokio::spawn(HttpServer { router, tls: None, max_connections: CONNECTIONS }.serve(listener));
    }
    Ok(server.router_for_replicas())
}

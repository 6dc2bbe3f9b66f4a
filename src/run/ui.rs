//! Starts the live page.

use std::{net::Ipv4Addr, sync::Arc};

use anyhow::Context as _;
use tokio::net::TcpListener;

use super::{http_server::HttpServer, settings::OperatorSettings};
use crate::{
    agents::cache::AgentCache,
    fleet_cache::FleetCache,
    kubernetes::ApiRequests,
    ui::{feed::OverviewFeed, server::UiServer},
};

/// Maximum number of open connections. A browser opens up to six.
const CONNECTIONS: usize = 256;

/// Serves the page until the process ends, if `--ui-port` is set.
pub(super) async fn start(
    settings: &OperatorSettings,
    agents: AgentCache,
    fleet_cache: Arc<FleetCache>,
    requests: ApiRequests,
) -> anyhow::Result<()> {
    let Some(port) = settings.arguments.ui_port else { return Ok(()) };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.with_context(|| format!("cannot listen on 127.0.0.1:{port}; choose another --ui-port"))?;
    let (client, ages) = (settings.client.clone(), settings.watches.ages().clone());
    let server = Arc::new(UiServer { feed: OverviewFeed::default(), fleet_cache, client, requests, ages });
    let shared = Arc::clone(&server);
    tokio::spawn(async move { shared.feed.run(agents, &shared.fleet_cache).await });
    tokio::spawn(HttpServer { router: server.router(), tls: None, max_connections: CONNECTIONS }.serve(listener));
    Ok(())
}

//! Connects custom messages to the bridge, and serves the port for clients that send them.

use std::sync::Arc;

use anyhow::Context as _;
use axum::Router;
use opamp::session::OneTimeMessage;
use opamp_server::{ListenerTls, ServerCertificate};
use prometheus_client::{metrics::family::Family, registry::Registry};
use tokio::net::TcpListener;

use super::{http_server::HttpServer, parts::ServingParts, settings::OperatorSettings};
use crate::{
    authentication::senders::SenderAuthorizer,
    custom_messages::{
        endpoint::MessageEndpoint,
        quota::LocalAgents,
        sinks::{SinkDependencies, Sinks},
    },
    kubernetes::events::Publisher,
};

/// Maximum number of open connections. Each may hold a body of 1 MiB after its client is authorized.
const CONNECTIONS: usize = 128;

/// Starts both directions. They run until the process ends. Returns the routes for the other replicas.
pub(super) async fn start(
    settings: &OperatorSettings,
    serving: &ServingParts,
    certificate: &Arc<ServerCertificate>,
    registry: &mut Registry,
) -> anyhow::Result<Router> {
    let bridge = Arc::clone(&serving.bridge);
    let memory = settings.memory.budget.clone();
    let agents = LocalAgents::new(
        Box::new(move |namespace, uid, it| bridge.send_custom_message(namespace, uid, it)),
        memory.clone(),
    );
    let (client, replica) = (&settings.client, &settings.holder.replica);
    let parts = SinkDependencies {
        client: client.clone(),
        publisher: Publisher::new(client.clone(), replica),
        fleets: Arc::clone(&serving.fleet_cache),
        hosts: settings.arguments.sink_hosts.clone(),
        memory,
        agents: Arc::clone(&agents),
    };
    let sinks = Sinks::new(parts, registry);
    tokio::spawn(Arc::clone(&sinks).remove_undeclared_regularly());
    serving.bridge.subscribe(Box::new(move |fleet, uid, message| {
        if let OneTimeMessage::Custom(message) = message {
            sinks.publish(fleet, uid, message);
        }
    }));

    let Some(address) = settings.arguments.messages_listen else { return Ok(Router::new()) };
    let certificate = settings.tls_secret().map(|_| Arc::clone(certificate));
    let endpoint = Arc::new(MessageEndpoint {
        authorizer: SenderAuthorizer::new(client.clone(), &serving.authenticator),
        objects: serving.agents.clone(),
        agents,
        holder: settings.holder.clone(),
        replicas: Arc::clone(&serving.replicas),
        client: serving.replica_client.clone(),
        outcomes: Family::default(),
    });
    registry.register("message_requests", "Requests to send a custom message, by outcome", endpoint.outcomes.clone());
    let tls = certificate.map(|certificate| ListenerTls::new(certificate, None)).transpose()?;
    let listener = TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;

    tokio::spawn(
        HttpServer { router: Arc::clone(&endpoint).router(), tls, max_connections: CONNECTIONS }.serve(listener),
    );
    Ok(endpoint.router_for_replicas())
}

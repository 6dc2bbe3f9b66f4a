//! Checks that the custom resource definitions are installed.

use std::time::Duration;

use anyhow::ensure;
use kube::{Client, Resource as _};
use tokio::time::timeout;

use crate::{
    api::{
        agent::Agent, agent_fleet::AgentFleet, connection_settings::ConnectionSettings, remote_config::RemoteConfig,
    },
    kubernetes::describe,
};

/// Timeout of the request. A server that does not answer in time is treated as unavailable.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns an error if a definition is missing. Otherwise every watch would fail with an unhelpful message. It is no
/// error if the API server does not answer: the watches wait for it.
pub async fn check_installed(client: &Client) -> anyhow::Result<()> {
    let version = AgentFleet::api_version(&());
    let installed = match timeout(REQUEST_TIMEOUT, client.list_api_group_resources(&version)).await {
        Ok(Ok(definitions)) => definitions.resources,
        Ok(Err(kube::Error::Api(status))) if status.code == 404 => Vec::new(),
        Ok(Err(error)) => {
            tracing::warn!(error = describe(&error), "the API server does not respond yet; waiting for it");
            return Ok(());
        }
        Err(_) => {
            tracing::warn!("the API server does not respond yet; waiting for it");
            return Ok(());
        }
    };
    for kind in [AgentFleet::kind(&()), RemoteConfig::kind(&()), ConnectionSettings::kind(&()), Agent::kind(&())] {
        ensure!(
            installed.iter().any(|definition| definition.kind == kind),
            "the custom resource definition of {kind} is missing; install the definitions with: opamp-operator crds | kubectl apply --server-side -f -"
        );
    }
    Ok(())
}

//! Checks that the custom resource definitions are installed.

use std::time::Duration;

use anyhow::ensure;
use kube::{Client, Resource as _};
use opamp_operator_api::{agent_fleet::AgentFleet, crds};
use tokio::time::timeout;

use crate::kubernetes::RequestError;

/// Timeout of the request. A server that does not answer in time is treated as unavailable.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns an error if a definition is missing. Otherwise every watch would fail with an unhelpful message. An API
/// server that does not answer is not an error: the watches wait for it.
pub async fn check_installed(client: &Client) -> anyhow::Result<()> {
    let version = AgentFleet::api_version(&());
    let response = timeout(REQUEST_TIMEOUT, client.list_api_group_resources(&version)).await;
    let installed = match response.map_or(Err(RequestError::NoAnswer), |result| Ok(result?)) {
        Ok(definitions) => definitions.resources,
        Err(RequestError::NotFound) => Vec::new(),
        Err(error) => {
            tracing::warn!(%error, "the API server does not respond yet; waiting for it");
            return Ok(());
        }
    };
    for kind in crds::all().into_iter().map(|definition| definition.spec.names.kind) {
        ensure!(
            installed.iter().any(|definition| definition.kind == kind),
            "the custom resource definition of {kind} is missing; install the definitions with: opamp-operator crds | kubectl apply --server-side -f -"
        );
    }
    Ok(())
}

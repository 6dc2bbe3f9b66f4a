//! Reads the Secret with the history of a fleet, and restores the status from it.

use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt as _};
use opamp_operator_api::agent_fleet::{AgentFleet, AgentFleetStatus};
use opamp_operator_core::{
    events::{Severity, Transition},
    fleets::history_secret::{FleetHistory, HISTORY_KEY, HISTORY_TYPE, StoredHistory, history_secret_name},
    revisions::references::SourceKind,
    status_update::StatusUpdate,
};
use opamp_server::work::without_stalling;

use crate::{
    controllers::{
        apply::update_status,
        context::{Context, LeaderContext},
        inputs::{InputSnapshot, sources::SourceContent},
        runtime::ReconcileResult,
    },
    kubernetes::RequestError,
};

/// Returns the state of the Secret, and tracks it.
pub(super) async fn observe(
    fleet: &AgentFleet,
    inputs: &mut InputSnapshot,
    replica: &Context,
) -> Result<StoredHistory, RequestError> {
    let name = history_secret_name(&fleet.name_any());
    let version = inputs.track(SourceKind::Secret, &name);
    let is_new = fleet.status.as_ref().is_none_or(|status| status.first_created_at.is_none());
    // A restore creates the Secret moments before the fleet, and the watch may not have shown it yet. A fleet must not
    // begin a new history because of that, or because of an error.
    if is_new && replica.policy.serves(&inputs.object.namespace) {
        let secrets: Api<Secret> = Api::namespaced(replica.client.clone(), &inputs.object.namespace);
        let secret = match replica.requests.send_after_pause(secrets.get_opt(&name)).await {
            // The fleet's status says that the operator lacks the right, when it cannot store a revision.
            Ok(None) | Err(RequestError::Refused(_)) => return Ok(StoredHistory::Missing),
            Ok(Some(secret)) => secret,
            Err(error) => return Err(error),
        };
        let version = secret.resource_version().unwrap_or_default();
        return Ok(StoredHistory::Found { version, history: parse(&secret.into()) });
    }
    let Some(version) = version else { return Ok(StoredHistory::Missing) };
    let content = inputs.content(SourceKind::Secret, &name).await?;
    Ok(StoredHistory::Found { version, history: content.ok().and_then(parse) })
}

fn parse(content: &SourceContent) -> Option<Box<FleetHistory>> {
    if content.secret_type.as_deref() != Some(HISTORY_TYPE) {
        return None;
    }
    let json = content.values.get(HISTORY_KEY)?;
    without_stalling(json.len(), || FleetHistory::parse(json)).map(Box::new)
}

/// Replaces the status of a fleet. The next reconcile continues from there.
pub(super) async fn restore(
    fleet: &AgentFleet,
    restored: &AgentFleetStatus,
    context: &LeaderContext,
) -> ReconcileResult {
    let secret = history_secret_name(&fleet.name_any());
    let note = format!("the status knew less than Secret {secret}, so the fleet continues from that history");
    let event = Transition { severity: Severity::Normal, reason: "HistoryRestored", note };
    let written = match StatusUpdate::between(&fleet.status.clone().unwrap_or_default(), restored, [event]) {
        Some(update) => update_status(fleet, update, &context.replica).await.map(drop),
        None => Ok(()),
    };
    context.fleets.finish_write(fleet, written)
}

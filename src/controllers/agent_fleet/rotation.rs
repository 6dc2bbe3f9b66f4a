//! Compares the revisions of a fleet with the Secrets that they have copied values from.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use opamp_operator_api::{agent_fleet::AgentFleet, rollout::RolloutVerb};
use opamp_operator_core::{
    fleets::fleet::RevisionReferences,
    revisions::{
        compile::{CompilationResult, seal},
        rotation::{rotated, rotated_secrets, value_references},
    },
    rollout::requests::pending_command,
};
use opamp_server::{now, work::off_runtime};

use super::reconcile::{ObservedOffer, within_budget};
use crate::{
    controllers::{context::LeaderContext, inputs::InputSnapshot, runtime::share_key},
    kubernetes::RequestError,
};

/// What has changed in these Secrets.
#[derive(Default)]
pub(super) struct Rotation {
    /// The names of the Secrets with new values, by the short hash of a revision. The next plan may complete the update.
    pub secrets: BTreeMap<String, BTreeSet<String>>,
    /// The current revision with these values, if a user has asked for it.
    pub revision: Option<CompilationResult>,
}

pub(super) async fn observe(
    fleet: &AgentFleet,
    offer: &ObservedOffer,
    inputs: &InputSnapshot,
    context: &Arc<LeaderContext>,
) -> Result<Rotation, RequestError> {
    let offered = RevisionReferences::of(fleet);
    let revisions: Vec<_> = offered.distinct().filter_map(|hash| offer.loaded(hash)).collect();
    let mut references = BTreeSet::new();
    for revision in &revisions {
        references.extend(value_references(revision).cloned());
        references.extend(revision.without_files().references());
    }
    let found = inputs.resolve(&references).await?;
    let changes = revisions.iter().map(|revision| (revision.hash().short(), rotated_secrets(revision, &found)));
    let secrets: BTreeMap<_, _> = changes.filter(|(_, names)| !names.is_empty()).collect();

    let outdated = offered.current.filter(|current| secrets.contains_key(current)).and_then(|hash| offer.loaded(&hash));
    let (Some(current), Some(RolloutVerb::Rotate)) = (outdated, pending_command(fleet, now().wall)) else {
        return Ok(Rotation { secrets, revision: None });
    };
    let share = share_key(&inputs.object);
    let account = context.replica.watch_client.budget().account(share);
    let _turn = context.replica.fleet_cache.heavy_work.turn(share).await;
    let revision = off_runtime(|| within_budget(&account, || seal(rotated(&current, &found), Vec::new())));
    Ok(Rotation { secrets, revision: Some(revision) })
}

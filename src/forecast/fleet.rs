//! Predicts the revision and the rollout of each fleet.

use std::{collections::BTreeMap, sync::Arc};

use jiff::Timestamp;
use kube::ResourceExt as _;

use super::{
    change::{ClusterChange, FleetEdit, ForecastError, NamespaceInputs},
    members::{Membership, memberships, offered_revision},
    receivers::{KnownRevisions, PredictedResult, ReceivingAgent},
};
use crate::{
    api::{
        agent_fleet::{AgentFleet, AgentFleetStatus},
        freeze::{FREEZE_ANNOTATION, Freeze},
        rollout::RolloutPhase,
    },
    controllers::agent_fleet::rollout::{
        history::short,
        planner::{RolloutInputs, advance},
        preview::{StepPreview, preview},
    },
    kubernetes::ObjectKey,
    revisions::{
        compile::{Compiled, not_ready_message},
        references::SourceReference,
        revision::Revision,
        validation::credentials::validate_use,
    },
};

/// What a change does to one fleet.
#[derive(Default)]
pub struct FleetForecast<'a> {
    /// The status when the operator has taken up the change, after a pause or a freeze.
    pub status: AgentFleetStatus,
    /// Why the fleet would not become ready.
    pub faults: Vec<String>,
    /// Whether a pause or a freeze delays the rollout.
    pub is_delayed: bool,
    /// The old and the new content, if the fleet gets another update revision. It is not redacted.
    pub revisions: Option<[Revision; 2]>,
    /// The credentials that change. They reach all members at once.
    pub rotated: Vec<SourceReference>,
    /// The number of members after the change.
    pub members: usize,
    /// The members whose offer changes.
    pub receivers: Vec<ReceivingAgent<'a>>,
    /// How many of them get an existing revision without steps: they join the fleet, or their rollout is replaced.
    pub immediate: usize,
    /// The number of new members by their previous fleet.
    pub joining: BTreeMap<Option<ObjectKey>, usize>,
    /// The number of previous members by their new fleet.
    pub leaving: BTreeMap<Option<ObjectKey>, usize>,
    /// The steps, if a rollout begins and concerns an agent. Empty if it must wait for agents.
    pub steps: Option<Vec<StepPreview>>,
}

/// Returns a forecast for each fleet that the change affects.
#[must_use]
pub fn forecast(change: &ClusterChange, now: Timestamp) -> Vec<(&FleetEdit, Result<FleetForecast<'_>, ForecastError>)> {
    let (mut revisions, agents) = (KnownRevisions::default(), memberships(change));
    change.revisions.iter().for_each(|revision| revisions.insert(revision.clone()));
    // Agents can come from any fleet, so all revisions must be known first.
    let edits: Vec<_> =
        change.fleets.iter().map(|edit| (edit, compile_edit(edit, change, &mut revisions, now))).collect();
    let affected = edits.into_iter().filter_map(|(edit, compiled)| {
        let key = Some(ObjectKey::of(&edit.after));
        let mut moving = agents.iter().filter(|it| (it.before == key) != (it.after == key)).peekable();
        let compiled = compiled.or_else(|| moving.peek().map(|_| Ok(CompiledEdit::default())))?;
        let members: Vec<_> = agents.iter().filter(|it| it.after == key).collect();
        let result = compiled.and_then(|CompiledEdit { wanted, faults, rotated }| {
            let mut forecast = FleetForecast { faults, rotated, members: members.len(), ..FleetForecast::default() };
            for agent in moving {
                let (counts, other) = if agent.after == key {
                    (&mut forecast.joining, &agent.before)
                } else {
                    (&mut forecast.leaving, &agent.after)
                };
                *counts.entry(other.clone()).or_default() += 1;
            }
            forecast.add_rollout(&edit.after, wanted.as_deref(), &members, &revisions, now)?;
            forecast.add_receivers(&edit.after, &members, &revisions)?;
            Ok(forecast)
        });
        Some((edit, result))
    });
    affected.collect()
}

#[derive(Default)]
struct CompiledEdit {
    /// The complete hash of the revision that the spec asks for.
    wanted: Option<String>,
    faults: Vec<String>,
    rotated: Vec<SourceReference>,
}

/// Returns `None` if the fleet and its inputs stay the same. Adds both revisions to `known`, so that a user who may not
/// read the stored revision gets a forecast, too.
fn compile_edit(
    edit: &FleetEdit,
    change: &ClusterChange,
    known: &mut KnownRevisions,
    now: Timestamp,
) -> Option<Result<CompiledEdit, ForecastError>> {
    let (fleet, [old_inputs, inputs]) = (&edit.after, change.inputs.get(&edit.after.namespace()?)?);
    let (old, new) = (edit.before.as_ref().map(|before| old_inputs.compile(before)), inputs.compile(fleet));
    let packed = old.iter().flatten().chain(&new).map(|compiled| compiled.revision.to_secret(fleet));
    packed.flat_map(|secret| Revision::from_secret(&secret)).for_each(|(_, revision)| known.insert(revision));
    let credentials = old.iter().flatten().flat_map(|it| it.without_files.references());
    let is_rotated =
        |it: &SourceReference| inputs.references.get(it).is_some_and(|new| old_inputs.references.get(it) != Some(new));
    let rotated: Vec<_> = credentials.filter(|it| !old_inputs.unreadable.contains(it)).filter(is_rotated).collect();
    let is_same =
        edit.before.as_ref().is_some_and(|it| it.spec == fleet.spec && Freeze::of(it, now) == Freeze::of(fleet, now));
    if is_same && old.as_ref() == Some(&new) && rotated.is_empty() {
        return None;
    }
    let (mut wanted, mut faults) = match new {
        Ok(compiled) => (Some(compiled.revision.hash().to_string()), credential_faults(&compiled, inputs)),
        Err(faults) => (None, faults.into_iter().map(|(_, message)| message).collect()),
    };
    if let Some(pin) = &fleet.spec.revision {
        let kept = fleet.status.iter().flat_map(|status| &status.revisions).map(|record| record.hash.clone());
        wanted = kept.chain(wanted).find(|hash| short(hash) == pin);
        faults.extend(wanted.is_none().then(|| format!("spec.revision names {pin}, which the fleet does not keep")));
    }
    Some(inputs.check_readable(fleet).map(|()| CompiledEdit { wanted, faults, rotated }))
}

fn credential_faults(compiled: &Compiled, inputs: &NamespaceInputs) -> Vec<String> {
    let Some(settings) = &compiled.without_files.opamp else { return Vec::new() };
    let readable =
        settings.credential_uses().filter(|it| !it.references().iter().any(|it| inputs.unreadable.contains(it)));
    let faults = readable.filter_map(|it| validate_use(&it, &inputs.references));
    faults.map(|(_, why)| not_ready_message(&settings.name, &why)).collect()
}

impl<'a> FleetForecast<'a> {
    /// Returns whether the fleet or one of its agents would fail.
    #[must_use]
    pub fn fails(&self) -> bool {
        !self.faults.is_empty() || self.receivers.iter().any(|agent| agent.result > PredictedResult::Unchecked)
    }

    fn add_rollout(
        &mut self,
        fleet: &AgentFleet,
        wanted: Option<&str>,
        members: &[&Membership<'a>],
        known: &KnownRevisions,
        now: Timestamp,
    ) -> Result<(), ForecastError> {
        let members = &members.iter().map(|member| Arc::clone(&member.agent)).collect::<Vec<_>>();
        let inputs = RolloutInputs {
            wanted,
            commit: None,
            members,
            concerned: None,
            is_current_lost: false,
            leading_since: now,
        };
        let (mut released, before) = (fleet.clone(), fleet.status.clone().unwrap_or_default());
        released.spec.rollout.paused = false;
        released.annotations_mut().remove(FREEZE_ANNOTATION);
        self.status = advance(&released, inputs, now).status;
        let rollout = self.status.rollout.clone().unwrap_or_default();
        self.is_delayed = advance(fleet, inputs, now).status.update_revision != self.status.update_revision
            || fleet.spec.rollout.paused && rollout.phase == RolloutPhase::Progressing;
        let update = self.status.update_revision.as_deref().filter(|it| Some(*it) != before.update_revision.as_deref());
        let (current, Some(update)) = (before.current_revision.as_deref(), update) else { return Ok(()) };
        self.revisions = Some([known.content(current)?, known.content(Some(update))?]);
        let concerned = known.compare(current, update)?.concerned(members, &fleet.uid().unwrap_or_default());
        self.steps = (!concerned.is_empty()).then(|| preview(&fleet.spec.rollout, rollout, &concerned, now));
        if self.steps.iter().flatten().any(|step| step.agents.is_empty()) {
            self.faults.push("the selector of the first step matches no connected agent whose offer changes".into());
        }
        Ok(())
    }

    fn add_receivers(
        &mut self,
        fleet: &AgentFleet,
        members: &[&Membership<'a>],
        known: &KnownRevisions,
    ) -> Result<(), ForecastError> {
        let planned = AgentFleet { status: Some(self.status.clone()), ..fleet.clone() };
        let update =
            self.status.update_revision.as_deref().filter(|_| planned.rollout_phase() == RolloutPhase::Progressing);
        for member in members {
            let next = offered_revision(&member.agent, &planned);
            // Replicas assign an agent before the leader has created the next revision.
            let first = if member.before == member.after {
                next.clone().filter(|it| Some(&**it) != update)
            } else {
                offered_revision(&member.agent, fleet)
            };
            let first = known.receiver(member, first.as_deref())?;
            self.immediate += usize::from(first.is_some());
            self.receivers.extend(known.receiver(member, update.or(next.as_deref()))?.or(first));
        }
        Ok(())
    }
}

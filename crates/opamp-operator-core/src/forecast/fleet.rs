//! Predicts the revision and the rollout of each fleet.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use jiff::Timestamp;
use kube_core::ResourceExt as _;
use opamp_operator_api::{
    ObjectKey,
    agent_fleet::{AgentFleet, AgentFleetStatus},
    freeze::{FREEZE_ANNOTATION, Freeze},
    rollout::RolloutPhase,
};

use super::{
    change::{ClusterChange, FleetEdit, NamespaceInputs},
    members::{Membership, memberships, offered_revision},
    receivers::{KnownRevisions, PredictedResult, ReceivingAgent},
};
use crate::{
    agent_facts::News,
    fleets::fleet::RevisionReferences,
    revisions::{
        compile::{Compiled, not_ready_message},
        references::SourceReference,
        revision::{Revision, RevisionHash},
        validation::{
            collector_config::{Warning, find_lost_exporters},
            credentials::validate_use,
        },
    },
    rollout::{
        history::short,
        planner::{RolloutInputs, advance},
        preview::{StepPreview, preview},
    },
};

/// What a change does to one fleet.
#[derive(Default)]
pub struct FleetForecast<'a> {
    /// The status when the operator has taken up the change, after a pause or a freeze.
    pub status: AgentFleetStatus,
    /// Why the fleet would not become ready.
    pub faults: Vec<String>,
    /// The possible mistakes in the files after the change.
    pub warnings: Vec<Warning>,
    /// The pipelines that go away or lose an exporter.
    pub losses: Vec<String>,
    /// Whether a pause or a freeze delays the rollout.
    pub is_delayed: bool,
    /// The old and the new content, if the fleet gets another update revision. It is not redacted.
    pub revisions: Option<[Revision; 2]>,
    /// The credentials that change. They reach all members at once.
    pub rotated: Vec<SourceReference>,
    /// Whether content from Secrets is unknown. The hash of a new revision, and the order of the agents, are then unknown.
    pub has_placeholders: bool,
    /// The unreadable revisions that may differ from the objects in the cluster. The forecast assumes that they do not.
    pub assumed: Vec<String>,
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
pub fn forecast(change: &ClusterChange, now: Timestamp) -> Vec<(&FleetEdit, FleetForecast<'_>)> {
    let (mut revisions, agents) = (KnownRevisions::default(), memberships(change));
    change.revisions.iter().for_each(|revision| revisions.insert(revision.clone()));
    // Agents can come from any fleet, so all revisions must be known first.
    let edits: Vec<_> =
        change.fleets.iter().map(|edit| (edit, compile_edit(edit, change, &mut revisions, now))).collect();
    let affected = edits.into_iter().filter_map(|(edit, compiled)| {
        let key = Some(ObjectKey::of(&edit.after));
        let mut moving = agents.iter().filter(|it| (it.before == key) != (it.after == key)).peekable();
        let compiled = compiled.or_else(|| moving.peek().map(|_| CompiledEdit::default()))?;
        let members: Vec<_> = agents.iter().filter(|it| it.after == key).collect();
        let CompiledEdit { wanted, faults, warnings, rotated, has_placeholders, assumed } = compiled;
        let mut forecast = FleetForecast {
            faults,
            warnings,
            rotated,
            has_placeholders,
            assumed,
            members: members.len(),
            ..FleetForecast::default()
        };
        for agent in moving {
            let (counts, other) = if agent.after == key {
                (&mut forecast.joining, &agent.before)
            } else {
                (&mut forecast.leaving, &agent.after)
            };
            *counts.entry(other.clone()).or_default() += 1;
        }
        forecast.add_rollout(&edit.after, wanted.as_deref(), &members, &revisions, now);
        forecast.add_receivers(&edit.after, &members, &revisions);
        Some((edit, forecast))
    });
    affected.collect()
}

#[derive(Default)]
struct CompiledEdit {
    /// The complete hash of the revision that the spec asks for.
    wanted: Option<String>,
    faults: Vec<String>,
    warnings: Vec<Warning>,
    rotated: Vec<SourceReference>,
    has_placeholders: bool,
    assumed: Vec<String>,
}

/// Returns `None` if the fleet and its inputs stay the same. Adds both revisions to `known`, so that a user who may not
/// read the stored revision gets a forecast, too.
fn compile_edit(
    edit: &FleetEdit,
    change: &ClusterChange,
    known: &mut KnownRevisions,
    now: Timestamp,
) -> Option<CompiledEdit> {
    let (fleet, [old_inputs, inputs]) = (&edit.after, change.inputs.get(&edit.after.namespace()?)?);
    let (old, new) = (edit.before.as_ref().map(|before| old_inputs.compile(before)), inputs.compile(fleet));
    let packed = old.iter().flatten().chain(&new).map(|compiled| compiled.revision.to_secret(fleet));
    packed.flat_map(|secret| Revision::from_secret(&secret)).for_each(|(_, revision)| known.insert(revision));
    let old_hash = old.iter().flatten().map(|compiled| compiled.revision.hash()).next();
    let assumed = assume_unreadable(fleet, old_hash, known);
    let credentials = old.iter().flatten().flat_map(|it| it.without_files.live_references());
    let is_rotated =
        |it: &SourceReference| inputs.references.get(it).is_some_and(|new| old_inputs.references.get(it) != Some(new));
    let rotated: Vec<_> = credentials.filter(|it| !old_inputs.unreadable.contains(it)).filter(is_rotated).collect();
    let is_same =
        edit.before.as_ref().is_some_and(|it| it.spec == fleet.spec && Freeze::of(it, now) == Freeze::of(fleet, now));
    if is_same && old.as_ref() == Some(&new) && rotated.is_empty() {
        return None;
    }
    let has_placeholders = inputs.has_placeholders(fleet);
    // With placeholders, only the status knows the real hash of the objects in the cluster.
    let real_hash = |hash: RevisionHash| match stored_update(fleet) {
        Some(stored) if has_placeholders && Some(hash) == old_hash => stored,
        _ => hash.to_string(),
    };
    let warnings = new.as_ref().map(|compiled| compiled.warnings.clone()).unwrap_or_default();
    let (mut wanted, mut faults) = match new {
        Ok(compiled) => (Some(real_hash(compiled.revision.hash())), credential_faults(&compiled, inputs)),
        Err(faults) => (None, faults.into_iter().map(|(_, message)| message).collect()),
    };
    if let Some(pin) = &fleet.spec.revision {
        let kept = fleet.status.iter().flat_map(|status| &status.revisions).map(|record| record.hash.clone());
        wanted = kept.chain(wanted).find(|hash| short(hash) == pin);
        faults.extend(wanted.is_none().then(|| format!("spec.revision names {pin}, which the fleet does not keep")));
    }
    Some(CompiledEdit { wanted, faults, warnings, rotated, has_placeholders, assumed })
}

/// Lets the objects in the cluster stand in for the revisions that the user may not read, because they are Secrets.
/// Returns the revisions to warn about. With content from Secrets, the plan cannot compute a hash to compare, so it
/// assumes that the update revision matches, and does not warn about it.
fn assume_unreadable(fleet: &AgentFleet, in_cluster: Option<RevisionHash>, known: &mut KnownRevisions) -> Vec<String> {
    let references = RevisionReferences::of(fleet);
    let unreadable: BTreeSet<_> =
        references.distinct().chain(&fleet.spec.revision).filter(|hash| !known.contains(hash)).cloned().collect();
    let content = known.content(in_cluster.map(|hash| hash.short()).as_deref());
    for hash in &unreadable {
        known.insert_as(hash.clone(), content.clone());
    }
    let is_in_cluster = |hash: &String| content.secret_bytes() > 0 && references.update.as_ref() == Some(hash);
    unreadable.into_iter().filter(|hash| !is_in_cluster(hash)).collect()
}

/// Returns the complete hash of the fleet's update revision.
fn stored_update(fleet: &AgentFleet) -> Option<String> {
    let status = fleet.status.as_ref()?;
    let mut hashes = status.revisions.iter().map(|record| &record.hash);
    hashes.find(|hash| Some(short(hash)) == status.update_revision.as_deref()).cloned()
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
    ) {
        let members = &members.iter().map(|member| Arc::clone(&member.agent)).collect::<Vec<_>>();
        let news = &News::complete(now);
        let inputs = RolloutInputs { wanted, ..RolloutInputs::new(members, news, now) };
        let (mut released, before) = (fleet.clone(), fleet.status.clone().unwrap_or_default());
        released.spec.rollout.paused = false;
        released.annotations_mut().remove(FREEZE_ANNOTATION);
        self.status = advance(&released, inputs, now).status;
        let rollout = self.status.rollout.clone().unwrap_or_default();
        self.is_delayed = advance(fleet, inputs, now).status.update_revision != self.status.update_revision
            || fleet.spec.rollout.paused && rollout.phase == RolloutPhase::Progressing;
        let update = self.status.update_revision.as_deref().filter(|it| Some(*it) != before.update_revision.as_deref());
        let (current, Some(update)) = (before.current_revision.as_deref(), update) else { return };
        let revisions = [known.content(current), known.content(Some(update))];
        self.losses = find_lost_exporters(&revisions[0], &revisions[1], &fleet.spec.selector);
        self.revisions = Some(revisions);
        let affected = known.compare(current, update).affected(members);
        self.steps = (!affected.is_empty()).then(|| preview(&fleet.spec.rollout, rollout, &affected, now));
        if self.steps.iter().flatten().any(|step| step.agents.is_empty()) {
            self.faults.push("the selector of the first step matches no connected agent whose offer changes".into());
        }
    }

    fn add_receivers(&mut self, fleet: &AgentFleet, members: &[&Membership<'a>], known: &KnownRevisions) {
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
            let first = known.receiver(member, first.as_deref());
            self.immediate += usize::from(first.is_some());
            self.receivers.extend(known.receiver(member, update.or(next.as_deref())).or(first));
        }
    }
}

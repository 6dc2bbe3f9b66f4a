//! Reconciles fleets: observes their inputs, has the changes planned, and starts the writes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::Timestamp;
use kube::ResourceExt;
use opamp_server::now;

use super::{
    credentials::{CredentialsPlan, CredentialsSecretChange},
    fleet_counters::{FleetCounters, RolloutTarget, count},
    plan::{AgentFleetPlan, CompilationResult, ObservedFleetState, plan},
    rollout,
};
use crate::{
    api::{agent_fleet::AgentFleet, reasons::FleetReason},
    controllers::{
        apply::{ApplyError, apply_fleet},
        leader::Leader,
        reconcile::{ObjectStates, Reconciled},
        reconciled_object::ReconciledKind,
        work_queue::Work,
    },
    kubernetes::ObjectKey,
    revisions::{
        Inputs, ResolvedReferences,
        compile::{ReferencedSettings, compile},
        revision_secret::revision_secret_name,
        validation::finding::fleet_reasons,
    },
};

/// Delay before the operator tries again to store a Secret that the API server has refused.
const STORAGE_RETRY: Duration = Duration::from_secs(30);

impl Reconciled for AgentFleet {
    type Computed = CompilationResult;
    const KIND: ReconciledKind = ReconciledKind::AgentFleet;

    fn watched(leader: &Leader, key: &ObjectKey) -> Option<Arc<Self>> {
        leader.fleets.get(key).cloned()
    }

    fn states(leader: &mut Leader) -> &mut ObjectStates<Self> {
        &mut leader.fleet_states
    }

    /// Compiles the revision.
    fn compute(leader: &mut Leader, key: &ObjectKey, fleet: &Self) -> Option<CompilationResult> {
        let find = |name: &String| leader.inputs.remote_configs.get(&ObjectKey::new(&key.namespace, name)).cloned();
        let names = fleet.spec.remote_configs.iter().map(|entry| &entry.name);
        let remote_configs: BTreeMap<_, _> = names.filter_map(|name| Some((name.clone(), find(name)?))).collect();
        // Start all fetches at the same time.
        let resolved: Vec<_> = remote_configs.values().map(|object| leader.resolve_bodies(object)).collect();
        let mut bodies = ResolvedReferences::new();
        for (name, resolved) in remote_configs.keys().zip(resolved) {
            match resolved? {
                Ok(found) => bodies.extend(found),
                Err(why) => {
                    return Some(Err(vec![(FleetReason::RemoteConfigNotReady, format!("RemoteConfig {name}: {why}"))]));
                }
            }
        }
        let inputs = Inputs {
            entries: &fleet.spec.remote_configs,
            remote_configs: &remote_configs,
            bodies: &bodies,
            settings: leader.referenced_settings(key, fleet),
            secrets: leader.context.policy.secrets,
        };
        Some(compile(&inputs).map_err(|findings| fleet_reasons(&findings)))
    }

    /// If a Secret cannot be stored, treats the fleet like one with invalid inputs until the next attempt: it continues
    /// to offer the last revision, and its status contains the reason.
    fn finish_write(leader: &mut Leader, key: ObjectKey, outcome: Result<Option<Self>, ApplyError>) {
        let state = leader.fleet_states.entry(key.clone()).or_default();
        // Without a result, an input has changed in the meantime, and the next plan stores other Secrets.
        if let Err(error @ ApplyError::NotStored(..)) = &outcome
            && state.result().is_some()
        {
            state.set_result(Err(vec![(FleetReason::StorageFailed, error.to_string())]));
            leader.work_queue.schedule(Work::RetryStorage(key.clone()), now().instant + STORAGE_RETRY);
        }
        leader.finish_write(key.clone(), outcome);
        leader.schedule_objects_of_fleet(&key);
        leader.schedule_count();
    }
}

impl Leader {
    pub fn reconcile_fleet(&mut self, key: ObjectKey) {
        // Use the same time for the plan and for the next deadline. Otherwise, a deadline between the two times would
        // be missed.
        let (now, time) = (now().instant, Timestamp::now());
        let Some((fleet, revision)) = self.prepare::<AgentFleet>(&key) else { return };
        let Some(mut credentials) = self.plan_credentials(&key, &fleet, &revision) else { return };
        // After a Secret could not be stored, wait for the next attempt.
        if let Err(reasons) = &*revision
            && reasons.iter().any(|(reason, _)| *reason == FleetReason::StorageFailed)
        {
            credentials.change = CredentialsSecretChange::Nothing;
        }
        let plan = self.plan_fleet(&key, &fleet, &revision, &credentials, time);
        // RemoteConfigs wait only for the status of the fleet, not for its Secrets.
        if plan.status.is_none() && self.fleet_states.entry(key.clone()).or_default().mark_in_status() {
            self.schedule_objects_of_fleet(&key);
        }
        if plan.is_empty() {
            let deadline = fleet.status.as_ref().and_then(|status| rollout::next_deadline(status, time));
            let wait = deadline.and_then(|deadline| Duration::try_from(deadline.duration_since(time)).ok());
            if let Some(wait) = wait {
                self.work_queue.schedule(Work::Reconcile(ReconciledKind::AgentFleet, key), now + wait);
            }
            return;
        }
        let (context, publisher) = (Arc::clone(&self.context), self.publisher.clone());
        self.start_write(key, async move { apply_fleet(&context, &publisher, &fleet, plan).await });
    }

    fn plan_fleet(
        &self,
        key: &ObjectKey,
        fleet: &AgentFleet,
        revision: &CompilationResult,
        credentials: &CredentialsPlan,
        time: Timestamp,
    ) -> AgentFleetPlan {
        let uid = fleet.uid().unwrap_or_default();
        let stored = self.inputs.stored_revisions(&key.namespace, &revision_secret_name(&uid, ""));
        let joining = self.fleet_counters.get(key).filter(|_| rollout::is_joining(fleet.status.as_ref(), time));
        let joining = joining.map(FleetCounters::while_joining);
        let observed = ObservedFleetState {
            inputs: revision,
            credentials,
            stored: &stored,
            counters: joining.as_ref().or_else(|| self.fleet_counters.get(key)),
            reached_object_limit: self.reached_object_limit,
            enrollment: &self.enrollment_faults(key, fleet, revision),
            policy: &self.context.policy,
        };
        plan(fleet, &observed, time)
    }

    fn referenced_settings<'a>(&'a self, key: &ObjectKey, fleet: &'a AgentFleet) -> ReferencedSettings<'a> {
        let Some(reference) = &fleet.spec.connection_settings else { return ReferencedSettings::None };
        let found = self.inputs.connection_settings.get(&ObjectKey::new(&*key.namespace, &*reference.name));
        found.map_or(ReferencedSettings::Missing(&reference.name), |object| ReferencedSettings::Found(object))
    }

    /// Returns the fleets that name a RemoteConfig or ConnectionSettings.
    pub fn fleets_with(&self, kind: ReconciledKind, key: &ObjectKey) -> Vec<ObjectKey> {
        let names = |fleet: &AgentFleet| match kind {
            ReconciledKind::RemoteConfig => fleet.spec.remote_configs.iter().any(|entry| entry.name == key.name),
            ReconciledKind::ConnectionSettings => {
                fleet.spec.connection_settings.as_ref().is_some_and(|reference| reference.name == key.name)
            }
            ReconciledKind::AgentFleet => false,
        };
        let all = self.fleets.with_name_prefix(&key.namespace, "");
        all.filter(|(_, fleet)| names(fleet)).map(|(key, _)| key.clone()).collect()
    }

    /// Schedules the objects that a fleet names, because their status depends on the fleet.
    pub fn schedule_named_objects(&mut self, namespace: &str, fleet: &AgentFleet) {
        let remote_configs = fleet.spec.remote_configs.iter().map(|it| (ReconciledKind::RemoteConfig, &it.name));
        let settings = fleet.spec.connection_settings.iter().map(|it| (ReconciledKind::ConnectionSettings, &it.name));
        for (kind, name) in remote_configs.chain(settings) {
            self.work_queue.schedule(Work::Reconcile(kind, ObjectKey::new(namespace, name)), now().instant);
        }
    }

    fn schedule_objects_of_fleet(&mut self, key: &ObjectKey) {
        if let Some(fleet) = self.fleets.get(key).cloned() {
            self.schedule_named_objects(&key.namespace, &fleet);
        }
    }

    /// Schedules all fleets after a change that can affect the conditions of each of them.
    pub fn schedule_all_fleets(&mut self) {
        let now = now().instant;
        for (fleet, _) in self.fleets.iter() {
            self.work_queue.schedule(Work::Reconcile(ReconciledKind::AgentFleet, fleet.clone()), now);
        }
    }

    /// Returns the state of a fleet after our last write to it.
    pub fn latest_fleet(&self, key: &ObjectKey) -> Option<Arc<AgentFleet>> {
        let watched = self.fleets.get(key)?;
        Some(self.fleet_states.get(key).map_or_else(|| Arc::clone(watched), |state| state.latest(watched)))
    }

    /// Counts all agents, and schedules the fleets whose counters have changed.
    pub fn update_counters(&mut self) {
        let now = now().instant;
        self.counted_at = Some(now);
        let fleets = self.fleets.iter().filter_map(|(key, _)| Some((key, self.latest_fleet(key)?)));
        let targets = fleets.map(|(key, fleet)| (key.clone(), RolloutTarget::from_fleet(&fleet)));
        let agents = self.context.agents.all();
        let counters = count(&agents, targets, Timestamp::now());
        for (key, _) in counters.iter().filter(|(key, counters)| self.fleet_counters.get(*key) != Some(*counters)) {
            self.work_queue.schedule(Work::Reconcile(ReconciledKind::AgentFleet, key.clone()), now);
        }
        self.fleet_counters = counters;
        let limit = self.context.max_agents;
        let reached = (agents.len() >= limit).then_some(limit);
        if std::mem::replace(&mut self.reached_object_limit, reached) != reached {
            self.schedule_all_fleets();
        }
    }
}

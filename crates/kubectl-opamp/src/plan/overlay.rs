//! Puts the objects of the files on top of those in the cluster, as `kubectl apply` would.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use kube::{Resource as _, ResourceExt as _};
use opamp_operator_api::{agent_fleet::AgentFleet, freeze::FREEZE_ANNOTATION};
use opamp_operator_core::{
    forecast::{ClusterChange, FleetEdit, NamespaceInputs},
    revisions::{
        references::{SourceKind, UnresolvedReference},
        validation::remote_config::value_references,
    },
};
use serde_json::{Value, from_value};

use crate::validate::{
    inputs,
    manifest::Manifest,
    report::{Diagnostic, DiagnosticLevel},
};

/// One namespace of the cluster.
pub(super) struct StoredNamespace {
    pub objects: Vec<Value>,
    /// The ConfigMaps and Secrets that the user may not get.
    pub unreadable: BTreeSet<(SourceKind, String)>,
}

pub(super) fn is_source(manifest: &Manifest<'_>) -> bool {
    manifest.object["kind"] == "ConfigMap" || manifest.object["kind"] == "Secret"
}

impl StoredNamespace {
    /// Returns the ConfigMaps and Secrets that objects refer to, before or after the change.
    pub fn referenced_sources(&self, manifests: &[Manifest<'_>]) -> BTreeSet<(SourceKind, String)> {
        let valid = manifests.iter().filter(|manifest| !manifest.has_errors()).map(|manifest| &manifest.object);
        self.inputs(self.objects.iter().chain(valid)).references.into_keys().map(|it| (it.kind, it.name)).collect()
    }

    /// Adds the namespace to `change`, unless the files have errors. Returns what is wrong with the files.
    pub fn overlay(
        mut self,
        namespace: &str,
        manifests: Vec<Manifest<'_>>,
        change: &mut ClusterChange,
    ) -> Result<Vec<Diagnostic>> {
        let sources = self.referenced_sources(&manifests);
        let (mut encrypted, mut merged): (Vec<_>, Vec<_>) =
            manifests.into_iter().partition(|it| is_source(it) && it.object.get("sops").is_some());
        for manifest in &mut encrypted {
            if let Some(source) = sources.iter().find(|(kind, name)| manifest.title() == format!("{kind} {name}")) {
                let message = "it is encrypted; the plan assumes that it is unchanged";
                manifest.add(DiagnosticLevel::Notice, manifest.line(""), message);
                self.unreadable.insert(source.clone());
            }
        }
        merged.retain(|manifest| manifest.is_opamp_resource() || is_source(manifest));
        let (in_files, titles) = (merged.len(), merged.iter().map(Manifest::title).collect::<BTreeSet<_>>());
        merged.extend(
            self.objects.iter().cloned().map(Manifest::without_file).filter(|it| !titles.contains(&it.title())),
        );
        for manifest in &mut merged[..in_files] {
            if self.unreadable.iter().any(|(kind, name)| manifest.title() == format!("{kind} {name}")) {
                let message = "you may not get it, so the plan cannot tell whether a credential in it changes";
                manifest.add(DiagnosticLevel::Notice, manifest.line(""), message);
            }
        }
        inputs::check(&mut merged);
        if !merged[..in_files].iter().any(Manifest::has_errors) {
            change.fleets.extend(self.fleets(namespace, &merged[..in_files])?);
            let after = self.inputs(merged.iter().map(|manifest| &manifest.object));
            change.inputs.insert(namespace.into(), [self.inputs(self.objects.iter()), after]);
        }
        Ok(merged.into_iter().take(in_files).chain(encrypted).flat_map(|manifest| manifest.diagnostics).collect())
    }

    fn inputs<'a>(&self, objects: impl Iterator<Item = &'a Value>) -> NamespaceInputs {
        let (named, mut references) =
            inputs::read(&mut objects.cloned().map(Manifest::without_file).collect::<Vec<_>>());
        let mut unknown = references.clone();
        unknown.retain(|it, value| {
            *value == Err(UnresolvedReference::Object) && self.unreadable.contains(&(it.kind, it.name.clone()))
        });
        references.extend(inputs::with_placeholders(&unknown));
        // The general placeholder would begin a comment in the middle of a line.
        let values = named.remote_configs.values().flat_map(|config| value_references(&config.spec));
        for reference in values.filter(|reference| unknown.contains_key(reference)) {
            let placeholder = inputs::placeholder("unknown", &reference);
            references.insert(reference, Ok(placeholder));
        }
        NamespaceInputs { named, references, unreadable: unknown.into_keys().collect() }
    }

    fn fleets(&self, namespace: &str, manifests: &[Manifest<'_>]) -> Result<Vec<FleetEdit>> {
        let (is_fleet, mut edits) = (|object: &&Value| object["kind"] == *AgentFleet::kind(&()), BTreeMap::new());
        for object in self.objects.iter().filter(is_fleet) {
            let after: AgentFleet = from_value(object.clone()).with_context(|| {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                format!("AgentFleet {name} -n {namespace} cannot be decoded; repair it, or update the plugin")
            })?;
            edits.insert(after.name_any(), FleetEdit { before: Some(after.clone()), after });
        }
        for object in manifests.iter().map(|manifest| &manifest.object).filter(is_fleet) {
            let mut after: AgentFleet = from_value(object.clone())?;
            after.metadata.namespace = Some(namespace.into());
            // An exported manifest has the age of its original, and the oldest fleet wins an agent.
            after.metadata.creation_timestamp = None;
            let before = edits.remove(&after.name_any()).and_then(|edit| edit.before);
            if let Some(before) = &before {
                keep_state(&mut after, object, before);
            }
            edits.insert(after.name_any(), FleetEdit { before, after });
        }
        Ok(edits.into_values().collect())
    }
}

/// Copies what an apply leaves as it is: the identity, the status, and a pause, pin or freeze that a command has set.
fn keep_state(fleet: &mut AgentFleet, file: &Value, stored: &AgentFleet) {
    let stays = |path: &[&str]| {
        let managed = stored.managed_fields().iter().filter_map(|entry| entry.fields_v1.as_ref());
        // Each manifest has a selector, so its manager is the tool that applies the files. It removes its own fields.
        let mut applied = managed.map(|fields| &fields.0).filter(|fields| !fields["f:spec"]["f:selector"].is_null());
        path.iter().fold(file, |parent, key| &parent[key]).is_null()
            && applied.all(|fields| path.iter().fold(fields, |parent, key| &parent[format!("f:{key}")]).is_null())
    };
    (fleet.metadata.uid, fleet.metadata.creation_timestamp) = (stored.uid(), stored.creation_timestamp());
    fleet.status.clone_from(&stored.status);
    if stays(&["spec", "revision"]) {
        fleet.spec.revision.clone_from(&stored.spec.revision);
    }
    if stays(&["spec", "rollout", "paused"]) {
        fleet.spec.rollout.paused = stored.spec.rollout.paused;
    }
    if let Some(end) =
        stored.annotations().get(FREEZE_ANNOTATION).filter(|_| stays(&["metadata", "annotations", FREEZE_ANNOTATION]))
    {
        fleet.annotations_mut().insert(FREEZE_ANNOTATION.into(), end.clone());
    }
}

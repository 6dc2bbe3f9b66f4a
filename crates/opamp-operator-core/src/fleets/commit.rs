//! Finds the commit that a new revision comes from.

use kube_core::ObjectMeta;
use opamp_operator_api::{
    agent_fleet::AgentFleet,
    condition::{ConditionType, is_true},
    remote_config::RemoteConfig,
};

use crate::revisions::compile::NamedInputs;

const COMMIT_ANNOTATION: &str = "opamp.dev/commit";
/// Enough for a branch and a SHA-256. The schema has the same limit.
const COMMIT_LIMIT: usize = 128;

/// Returns the commit for the next revision of a fleet. The objects may come from several repositories, so an edited
/// object takes precedence, and then a commit that no revision has yet.
#[must_use]
pub fn next_commit(fleet: &AgentFleet, named: &NamedInputs) -> Option<String> {
    let edited = commits(edited_objects(fleet, named));
    let candidates = if edited.is_empty() { commits(all_objects(fleet, named)) } else { edited };
    let new = candidates.iter().find(|commit| !is_recorded(fleet, commit));
    new.or_else(|| candidates.first()).cloned()
}

/// Returns the objects with changes that the fleet has not processed yet.
fn edited_objects<'a>(fleet: &'a AgentFleet, named: &'a NamedInputs) -> Vec<&'a ObjectMeta> {
    let configs = named.remote_configs.values().filter(|config| !is_rolled_out(config));
    let mut objects: Vec<&ObjectMeta> = configs.map(|config| &config.metadata).collect();
    let observed_generation = fleet.status.as_ref().map(|status| status.observed_generation);
    if observed_generation != fleet.metadata.generation {
        objects.push(&fleet.metadata);
    }
    objects
}

/// Returns the fleet and its inputs, in the order in which their commits take precedence.
fn all_objects<'a>(fleet: &'a AgentFleet, named: &'a NamedInputs) -> Vec<&'a ObjectMeta> {
    let mut objects: Vec<&ObjectMeta> = named.remote_configs.values().map(|config| &config.metadata).collect();
    objects.push(&fleet.metadata);
    objects.extend(named.metadata());
    objects
}

fn commits(objects: Vec<&ObjectMeta>) -> Vec<String> {
    objects.into_iter().filter_map(annotated_commit).cloned().collect()
}

/// Returns whether a revision of the fleet already names this commit.
fn is_recorded(fleet: &AgentFleet, commit: &str) -> bool {
    let Some(status) = &fleet.status else { return false };
    status.revisions.iter().any(|record| record.commit.as_deref() == Some(commit))
}

fn is_rolled_out(config: &RemoteConfig) -> bool {
    let Some(status) = &config.status else { return false };
    let is_current = Some(status.observed_generation) == config.metadata.generation;
    is_current && is_true(&status.conditions, ConditionType::Ready)
}

fn annotated_commit(metadata: &ObjectMeta) -> Option<&String> {
    let commit = metadata.annotations.as_ref()?.get(COMMIT_ANNOTATION)?;
    let is_plain = commit.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/@:+".contains(&byte));
    (is_plain && (1..=COMMIT_LIMIT).contains(&commit.len())).then_some(commit)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn revision_gets_the_commit_of_the_edited_object() {
        let time = "2027-01-01T00:00:00Z";
        let object = |(commit, generation): (&str, i64)| {
            let ready =
                json!({"type": "Ready", "status": "True", "reason": "", "message": "", "lastTransitionTime": time});
            let record = json!({"hash": "", "createdAt": time, "outcome": "Completed", "commit": "old"});
            json!({
                "metadata": {"generation": generation, "annotations": {COMMIT_ANNOTATION: commit}},
                "spec": {"selector": {}, "files": []},
                "status": {"observedGeneration": 1, "conditions": [ready], "revisions": [record]},
            })
        };
        for (case, fleet, config, expected) in [
            ("edited files", ("a", 1), ("main@sha1:b", 2), Some("main@sha1:b")),
            ("edited fleet", ("a", 2), ("b", 1), Some("a")),
            ("edited ConfigMap", ("a", 1), ("old", 1), Some("a")),
            ("empty, and a variable", ("", 2), ("${COMMIT}", 2), None),
            ("two lines, and too long", ("a\nb", 2), (&"a".repeat(129), 2), None),
        ] {
            let remote_configs = [("base".into(), Arc::new(from_value(object(config)).unwrap()))].into();
            let named = NamedInputs { remote_configs, ..NamedInputs::default() };
            assert_eq!(next_commit(&from_value(object(fleet)).unwrap(), &named).as_deref(), expected, "{case}");
        }
    }
}

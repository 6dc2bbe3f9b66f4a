//! Finds the commit that a new revision comes from.

use kube_core::ObjectMeta;
use opamp_operator_api::{
    agent_fleet::AgentFleet,
    condition::{ConditionStatus, ConditionType, find},
    remote_config::RemoteConfig,
};

use crate::revisions::compile::NamedInputs;

const COMMIT_ANNOTATION: &str = "opamp.dev/commit";
/// Enough for a branch and a SHA-256. The schema has the same limit.
const COMMIT_LIMIT: usize = 128;

/// Returns the commit for the next revision of a fleet. The objects may come from several repositories, so an edited
/// object takes precedence, and then a commit that no revision has yet.
pub fn next_commit(fleet: &AgentFleet, named: &NamedInputs) -> Option<String> {
    let is_edited = fleet.status.as_ref().map(|status| status.observed_generation) != fleet.metadata.generation;
    let objects = (named.remote_configs.values().map(|it| (&it.metadata, !is_rolled_out(it))))
        .chain([(&fleet.metadata, is_edited)])
        .chain(named.metadata().map(|metadata| (metadata, false)));
    let records = || fleet.status.iter().flat_map(|status| &status.revisions);
    let is_recorded = |commit| records().any(|record| record.commit.as_ref() == Some(commit));
    let commits = objects.filter_map(|(metadata, is_edited)| Some((annotated_commit(metadata)?, is_edited)));
    commits.min_by_key(|(commit, is_edited)| (!is_edited, is_recorded(*commit))).map(|(commit, _)| commit.clone())
}

fn is_rolled_out(config: &RemoteConfig) -> bool {
    let status = config.status.as_ref().filter(|status| Some(status.observed_generation) == config.metadata.generation);
    let ready = status.and_then(|status| find(&status.conditions, ConditionType::Ready));
    ready.is_some_and(|ready| ready.status == ConditionStatus::True.as_str())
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

//! The status of an object that fleets name, if its kind needs no further fields.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use crate::condition;

/// The observed state of the object. Only the operator writes it.
#[derive(Clone, Debug, Default, Deserialize, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("default" = {"observedGeneration": -1}))]
pub struct InputStatus {
    /// The `metadata.generation` that this status describes, or -1 if the
    /// operator has not seen the object yet.
    #[serde(default = "unobserved_generation")]
    #[schemars(range(min = -1))]
    pub observed_generation: i64,
    /// The names of the fleets that use this object, sorted; the first 64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub fleets: Vec<String>,
    /// `Ready` is always present; `Reconciling` and `Stalled` only while they
    /// are True.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "condition::list_schema")]
    pub conditions: Vec<Condition>,
}

pub(super) fn unobserved_generation() -> i64 {
    -1
}

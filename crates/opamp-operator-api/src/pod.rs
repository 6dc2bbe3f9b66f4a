//! The pod in which an agent runs.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A pod, as the API server names it in the review of a ServiceAccount token.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct PodReference {
    /// The namespace of the pod.
    #[schemars(length(max = 63))]
    pub namespace: String,
    /// The name of the pod.
    #[schemars(length(max = 253))]
    pub name: String,
    /// The `metadata.uid` of the pod.
    #[schemars(length(max = 64))]
    pub uid: String,
}

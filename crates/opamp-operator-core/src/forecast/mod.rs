//! Predicts what a change would do, for `kubectl opamp plan`. This module does no I/O.
//!
//! It asks the functions that later make the real decisions: [`members`] the assignment, [`fleet`] the compiler and the
//! planner of rollouts, and [`receivers`] the comparison of revisions and the check of components.

mod change;
mod fleet;
mod members;
mod receivers;

pub use self::{
    change::{ClusterChange, FleetEdit, NamespaceInputs},
    fleet::{FleetForecast, forecast},
    receivers::{PredictedResult, ReceivingAgent},
};
pub use crate::rollout::preview::StepPreview;

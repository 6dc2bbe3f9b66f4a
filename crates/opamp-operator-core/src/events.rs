//! The Kubernetes events that a plan asks for.

/// A change to report in an event.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Transition {
    /// Whether the change needs attention.
    pub severity: Severity,
    /// The reason of the condition, or another word in the same format.
    pub reason: &'static str,
    /// The text for users.
    pub note: String,
}

/// The type of an event.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Severity {
    /// The change is expected.
    Normal,
    /// A user should look at it.
    Warning,
}

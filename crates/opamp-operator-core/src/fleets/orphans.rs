//! Decides how long the Secrets of a deleted fleet stay. A fleet that returns meanwhile continues with them.

use jiff::{SignedDuration, Timestamp};

use super::history_secret::HISTORY_TYPE;
use crate::revisions::{credentials::CREDENTIALS_TYPE, revision_secret::REVISION_TYPE};

/// The types of the Secrets that outlive their fleet.
pub const KEPT_TYPES: [&str; 3] = [REVISION_TYPE, HISTORY_TYPE, CREDENTIALS_TYPE];

/// The annotation of such a Secret that says when the operator deletes it.
pub const DELETE_AFTER_ANNOTATION: &str = "opamp.dev/delete-after";

/// Long enough for a mistake to be noticed after a weekend and a holiday.
const KEPT_FOR: SignedDuration = SignedDuration::from_hours(7 * 24);

/// Whether the fleet of a Secret exists.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Owner {
    /// A fleet with its name exists.
    Exists,
    /// None does.
    Gone,
}

/// What to do with a Secret.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum OrphanAction {
    /// Set the annotation to this time, or remove it.
    Annotate(Option<Timestamp>),
    /// Delete the Secret.
    Delete,
}

/// Returns what to do with a Secret that has this annotation.
#[must_use]
pub fn plan(owner: Owner, annotation: Option<&str>, now: Timestamp) -> Option<OrphanAction> {
    if owner == Owner::Exists {
        return annotation.map(|_| OrphanAction::Annotate(None));
    }
    let Some(delete_after) = annotation.and_then(|text| text.parse::<Timestamp>().ok()) else {
        return Some(OrphanAction::Annotate(now.checked_add(KEPT_FOR).ok()));
    };
    (delete_after <= now).then_some(OrphanAction::Delete)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_deleted_a_week_after_its_fleet_unless_the_fleet_returns() {
        let now = "2027-01-01T00:00:00Z".parse().unwrap();
        let in_a_week = OrphanAction::Annotate("2027-01-08T00:00:00Z".parse().ok());
        for (case, owner, annotation, expected) in [
            ("in use", Owner::Exists, None, None),
            ("just deleted", Owner::Gone, None, Some(in_a_week)),
            ("a damaged annotation", Owner::Gone, Some("soon"), Some(in_a_week)),
            ("a second too early", Owner::Gone, Some("2027-01-01T00:00:01Z"), None),
            ("due", Owner::Gone, Some("2027-01-01T00:00:00Z"), Some(OrphanAction::Delete)),
            ("returned", Owner::Exists, Some("2026-01-01T00:00:00Z"), Some(OrphanAction::Annotate(None))),
        ] {
            assert_eq!(plan(owner, annotation, now), expected, "{case}");
        }
    }
}

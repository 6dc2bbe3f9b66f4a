//! The annotation that delays new rollouts of a fleet until a time.

use std::fmt;

use jiff::Timestamp;
use kube::ResourceExt as _;

use crate::agent_fleet::AgentFleet;

/// The annotation of a fleet that contains the end of its [`Freeze`].
pub const FREEZE_ANNOTATION: &str = "opamp.dev/freeze-until";

/// A period in which no new rollout begins.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Freeze {
    /// The period ends at this time.
    Until(Timestamp),
    /// The annotation is not a time. A typing error must not start a rollout, so the period has no end.
    Invalid,
}

impl Freeze {
    /// Reads a time with an offset, or a date, which means the start of that day in UTC.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        text.parse().or_else(|_| format!("{text}T00:00:00Z").parse()).map_or(Self::Invalid, Self::Until)
    }

    /// Returns the freeze of a fleet, unless it has ended.
    #[must_use]
    pub fn of(fleet: &AgentFleet, now: Timestamp) -> Option<Self> {
        let freeze = Self::parse(fleet.annotations().get(FREEZE_ANNOTATION)?);
        (!matches!(freeze, Self::Until(end) if end <= now)).then_some(freeze)
    }
}

impl fmt::Display for Freeze {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Until(end) => write!(formatter, "new rollouts are frozen until {end}"),
            Self::Invalid => write!(
                formatter,
                "new rollouts are frozen, because annotation {FREEZE_ANNOTATION} is not a time such as 2027-01-02 or \
                 2027-01-02T08:00:00+01:00"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freeze_ends_at_a_date_in_utc_or_at_a_time_with_an_offset() {
        for text in ["1970-01-02", "1970-01-02T01:00:00+01:00"] {
            assert_eq!(Freeze::parse(text), Freeze::Until(Timestamp::constant(86_400, 0)), "{text}");
        }
        for text in ["", "tomorrow", "2027-02-30", "2027-01-02T08:00:00"] {
            assert_eq!(Freeze::parse(text), Freeze::Invalid, "{text}");
        }
    }
}

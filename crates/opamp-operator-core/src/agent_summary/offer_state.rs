//! The state of an offer as text in the status of an Agent, and back.

use opamp::offers::OfferState;

/// Returns the text for `status.remoteConfig.status` and `status.connectionSettings.status`.
#[must_use]
pub fn format_state(state: OfferState) -> String {
    match state {
        OfferState::Unset => "Unset".into(),
        OfferState::Applied => "Applied".into(),
        OfferState::Applying => "Applying".into(),
        OfferState::Failed => "Failed".into(),
        OfferState::Unknown(number) => format!("Unknown{number}"),
    }
}

/// Parses the output of [`format_state`]. Returns `None` for any text that this version never writes.
#[must_use]
pub fn parse_state(text: &str) -> Option<OfferState> {
    let known = [OfferState::Unset, OfferState::Applied, OfferState::Applying, OfferState::Failed];
    let unknown = || text.strip_prefix("Unknown")?.parse().ok().map(OfferState::Unknown);
    known.into_iter().find(|state| format_state(*state) == text).or_else(unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offer_state_text_round_trips() {
        for original in [
            OfferState::Unset,
            OfferState::Applied,
            OfferState::Applying,
            OfferState::Failed,
            OfferState::Unknown(7),
            OfferState::Unknown(-1),
        ] {
            assert_eq!(parse_state(&format_state(original)), Some(original));
        }
        assert_eq!(parse_state("applied"), None);
    }
}

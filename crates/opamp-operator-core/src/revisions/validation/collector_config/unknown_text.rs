//! Recognises text whose content only a real agent gets to know.

/// The word that stands in for a value, an attribute or a file whose content the checks do not have.
pub const PLACEHOLDER: &str = "opampplaceholder";
/// What the filter `upper` makes of it.
const UPPER_PLACEHOLDER: &str = "OPAMPPLACEHOLDER";
/// The collector expands a reference such as `${env:NAME}` or `${file:PATH}` when it starts.
const REFERENCE: &str = "${";

pub(super) fn has_placeholder(text: &str) -> bool {
    text.contains(PLACEHOLDER) || text.contains(UPPER_PLACEHOLDER)
}

pub(super) fn is_expanded_later(text: &str) -> bool {
    text.contains(REFERENCE)
}

pub(super) fn is_unknown(text: &str) -> bool {
    has_placeholder(text) || is_expanded_later(text)
}

/// Returns the text before the first unknown part, or `None` if all of it is known.
pub(super) fn known_start(text: &str) -> Option<&str> {
    let end = [PLACEHOLDER, UPPER_PLACEHOLDER, REFERENCE].into_iter().filter_map(|part| text.find(part)).min()?;
    Some(&text[..end])
}

//! Limits the length of texts.

/// Maximum length of a stored error in bytes.
pub const ERROR_LIMIT: usize = 1_000;

/// Marks the place where text was removed.
const MARK: &str = "…";

/// Returns the start of `text`, at most `limit` bytes long. It never splits a character.
#[must_use]
pub fn truncate(text: &str, limit: usize) -> &str {
    let longest = limit.min(text.len());
    let end = (0..=longest).rev().find(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

/// Shortens `text` to at most `limit` bytes for display. It replaces the middle with a mark, because errors of
/// collectors begin with general words and end with the cause.
#[must_use]
pub fn shorten(text: &str, limit: usize) -> String {
    if text.len() <= limit {
        return text.into();
    }
    let kept = limit.saturating_sub(MARK.len());
    let beginning = truncate(text, kept / 2);
    let end = (text.len() - kept.div_ceil(2)..=text.len()).find(|start| text.is_char_boundary(*start));
    [beginning, MARK, &text[end.unwrap_or(text.len())..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncate_never_splits_a_character() {
        for (text, limit, expected) in
            [("abc", 3, "abc"), ("abc", 2, "ab"), ("aé", 2, "a"), ("é", 1, ""), ("日本", 5, "日"), ("", 0, "")]
        {
            assert_eq!(truncate(text, limit), expected, "{text} at {limit}");
        }
    }

    #[test]
    fn shorten_keeps_beginning_and_end_of_long_text() {
        for (text, limit, expected) in [
            ("abcdef", 6, "abcdef"),
            ("abcdefg", 6, "a…fg"),
            ("abcdefghijk", 9, "abc…ijk"),
            ("ääääää", 9, "ä…ä"),
            ("日本語日本語", 10, "日…語"),
            ("日本語", 3, "…"),
        ] {
            assert_eq!(shorten(text, limit), expected, "{text} at {limit}");
        }
    }

    #[test]
    fn shortened_collector_error_keeps_its_cause() {
        let middle = "'exporters' error reading configuration: ".repeat(100);
        let error = format!("failed to get config: {middle}has invalid keys: endpont");
        let kept = shorten(&error, ERROR_LIMIT);
        assert_eq!(kept.len(), ERROR_LIMIT);
        assert!(kept.starts_with("failed to get config: ") && kept.ends_with("has invalid keys: endpont"), "{kept}");
    }
}

//! Shortens the error of an agent so that it begins with the cause.

use opamp::text::shorten;

/// What the supervisor and the collector put before every error in a configuration.
const PREAMBLES: [&str; 7] = [
    "configuration validation failed: ",
    "config validation failed: ",
    "exit status 1, output: ",
    "Error: ",
    "failed to get config: ",
    "cannot unmarshal the configuration: ",
    "invalid configuration: ",
];

/// The collector says this for each level of a configuration.
const NESTING: &str = "decoding failed due to the following error(s):";

/// The collector prints its error, and then logs it again in a line with these words.
const REPETITION: &str = "run finished with error: ";

/// Returns an error in one line of at most `limit` bytes, without the words that a collector adds to every error.
#[must_use]
pub fn gist(error: &str, limit: usize) -> String {
    let mut cause = without_repetition(error);
    while let Some(rest) = PREAMBLES.iter().find_map(|preamble| cause.strip_prefix(preamble)) {
        cause = rest;
    }
    let words: Vec<_> = cause.split(NESTING).flat_map(str::split_whitespace).collect();
    if words.is_empty() {
        return shorten(error, limit);
    }
    shorten(&words.join(" "), limit)
}

fn without_repetition(error: &str) -> &str {
    let Some((before, repeated)) = error.split_once(REPETITION) else { return error };
    match before.rsplit_once('\n') {
        Some((first, _)) if first.ends_with(repeated.trim_end()) => first,
        Some(_) | None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_of_a_supervisor_begins_with_its_cause() {
        let error = format!(
            "failed to get config: cannot unmarshal the configuration: {NESTING}\n\n'exporters' error reading \
             configuration for \"debug\": {NESTING}\n\n'debugexporter.Config' has invalid keys: verbosty"
        );
        let reported = format!(
            "configuration validation failed: configuration validation failed: config validation failed: exit status 1, \
             output: Error: {error}\n2026/12/28 04:48:30 collector server run finished with error: {error}\n"
        );
        let expected =
            "'exporters' error reading configuration for \"debug\": 'debugexporter.Config' has invalid keys: verbosty";
        assert_eq!(gist(&reported, 500), expected);
    }

    #[test]
    fn other_errors_keep_their_words() {
        for error in ["", "Error: ", "port 4317: Error: in use", "run finished with error: no such file"] {
            assert_eq!(gist(error, 500), error);
        }
    }
}

//! Parses durations such as `1h30m`.

use std::time::Duration;

use jiff::SignedDuration;

/// Parses a duration. Returns `None` for zero, and for text that is not a duration, such as `Never`. The rules of the
/// custom resources admit only hours, minutes and seconds in this order.
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    let duration: SignedDuration = text.parse().ok()?;
    Duration::try_from(duration).ok().filter(|duration| !duration.is_zero())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations_in_hours_minutes_and_seconds() {
        for (text, seconds) in [
            ("24h", Some(86_400)),
            ("1h30m", Some(5_400)),
            ("1h1m1s", Some(3_661)),
            ("90s", Some(90)),
            ("999999h999999m999999s", Some(999_999 * 3_661)),
            ("Never", None),
            ("", None),
            ("0s", None),
            ("-1h", None),
        ] {
            assert_eq!(parse(text), seconds.map(Duration::from_secs), "{text}");
        }
    }
}

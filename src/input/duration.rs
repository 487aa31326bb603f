//! Parses the durations in the configuration, on the command line and in a query.

use std::time::Duration;

use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;

use mysql_ha_core::model::message::Message;

/// Reads a duration such as `500ms`, `1.5s`, `2 min`, `1h30m` or `2d`. A bare `0` needs no unit.
///
/// # Errors
/// The text is no duration, or it is negative, in months or years, or not a whole number of milliseconds.
pub(crate) fn parse(text: &str) -> Result<Duration, Message> {
    const EXAMPLES: &str = "write a number and a unit, such as 500ms, 1.5s, 2 min, 1h30m or 2d";
    let text = text.trim();
    let invalid = |what: &str, hint: &str| Message::new(format!("`{text}` {what}")).with_hint(hint);

    let is_number = text.starts_with(|first: char| first.is_ascii_digit()) && text.parse::<f64>().is_ok();
    if is_number && text.bytes().all(|byte| byte == b'0') {
        return Ok(Duration::ZERO);
    }
    if is_number {
        return Err(invalid(
            "has no unit",
            &format!("write {text}s or {text}ms (units: ms, s, m, h, d)"),
        ));
    }
    // jiff would read `1,000s` as one second.
    if text.contains(',') {
        return Err(invalid("has a comma", EXAMPLES));
    }

    let span = SpanParser::new().parse_span(text);
    let signed = span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));
    let Ok(length) = signed.and_then(Duration::try_from) else {
        return Err(invalid("is not a duration", EXAMPLES));
    };

    if length.subsec_nanos() != length.subsec_millis() * 1_000_000 {
        return Err(invalid("is not a whole number of milliseconds", EXAMPLES));
    }
    Ok(length)
}

#[cfg(test)]
mod tests {
    use mysql_ha_core::model::duration::written;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn reads_what_people_type() {
        for (text, ms) in [
            ("500ms", 500),
            ("3s", 3000),
            ("3 s", 3000),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("0", 0),
            ("0s", 0),
            ("1.5s", 1500),
            (" 2 min ", 120_000),
            ("1h30m", 5_400_000),
            ("2d", 172_800_000),
            ("3 days", 259_200_000),
        ] {
            assert_eq!(parse(text).unwrap(), Duration::from_millis(ms), "{text}");
        }
    }

    #[test]
    fn an_error_names_its_cause() {
        for (text, cause) in [
            ("10", "10s or 10ms"),
            ("1.5", "1.5s or 1.5ms"),
            ("1,000s", "comma"),
            ("500us", "whole number"),
            ("-1s", "not a duration"),
            ("1s ago", "not a duration"),
            ("", "not a duration"),
            ("s", "not a duration"),
            ("1 month", "not a duration"),
            ("99999999999999999999s", "not a duration"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn formats_with_the_natural_unit() {
        for text in ["0s", "300ms", "1200ms", "1s", "60s", "90s", "2m", "60m", "2h", "61s"] {
            assert_eq!(written(parse(text).unwrap()), text);
        }
    }

    proptest! {
        /// The limit is about 20,000 years.
        #[test]
        fn durations_round_trip(ms in 0..600_000_000_000_000_u64) {
            let duration = Duration::from_millis(ms);
            prop_assert_eq!(parse(&written(duration)).unwrap(), duration);
        }

        #[test]
        fn parsing_never_panics(text in "[0-9a-z.: -]{0,20}|.{0,20}") {
            let _ = parse(&text);
        }
    }
}

//! Parses and formats durations in the configuration and on the command line: an integer and one unit.

use std::time::Duration;

use super::message::Message;
use super::records::Lease;

/// The units, the longest first, each with its length in milliseconds.
const UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// An invalid duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub struct DurationError {
    /// What is wrong.
    pub what: String,
    /// What to write instead.
    pub hint: String,
}

impl DurationError {
    /// Returns the problem and its hint.
    pub fn message(&self) -> Message {
        Message::new(&self.what).with_hint(&self.hint)
    }
}

impl From<DurationError> for Message {
    fn from(error: DurationError) -> Self {
        error.message()
    }
}

/// Reads `500ms`, `3s`, `2m` or `1h`; a bare `0` needs no unit.
///
/// # Errors
/// [`DurationError`] for a missing or unknown unit, a fraction, a sign, or more than 64 bits of milliseconds.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let invalid = |what: &str, hint: &str| DurationError {
        what: format!("`{text}` {what}"),
        hint: hint.to_owned(),
    };

    let unit_start = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(unit_start);
    let is_fraction = unit.starts_with(['.', ',']);
    if digits.is_empty() || is_fraction {
        return Err(invalid(
            "is not a duration",
            "use a whole number with a unit: 500ms, 3s, 2m or 1h",
        ));
    }

    if unit.is_empty() {
        let is_zero = digits.bytes().all(|digit| digit == b'0');
        if is_zero {
            return Ok(Duration::ZERO);
        }
        let hint = format!("write {text}s or {text}ms (units: ms, s, m, h)");
        return Err(invalid("has no unit", &hint));
    }

    let Some((_, unit_ms)) = UNITS.iter().find(|(name, _)| *name == unit.trim_start()) else {
        return Err(invalid(
            "has an unknown unit",
            "use one of ms, s, m, h, for example 500ms",
        ));
    };

    let too_long = || invalid("is too long", "use a smaller number");
    let count: u64 = digits.parse().map_err(|_| too_long())?;
    let ms = count.checked_mul(*unit_ms).ok_or_else(too_long)?;
    Ok(Duration::from_millis(ms))
}

/// Formats a duration in the syntax of [`parse`], truncated to milliseconds.
#[must_use]
pub fn written(duration: Duration) -> String {
    let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    if ms == 0 {
        return "0s".to_owned();
    }

    for (unit, unit_ms) in UNITS {
        let count = ms / unit_ms;
        // `60s` reads better than `1m`, so use minutes and hours only for two or more.
        let reads_well = unit_ms <= 1000 || count >= 2;
        if ms.is_multiple_of(unit_ms) && reads_well {
            return format!("{count}{unit}");
        }
    }
    format!("{ms}ms")
}

/// Returns whether the rest of a lease stands for an indefinite pause.
pub fn is_indefinite(left: Duration) -> bool {
    left > Duration::from_millis(Lease::FOREVER_MS / 2)
}

/// Describes how long a lease lasts.
pub fn lasting(left: Duration) -> String {
    if is_indefinite(left) {
        "until the pause ends".into()
    } else {
        format!("for another {:.1} s", left.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn parses_documented_formats() {
        for (text, ms) in [
            ("500ms", 500),
            ("3s", 3000),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("0", 0),
            ("0s", 0),
        ] {
            assert_eq!(parse(text).unwrap(), Duration::from_millis(ms), "{text}");
        }
    }

    #[test]
    fn invalid_durations_give_a_hint() {
        for (text, hint) in [
            ("10", "10s or 10ms"),
            ("1.5s", "whole number"),
            ("-1s", "whole number"),
            ("", "whole number"),
            ("s", "whole number"),
            ("3 days", "one of ms, s, m, h"),
            ("3S", "one of ms, s, m, h"),
            ("1m30s", "one of ms, s, m, h"),
            ("99999999999999999999s", "smaller"),
            ("18446744073709551615h", "smaller"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.hint.contains(hint), "{text}: {error}");
        }
    }

    #[test]
    fn formats_with_the_natural_unit() {
        for text in ["0s", "300ms", "1200ms", "1s", "60s", "90s", "2m", "60m", "2h", "61s"] {
            assert_eq!(written(parse(text).unwrap()), text);
        }
    }

    proptest! {
        #[test]
        fn durations_round_trip(ms in 0..u64::MAX) {
            let duration = Duration::from_millis(ms);
            prop_assert_eq!(parse(&written(duration)).unwrap(), duration);
        }

        #[test]
        fn parsing_never_panics(text in ".{0,20}") {
            let _ = parse(&text);
        }
    }
}

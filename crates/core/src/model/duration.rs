//! Formats durations for the operator.

use std::time::Duration;

use super::records::Lease;

/// The units, the longest first, each with its length in milliseconds.
const UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// Formats a duration as the configuration has it, truncated to milliseconds.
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

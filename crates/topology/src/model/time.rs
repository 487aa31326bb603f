//! Time types for decisions.
//!
//! A [`Moment`] comes from a monotonic clock that includes suspend (Linux `CLOCK_BOOTTIME`), so a resumed host sees
//! that its lease has expired. That fails if a hypervisor stops the guest's clock (QEMU restores kvm-clock on resume).
//! The new primary's remote fence covers that case.
//!
//! The core never reads a clock: callers pass the time in. Wall-clock time ([`Wall`]) is only for display.

use std::ops::{Add, Sub};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Nanoseconds since the boot of this host. Moments of two hosts must never be compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Moment(pub u64);

/// Converts a duration to milliseconds for the log, rounded to two decimals.
#[must_use]
pub fn in_ms(length: Duration) -> f64 {
    (length.as_secs_f64() * 100_000.0).round() / 100.0
}

impl Moment {
    /// Returns the time since `earlier`, or zero if that is in the future.
    #[must_use]
    pub fn since(self, earlier: Moment) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns the time from `now` until this moment, or zero if it has passed.
    #[must_use]
    pub fn until(self, now: Moment) -> Duration {
        self.since(now)
    }
}

impl Add<Duration> for Moment {
    type Output = Moment;
    fn add(self, length: Duration) -> Moment {
        Moment(self.0.saturating_add(nanoseconds(length)))
    }
}

impl Sub<Duration> for Moment {
    type Output = Moment;
    fn sub(self, length: Duration) -> Moment {
        Moment(self.0.saturating_sub(nanoseconds(length)))
    }
}

/// Converts a duration to nanoseconds, saturating.
fn nanoseconds(length: Duration) -> u64 {
    u64::try_from(length.as_nanos()).unwrap_or(u64::MAX)
}

/// Wall-clock time as RFC 3339 text with milliseconds, for records that people read. It is in UTC, so it sorts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Wall(pub String);

/// Converts a duration to milliseconds for a record, saturating.
#[must_use]
pub fn milliseconds(length: Duration) -> u64 {
    u64::try_from(length.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_rounded_for_the_log() {
        for (nanoseconds, text) in [
            (15_591_527, "15.59"),
            (238_126, "0.24"),
            (1_006_630_936, "1006.63"),
            (0, "0"),
        ] {
            assert_eq!(in_ms(Duration::from_nanos(nanoseconds)).to_string(), text);
        }
    }
}

//! The host's clocks, its boot id and process instance ids.

use std::fs;
use std::io;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::time::{Moment, Wall};
use mysql_ha_core::readiness::Ages;

/// Returns the time on `CLOCK_BOOTTIME`. It includes suspend, so a resumed host sees that its lease has expired.
pub fn now() -> Moment {
    let time = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    Moment(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
}

/// Returns the wall-clock time for display: RFC 3339 in UTC, with milliseconds.
pub fn wall() -> Wall {
    Wall(format!("{:.3}", jiff::Timestamp::now()))
}

/// Returns the wall-clock time after `length`, like [`wall`]. `None` if that is beyond the year 9999.
pub fn wall_after(length: Duration) -> Option<Wall> {
    let time = jiff::Timestamp::now().checked_add(length).ok()?;
    Some(Wall(format!("{time:.3}")))
}

/// Returns the wall-clock time `length` ago, like [`wall`].
pub fn wall_before(length: Duration) -> Wall {
    let time = jiff::Timestamp::now().checked_sub(length).unwrap_or_default();
    Wall(format!("{time:.3}"))
}

/// Returns the time between two timestamps, for display. `None` if it is negative or either is invalid.
pub fn between(earlier: &Wall, later: &Wall) -> Option<Duration> {
    let earlier: jiff::Timestamp = earlier.0.parse().ok()?;
    let later: jiff::Timestamp = later.0.parse().ok()?;
    Duration::try_from(later.duration_since(earlier)).ok()
}

/// Returns the parameters for judging record ages. An agent publishes with each renewal, which takes up to three calls.
pub fn ages(renew_interval: Duration, op_timeout: Duration) -> Ages {
    Ages {
        now: wall(),
        between,
        fresh_within: renew_interval + op_timeout * 3,
    }
}

/// Returns the host's boot id, a UUID that changes with every boot.
///
/// # Errors
/// `/proc` is not mounted or not readable.
pub fn boot_id() -> io::Result<String> {
    read_id("/proc/sys/kernel/random/boot_id")
}

/// Returns a new instance id: a random UUID from the kernel.
///
/// # Errors
/// `/proc` is not mounted or not readable.
pub fn new_instance() -> io::Result<String> {
    read_id("/proc/sys/kernel/random/uuid")
}

fn read_id(path: &str) -> io::Result<String> {
    let text = fs::read_to_string(path).map_err(|error| {
        let message = Message::new(format!("{path}: {error}")).with_hint("check that /proc is mounted");
        io::Error::new(error.kind(), message.to_string())
    })?;
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_is_monotonic() {
        let first = now();
        assert!(now() >= first && first > Moment(0));
    }

    #[test]
    fn wall_time_is_rfc_3339_with_milliseconds() {
        let Wall(text) = wall();
        assert_eq!(text.len(), "2026-11-30T10:00:00.123Z".len(), "{text}");
        assert!(
            text.ends_with('Z') && text.as_bytes()[10] == b'T' && text.as_bytes()[19] == b'.',
            "{text}"
        );
    }

    #[test]
    fn ids_are_uuids_and_instances_differ() {
        assert_eq!(boot_id().unwrap().len(), 36);
        assert_eq!(boot_id().unwrap(), boot_id().unwrap());
        assert_ne!(new_instance().unwrap(), new_instance().unwrap());
    }
}

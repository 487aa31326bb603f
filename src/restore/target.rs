//! The point to which a restore goes, and the times that an operator types.

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

/// Where the replay ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    /// Before the first transaction that was committed at this time or later.
    Time(Timestamp),
    /// Before this transaction.
    Gtid(GtidSet),
    /// Nothing is replayed.
    Backup,
    /// Everything is replayed.
    Present,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub(crate) enum TargetError {
    NotATime,
    NotATarget,
    Ambiguous,
}

impl TargetError {
    pub(crate) fn message(&self) -> Message {
        match self {
            Self::NotATime => Message::new("not a time")
                .with_hint("write 14:05 for today, '2027-01-31 14:05:30', or 2027-01-31T14:05:30Z"),
            Self::NotATarget => Message::new("neither a time nor one GTID")
                .with_hint("write 14:05 for today, '2027-01-31 14:05:30', or UUID:NUMBER"),
            Self::Ambiguous => Message::new("the clocks were changed at that time")
                .with_hint("add the date and the offset, as in 2026-10-25T02:30+02:00"),
        }
    }
}

impl From<TargetError> for Message {
    fn from(error: TargetError) -> Self {
        error.message()
    }
}

/// Parses the value of `--before`.
pub(crate) fn parse(text: &str) -> Result<Target, TargetError> {
    if let Ok(gtid) = text.parse::<GtidSet>()
        && gtid.count() == 1
    {
        return Ok(Target::Gtid(gtid));
    }

    match parse_time(text) {
        Err(TargetError::NotATime) => Err(TargetError::NotATarget),
        result => result.map(Target::Time),
    }
}

/// Parses a time. Without an offset it is in this host's time zone, and without a date it is today.
pub(crate) fn parse_time(text: &str) -> Result<Timestamp, TargetError> {
    time_as_of(text, &ZonedDateTime::now())
}

/// Parses a time, and takes a missing date or time zone from `now`.
fn time_as_of(text: &str, now: &ZonedDateTime) -> Result<Timestamp, TargetError> {
    if let Ok(time) = text.parse() {
        return Ok(time);
    }

    let local = parse_local(text, now.date()).ok_or(TargetError::NotATime)?;
    now.time_zone()
        .to_ambiguous_timestamp(local)
        .unambiguous()
        .map_err(|_| TargetError::Ambiguous)
}

/// Parses a time without an offset. A time of day is on `today`. Returns `None` for any other text.
fn parse_local(text: &str, today: Date) -> Option<DateTime> {
    // Check the form first. The parser of `Time` would ignore an offset, and take a transaction's number for hours and
    // minutes.
    let is_time_character = |character: char| character.is_ascii_digit() || ":.".contains(character);
    let is_time_of_day = text.contains(':') && text.chars().all(is_time_character);
    if is_time_of_day {
        // Pad 9:05 to 09:05.
        let time: Time = format!("{text:0>5}").parse().ok()?;
        return Some(today.to_datetime(time));
    }

    let has_date = text.contains('-');
    let has_zone_name = text.contains('[');
    if !has_date || has_zone_name {
        return None;
    }
    text.parse().ok()
}

/// Writes a time in this host's time zone, in a form that [`parse_time`] reads.
pub(super) fn show_time(time: Timestamp) -> String {
    time.to_zoned_datetime(TimeZone::system())
        .strftime("%Y-%m-%dT%H:%M:%S%.6f%:z")
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_local_unless_it_has_an_offset() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2027-01-31T18:00Z"
            .parse::<Timestamp>()
            .unwrap()
            .to_zoned_datetime(zone);
        let time = |text| time_as_of(text, &now).map(|time| time.to_string());

        for text in [
            "9:05",
            "09:05:00",
            "2027-01-31 09:05",
            "2027-01-31T08:05Z",
            "2027-01-31 10:05:00+02:00",
        ] {
            assert_eq!(time(text).as_deref(), Ok("2027-01-31T08:05:00Z"), "{text}");
        }
        for text in ["", "1405", "20270131", "14:05+02:00", "14:05-02:00", "yesterday"] {
            assert_eq!(time(text), Err(TargetError::NotATime), "{text}");
        }
        assert_eq!(time("2026-10-25 02:30"), Err(TargetError::Ambiguous));
    }

    #[test]
    fn a_target_is_one_gtid() {
        let uuid = "3e11fa47-71ca-11e1-9e33-c80aa9429562";
        assert!(matches!(parse(&format!("{uuid}:7")), Ok(Target::Gtid(_))));
        assert_eq!(parse(&format!("{uuid}:1-7")), Err(TargetError::NotATarget));
    }
}

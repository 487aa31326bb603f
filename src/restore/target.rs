//! The point to which a restore goes, and the times that an operator types.

use jiff::civil::Date;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime};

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
                .with_hint("write 14:05 for today, '10 minutes ago', '2027-01-31 14:05:30', or 2027-01-31T14:05:30Z"),
            Self::NotATarget => Message::new("neither a time nor one GTID")
                .with_hint("write 14:05 for today, '10 minutes ago', '2027-01-31 14:05:30', or UUID:NUMBER"),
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
    let text = text.trim();
    if let Ok(span) = text.parse::<Span>()
        && text.ends_with("ago")
    {
        let time = now.checked_add(span).map_err(|_| TargetError::NotATime)?;
        return Ok(time.timestamp());
    }
    if let Ok(time) = text.parse::<ZonedDateTime>() {
        return Ok(time.timestamp());
    }

    let has_date = text
        .split([':', ' ', 'T'])
        .next()
        .is_some_and(|start| start.contains('-'));
    let written = if has_date {
        text.to_owned()
    } else {
        with_date(text, now.date())?
    };
    let pieces = Pieces::parse(&written).map_err(|_| TargetError::NotATime)?;
    if pieces.time_zone_annotation().is_some() {
        return Err(TargetError::NotATime);
    }

    // Where the offset is another one, so may the date be.
    let zone = pieces
        .to_numeric_offset()
        .map_or(now.time_zone().clone(), TimeZone::fixed);
    let date = if has_date {
        pieces.date()
    } else {
        zone.to_datetime(now.timestamp()).date()
    };
    zone.to_ambiguous_timestamp(date.to_datetime(pieces.time().unwrap_or_default()))
        .unambiguous()
        .map_err(|_| TargetError::Ambiguous)
}

/// Puts a date before a time of day, and pads 9:05 to 09:05. A bare number is no time.
fn with_date(time: &str, date: Date) -> Result<String, TargetError> {
    let (hours, rest) = time.split_once(':').ok_or(TargetError::NotATime)?;
    Ok(format!("{date}T{hours:0>2}:{rest}"))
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
            "2027-01-31 08:05Z",
            "8:05Z",
            "06:05-02:00",
            "595 minutes ago",
            "9h 55m ago",
        ] {
            assert_eq!(time(text).as_deref(), Ok("2027-01-31T08:05:00Z"), "{text}");
        }
        for text in ["", "1405", "20270131", "10 minutes", "25:00", "yesterday"] {
            assert_eq!(time(text), Err(TargetError::NotATime), "{text}");
        }
        assert_eq!(time("02:45+09:00").as_deref(), Ok("2027-01-31T17:45:00Z"));
        assert_eq!(time("2026-10-25 02:30"), Err(TargetError::Ambiguous));
    }

    #[test]
    fn a_target_is_one_gtid() {
        let uuid = "3e11fa47-71ca-11e1-9e33-c80aa9429562";
        assert!(matches!(parse(&format!("{uuid}:7")), Ok(Target::Gtid(_))));
        assert_eq!(parse(&format!("{uuid}:1-7")), Err(TargetError::NotATarget));
    }
}

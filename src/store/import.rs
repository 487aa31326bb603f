//! Reads the files that 0.2.0 had instead of `agent.json`. Stored data of any age must open, so this stays.

use super::error::StoreError;
use super::file::{RawFile, StateFile};
use super::formats::{AgentState, FenceState};
use crate::config::Config;
use mysql_ha_core::eligibility::policy::WritableEpoch;
use mysql_ha_core::local_state::DurableState;
use mysql_ha_core::model::high_water_mark::HighWaterMark;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::unit::{Termination, Terminator};
use mysql_ha_core::model::unknown::UnknownFields;

const NAMES: [&str; 8] = [
    "fenced",
    "ended",
    "until",
    "holdings",
    "term",
    "epoch",
    "unmanaged_replicas",
    "demotion",
];

fn file(config: &Config, name: &str) -> StateFile<String> {
    StateFile::text(RawFile::in_state_dir(&config.state_dir, name)).with_journal(config)
}

/// Returns the state that the old files hold, if there are any, and the default otherwise.
pub(super) fn read(config: &Config, boot_id: &str, now: Moment) -> AgentState {
    let [fenced, ended, until_on, holdings, term, epoch, unmanaged, demotion] =
        NAMES.map(|name| read_text(config, name));

    // An unreadable `holdings` must not look like a missing one.
    let high_water = match holdings {
        Some(text) => parse_high_water(&text).unwrap_or(AgentState::lost().high_water),
        None => HighWaterMark::default(),
    };

    AgentState {
        boot_id: boot_id.to_owned(),
        fence: fenced.as_deref().and_then(parse_fence),
        termination: ended.as_deref().and_then(parse_termination),
        until_on: until_on.filter(|text| !text.is_empty()),
        high_water,
        promoted_epoch: term.and_then(|text| parse_promoted_epoch(&text, boot_id)),
        controller: DurableState {
            link: None,
            standby_grace: None,
            writable_incarnation: None,
            writable_epoch: epoch.and_then(|text| parse_writable_epoch(&text, boot_id, now)),
            unmanaged: unmanaged.unwrap_or_default().lines().map(str::to_owned).collect(),
            demotion: demotion.and_then(|text| serde_json::from_str(&text).ok()),
        },
        unknown: UnknownFields::default(),
    }
}

/// Returns the text of an old file. It is `None` if the file is missing, and empty if the file is unreadable.
fn read_text(config: &Config, name: &str) -> Option<String> {
    file(config, name)
        .if_unreadable(|| Some(String::new()), "not importing it")
        .read()
}

/// Removes the old files, and returns the failures.
pub(super) fn purge(config: &Config) -> Vec<StoreError> {
    NAMES.into_iter().flat_map(|name| file(config, name).purge()).collect()
}

/// Parses `begun`, or the reason code of a completed fence.
fn parse_fence(text: &str) -> Option<FenceState> {
    match text {
        "" => None,
        "begun" => Some(FenceState::Begun),
        code => Some(FenceState::Fenced(Reason::from_code(code))),
    }
}

/// Parses `<boot id> <epoch>`. Returns `None` if the text is malformed or from another boot.
fn parse_promoted_epoch(text: &str, boot_id: &str) -> Option<u64> {
    let epoch = text.strip_prefix(boot_id)?.strip_prefix(' ')?;
    epoch.parse().ok()
}

/// Parses `<what terminated mysqld> <incarnation>`.
fn parse_termination(text: &str) -> Option<Termination> {
    let (by, incarnation) = text.split_once(' ')?;
    let terminator = if by == "copy" {
        Terminator::Clone
    } else {
        Terminator::Fence
    };
    Some(Termination {
        terminator,
        incarnation: incarnation.to_owned(),
    })
}

/// Parses `<loss count> <server UUID> <GTID set>`. The GTID set may be absent.
fn parse_high_water(text: &str) -> Option<HighWaterMark> {
    let (losses, rest) = text.split_once(' ')?;
    let (uuid, gtids) = rest.split_once(' ').unwrap_or((rest, ""));
    Some(HighWaterMark::new(
        uuid.to_owned(),
        gtids.parse().ok()?,
        losses.parse().ok()?,
    ))
}

/// Parses `<epoch> <kind> <boot id> <time> <primary>`. A time from another boot is replaced by `now`.
fn parse_writable_epoch(text: &str, boot_id: &str, now: Moment) -> Option<WritableEpoch> {
    let fields: Vec<&str> = text.splitn(5, ' ').collect();
    let [epoch, kind, boot, at, primary] = fields[..] else {
        return None;
    };

    let at = if boot == boot_id { Moment(at.parse().ok()?) } else { now };
    Some(WritableEpoch {
        epoch: epoch.parse().ok()?,
        primary: primary.to_owned(),
        at,
        failover: kind == "failover",
        failover_age: Default::default(),
    })
}

//! What the output of `mysqldump` preserves, which depends on its options.
//!
//! This explains a difference that the comparison has found, and judges the tables that it cannot see.

use std::collections::BTreeSet;

use crate::mysql::checksum::sums::Layout;
use mysql_ha_core::model::records::Restore;

/// Something that a dump is known to have got right. `Restore::fidelity` stores the names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Fidelity {
    /// Its character set has every character.
    Characters,
    /// Its `TIMESTAMP` values are in UTC.
    Timestamps,
    Routines,
    Events,
    /// Nothing suggests that its rows are of another moment than its GTIDs.
    Position,
    /// It had ended before the target. A snapshot does not cover definitions.
    BeforeTarget,
}

impl Fidelity {
    pub(super) fn name(self) -> &'static str {
        self.into()
    }

    /// Returns whether the restored data has this quality. A physical backup has all of them.
    pub(super) fn holds_for(self, restore: &Restore) -> bool {
        restore.dump.is_none() || restore.fidelity.contains(self.name())
    }
}

/// Why the rows that a backup has brought may not be those of the original.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flaw {
    RoundedFloats,
    LostCharacters,
    LocalTimestamps,
    NoSnapshot,
    LostLabels,
    LaterDefinitions,
    NoRoutines,
    NoEvents,
    UnloggedWrites,
}

impl Flaw {
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::RoundedFloats => "mysqldump rounds FLOAT values to six digits, which only a physical backup avoids",
            Self::LostCharacters => "a dump without --default-character-set=utf8mb4 turns other characters into '?'",
            Self::LocalTimestamps => "a dump with --skip-tz-utc can shift TIMESTAMP values",
            Self::NoSnapshot => {
                "the rows do not match the GTIDs in a dump without --single-transaction, or from mysqldump before 8.0.32"
            }
            Self::LostLabels => "mysqldump turns an emoji in the labels of an ENUM or SET into '?'",
            Self::LaterDefinitions => "a dump that was running at the target can have later definitions",
            Self::NoRoutines => "a dump without --routines has no procedures and functions",
            Self::NoEvents => "a dump without --events has no events",
            Self::UnloggedWrites => "the logs lack writes that were made with sql_log_bin=0",
        }
    }
}

/// Returns what the dump of `restore` may have done to the rows of a table with this `layout`.
pub(super) fn flaws_of(layout: &Layout, restore: &Restore) -> BTreeSet<Flaw> {
    let mut flaws = BTreeSet::new();
    if !Fidelity::Position.holds_for(restore) {
        flaws.insert(Flaw::NoSnapshot);
    }

    for field in &layout.fields {
        if field.data_type == "float" && restore.dump.is_some() {
            flaws.insert(Flaw::RoundedFloats);
        }
        if field.has_text && !Fidelity::Characters.holds_for(restore) {
            flaws.insert(Flaw::LostCharacters);
        }
        if field.data_type == "timestamp" && !Fidelity::Timestamps.holds_for(restore) {
            flaws.insert(Flaw::LocalTimestamps);
        }
    }
    flaws
}

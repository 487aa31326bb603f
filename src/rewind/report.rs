//! The result of `prestart`: its text, JSON and exit code.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;

use super::stopped_binlog::Done;
use crate::os::runtime::exit::Exit;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::recovery::rewind::{NoRewind, NoRewindKind};

/// The result of `prestart`.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    /// Whether the binlog was truncated or, with `--dry-run`, would be.
    cut: bool,
    /// Whether `--dry-run` was given.
    dry_run: bool,
    /// The rule that prevented a rewind, if any (`crates/core/src/recovery/rewind.rs`).
    #[serde(rename = "row", skip_serializing_if = "Option::is_none")]
    rule: Option<&'static str>,
    /// The human-readable result.
    pub(super) text: Message,
    /// The binary log file.
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<PathBuf>,
    /// Its length after truncation.
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<u64>,
    /// The rewound GTIDs.
    #[serde(skip_serializing_if = "GtidSet::is_empty")]
    gtids: GtidSet,
    /// The file in which the rewound transactions were saved.
    #[serde(skip_serializing_if = "Option::is_none")]
    copy: Option<PathBuf>,
    /// What else the operator should know.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) warnings: Vec<Message>,
    /// The exit code, unless the binlog was rewound.
    #[serde(skip)]
    exit: Option<Exit>,
}

impl Report {
    /// The exit code.
    pub(crate) fn exit(&self) -> Exit {
        self.exit.unwrap_or(Exit::Done)
    }

    /// Renders the result and any warnings.
    pub(crate) fn text(&self) -> String {
        let warnings: String = self
            .warnings
            .iter()
            .map(|warning| format!("warning: {warning}\n"))
            .collect();
        format!("{}\n{warnings}", self.text)
    }

    /// Reports why there was no rewind, or why its outcome is unknown.
    pub(super) fn not_rewound(no_rewind: NoRewind, dry_run: bool) -> Self {
        let exit = match no_rewind.kind {
            NoRewindKind::Nothing => Exit::Done,
            NoRewindKind::Refused => Exit::Refused,
            NoRewindKind::ZooKeeper => Exit::ZooKeeperUnreachable,
            NoRewindKind::Mysql => Exit::MysqlUnreachable,
            NoRewindKind::Unknown => Exit::Unknown,
        };
        let text = match no_rewind.kind {
            NoRewindKind::Unknown => no_rewind.why,
            _ => no_rewind.why.context("nothing was changed"),
        };

        Self {
            dry_run,
            rule: Some(no_rewind.rule.name()),
            text,
            exit: Some(exit),
            ..Self::default()
        }
    }

    /// Reports that mysqld must wait for at most `left`.
    pub(super) fn delayed(no_rewind: NoRewind, left: Duration) -> Self {
        let left = left.as_secs();
        let text = no_rewind.why.clone().map_text(|why| {
            format!(
                "delaying mysqld startup for up to {left} s: {why}\n\
                 starting now could commit unacknowledged transactions and require a clone"
            )
        });
        let text = text.with_hint("try again, or set rejoin.rewind: false to start immediately");

        Self {
            text,
            exit: Some(Exit::NotYet),
            ..Self::not_rewound(no_rewind, false)
        }
    }

    /// Reports a rewind of the binlog `file`. `primary` is the new primary's name.
    pub(super) fn done(done: Done, file: &Path, primary: &str, dry_run: bool) -> Self {
        let Done { cut, copy } = done;
        let action = if dry_run { "would rewind" } else { "rewound" };
        let plural = if cut.count == 1 { "" } else { "s" };
        let saved = copy
            .as_ref()
            .map(|copy| format!("; saved to {}", copy.display()))
            .unwrap_or_default();

        let text = format!(
            "{action} {} in-flight transaction{plural} missing on the new primary {primary}: {} ({} truncated \
             at offset {}){saved}",
            cut.count,
            cut.gtids,
            file.display(),
            cut.at
        );

        Self {
            cut: true,
            dry_run,
            text: text.into(),
            file: Some(file.to_owned()),
            at: Some(cut.at),
            gtids: cut.gtids,
            copy,
            ..Self::default()
        }
    }
}

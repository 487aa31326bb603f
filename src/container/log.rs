//! The container's log, which mysqld writes to as well.

use std::fmt::Display;
use std::io::Write;

use crate::operations::Reporter;
use mysql_ha_core::model::records::RejoinRecord;

pub(super) fn log(text: impl Display) {
    // One write keeps the line whole. A closed log must not end the container.
    let _ = std::io::stderr().write_all(format!("mysql-ha: {text}\n").as_bytes());
}

/// Drops the output of a subcommand, which is meant for an operator who has run it.
pub(super) struct Quiet;

impl Reporter for Quiet {
    fn step(&self, _text: &str) {}

    fn note(&self, _text: &str) {}

    fn progress(&self, _text: &str) {}

    fn rejoin(&self, _record: Option<&RejoinRecord>) {}
}

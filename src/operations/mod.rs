//! What an operator or systemd asks of a running cluster. Each operation runs in the subcommand's own process, and
//! reaches the agents through a short ZooKeeper [`session`]. `init`, `check`, `rotate` and `rewind` build on this.
//!
//! An operation returns its result, or an exit code and a message. It prints nothing itself.

pub(crate) mod bootstrap;
pub(crate) mod config_test;
pub(crate) mod degrade;
pub(crate) mod fence;
pub(crate) mod leave;
pub(crate) mod local_lease;
pub(crate) mod maintenance;
pub(crate) mod pause;
pub(crate) mod preremove;
pub(crate) mod prestop;
pub(crate) mod promote;
pub(crate) mod ready;
pub(crate) mod rejoin;
pub(crate) mod remove;
pub(crate) mod session;
pub(crate) mod side_effects;
pub(crate) mod standby;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod wait;

use mysql_ha_core::model::records::RejoinRecord;

/// Tells the operator what happens while a subcommand runs.
pub(crate) trait Reporter {
    /// Reports a plan or a completed step, as a part of the result.
    fn step(&self, text: &str);

    /// Reports a warning, or what the subcommand is waiting for.
    fn note(&self, text: &str);

    /// Reports what a long subcommand is doing now. An empty text ends the report.
    fn progress(&self, text: &str);

    /// Reports the progress of a rejoin. `None` ends the report.
    fn rejoin(&self, record: Option<&RejoinRecord>);
}

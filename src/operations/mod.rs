//! What an operator or systemd asks of a running cluster. Each operation runs in the subcommand's own process, and
//! reaches the agents through a short ZooKeeper [`session`]. `init`, `check` and `rotate` build on this.

pub(crate) mod bootstrap;
pub(crate) mod rejoin;
pub(crate) mod session;
pub(crate) mod side_effects;
#[cfg(test)]
pub(crate) mod tests;

use crate::model::records::RejoinRecord;

/// Tells the operator what happens while a subcommand runs.
pub(crate) trait Reporter {
    /// Reports a plan or a completed step, as a part of the result.
    fn step(&self, text: &str);

    /// Reports the progress of a rejoin. `None` ends the report.
    fn rejoin(&self, record: Option<&RejoinRecord>);
}

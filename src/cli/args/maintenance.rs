//! The arguments of `maintenance`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::values::{nonzero_duration, one_line};
use crate::operations::maintenance;

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub enum MaintenanceCommand {
    /// Take a member out of service, and wait until the others can fail over without it
    ///
    /// Switches over if it is the primary. The agent then keeps the server read-only, but repairs nothing on it.
    On(MaintenanceArgs),

    /// End a member's maintenance, and wait until it has caught up and is counted again
    Off(MemberArgs),

    /// For systemd: take this replica out of the sync set until mysqld has restarted
    Shutdown,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct MemberArgs {
    /// Name of the member [default: this host]
    #[arg(value_name = "NAME")]
    pub name: Option<String>,

    /// How long to wait
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = nonzero_duration)]
    pub timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct MaintenanceArgs {
    #[command(flatten)]
    pub member: MemberArgs,

    /// End maintenance automatically after this time, such as 2h [default: never]
    #[arg(long = "for", value_name = "DURATION", value_parser = nonzero_duration)]
    pub length: Option<Duration>,

    /// Reason for the maintenance, shown by 'status'
    #[arg(long, value_name = "TEXT", value_parser = one_line)]
    pub reason: Option<String>,

    /// Allow a switchover to a newer MySQL series
    #[arg(long)]
    pub allow_newer: bool,

    /// Proceed even if the others could not fail over; they must still be able to commit
    #[arg(long)]
    pub allow_no_failover: bool,

    /// Turn semi-sync off if commits need this member, as in a pair; there is no failover until it is back
    #[arg(long)]
    pub allow_degraded: bool,
}

impl MaintenanceArgs {
    pub(crate) fn request(&self) -> maintenance::Request<'_> {
        maintenance::Request {
            name: self.member.name.as_deref(),
            timeout: self.member.timeout,
            length: self.length,
            reason: self.reason.as_deref(),
            allow_newer: self.allow_newer,
            allow_no_failover: self.allow_no_failover,
            allow_degraded: self.allow_degraded,
        }
    }
}

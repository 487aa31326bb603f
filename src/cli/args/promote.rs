//! The arguments of `promote`.

use std::time::Duration;

use clap::Args;

use super::values::nonzero_duration;
use mysql_ha_core::admin::promote;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct PromoteArgs {
    /// Name of the member to promote [default: the best candidate]
    #[arg(value_name = "NAME")]
    pub name: Option<String>,

    /// Show the plan, the candidates and any data loss; change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Promote even if acknowledged writes may be lost, or the target lacks rows
    ///
    /// In a failover, make sure that the old primary is down or read-only, or two servers may be writable.
    #[arg(long)]
    pub allow_data_loss: bool,

    /// Allow a target with a newer MySQL series than other members
    #[arg(long)]
    pub allow_newer: bool,

    /// How long to wait for the target to be ready
    ///
    /// The primary stays writable until the target has caught up and nothing blocks read-only.
    ///
    /// The target then has 5 s to take over, or the switchover is rolled back.
    ///
    /// Without a primary, the request is withdrawn if the promotion has not begun in this time.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = nonzero_duration)]
    pub timeout: Duration,
}

impl PromoteArgs {
    pub(crate) fn options(&self) -> promote::Options<'_> {
        promote::Options {
            target: self.name.as_deref(),
            force: self.allow_data_loss,
            allow_newer: self.allow_newer,
        }
    }
}

//! The options of `restore`, which `docs/reference/cli.md` describes.

use std::path::PathBuf;

use super::target::Target;

pub(crate) struct Options {
    pub step: Step,
    pub allow_degraded: bool,
    pub allow_no_failover: bool,
    pub allow_data_loss: bool,
    pub defaults_file: Option<PathBuf>,
    pub dry_run: bool,
}

pub(crate) enum Step {
    /// Brings this replica to `target`. Without a `dump`, the server's own data is the backup.
    Load { dump: Option<PathBuf>, target: Target },
    /// Returns this replica to service. With `clone`, it is cloned without an attempt to catch up.
    Rejoin { clone: bool },
    /// Replaces the whole cluster's data with this replica's restored data.
    DiscardLaterWrites,
}

//! The arguments of `rejoin`.

use clap::Args;

use crate::operations::rejoin;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct RejoinArgs {
    /// REPLACE ALL DATA on this server with a clone, preferably of a replica
    #[arg(long)]
    pub clone: bool,

    /// Clone even if that erases the only copy of some rows, or leaves rows out
    #[arg(long, requires = "clone")]
    pub allow_data_loss: bool,

    /// Confirm that this server's data is complete
    ///
    /// Use after restoring a server that had a replication filter or an interrupted clone.
    #[arg(long, conflicts_with = "clone")]
    pub data_complete: bool,

    /// Member to clone from
    #[arg(long, value_name = "NAME", requires = "clone")]
    pub from: Option<String>,
}

impl RejoinArgs {
    pub(crate) fn options(&self) -> rejoin::Options {
        rejoin::Options {
            clone: self.clone,
            allow_data_loss: self.allow_data_loss,
            data_complete: self.data_complete,
            from: self.from.clone(),
        }
    }
}

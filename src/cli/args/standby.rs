//! The arguments of `standby`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::values::nonzero_duration;
use crate::operations::standby::follow;
use mysql_ha_core::standby::follow::Data;

const FOLLOW_EXAMPLES: &str = "\
Examples:
  mysql-ha-agent standby follow orders --zookeeper zk1,zk2,zk3
  mysql-ha-agent standby follow old-db:3306";

#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub enum StandbyCommand {
    /// Make this cluster a read-only standby of another cluster or of a MySQL server
    ///
    /// Clones the source if this cluster is empty, or if it has diverged and its extra transactions are saved.
    #[command(after_help = FOLLOW_EXAMPLES)]
    Follow(FollowArgs),

    /// Make this standby the active cluster, without loss
    ///
    /// A source cluster is drained and becomes the standby. A server without an agent must be read-only already.
    Switchover {
        /// Show whether it would succeed now; change nothing
        #[arg(long)]
        dry_run: bool,

        /// How long to wait for the standby to catch up; the source stays writable until it is within a second
        #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = nonzero_duration)]
        timeout: Duration,
    },

    /// Make this standby the active cluster after the loss of its source
    ///
    /// Refused while a server of the source is reachable and writable. Waits a minute if the source's agents cannot
    /// confirm that they will enable no writes.
    Promote {
        /// Accept the loss of whatever this standby has not received
        #[arg(long)]
        allow_data_loss: bool,

        /// If received transactions cannot be applied, save them to files and go on without them
        #[arg(long)]
        discard_unapplied: bool,

        /// Show what would be lost; change nothing
        #[arg(long)]
        dry_run: bool,
    },

    /// After an outage, enable writes without an answer from the standby
    ///
    /// Make sure that the standby was not promoted, or both clusters will be writable.
    Override,

    /// Make this active cluster forget its standby, or the old server after a cut-over
    Remove,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct FollowArgs {
    /// A cluster's name with --zookeeper, or else HOST:PORT of a server [default: the present source]
    #[arg(value_name = "SOURCE")]
    pub source: Option<String>,

    /// The source cluster's ZooKeeper servers, separated by commas; the default port is 2181
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub zookeeper: Vec<String>,

    /// REPLACE ALL DATA of this cluster with a clone of the source
    #[arg(long)]
    pub clone: bool,

    /// Clone even if that erases the only copy of some rows, or leaves rows out
    #[arg(long, conflicts_with = "keep_data")]
    pub allow_data_loss: bool,

    /// Confirm that this cluster's data is a copy of the source's, such as a dump that was loaded with its GTIDs
    ///
    /// If the source is a cluster, this deletes this cluster's binary logs.
    #[arg(long, conflicts_with = "clone")]
    pub keep_data: bool,

    /// Check both sides and show the plan; change nothing
    #[arg(long)]
    pub dry_run: bool,
}

impl FollowArgs {
    pub(crate) fn options(&self) -> follow::Options {
        let Self {
            source,
            zookeeper,
            clone,
            keep_data,
            allow_data_loss,
            dry_run,
        } = self.clone();

        let data = if clone {
            Some(Data::Replace)
        } else if keep_data {
            Some(Data::Keep)
        } else {
            None
        };

        follow::Options {
            source,
            zookeeper,
            data,
            allow_data_loss,
            dry_run,
        }
    }
}

//! The arguments of `rotate`.

use std::path::PathBuf;

use clap::Args;

use crate::rotate::{self, Rotated};

pub(super) const EXAMPLES: &str = "\
Examples:
  mysql-ha-agent rotate                             # on one host
  mysql-ha-agent rotate --join agent.secrets.new    # on each other host
  mysql-ha-agent rotate --finish                    # then on every host";

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct RotateArgs {
    /// Secrets to replace, separated by commas [default: all]
    #[arg(long, value_name = "SECRETS", value_delimiter = ',', conflicts_with_all = ["join", "finish"])]
    pub only: Vec<Rotated>,

    /// Also create a CA with which the members verify each other, as 'init' does for a new cluster
    #[arg(long, conflicts_with_all = ["join", "finish"])]
    pub tls: bool,

    /// First round on the other hosts, with a copy of the first one's agent.secrets.new
    #[arg(long, value_name = "FILE", conflicts_with = "finish")]
    pub join: Option<PathBuf>,

    /// Both rounds, with the files agent-password, replication-password and zookeeper-password; repeat on every
    /// host until it succeeds
    #[arg(long, value_name = "DIRECTORY", conflicts_with_all = ["only", "tls", "join", "finish", "dry_run"])]
    pub to: Option<PathBuf>,

    /// Second round: switch to the new secrets; the last host revokes the old ones
    #[arg(long)]
    pub finish: bool,

    /// Only renew the certificate of this host's ZooKeeper server, and restart it; needs no agent on this host
    #[arg(long, conflicts_with_all = ["only", "tls", "join", "to", "finish", "defaults_file"])]
    pub ensemble: bool,

    /// Check the preconditions and print the steps, but change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Option file with a MySQL administrator's login [default: ~/.my.cnf, or root with a container's password or none]
    #[arg(long, value_name = "PATH")]
    pub defaults_file: Option<PathBuf>,
}

impl RotateArgs {
    pub(crate) fn options(&self) -> rotate::Options {
        let Self {
            ensemble: _,
            only,
            tls,
            join,
            to,
            finish,
            dry_run,
            defaults_file,
        } = self.clone();

        rotate::Options {
            only,
            tls,
            join,
            to,
            finish,
            dry_run,
            defaults_file,
        }
    }
}

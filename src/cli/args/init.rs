//! The arguments of `init`.

use std::path::PathBuf;

use clap::{ArgGroup, Args};

use super::values::assignment;
use crate::init;

pub(super) const EXAMPLES: &str = "\
Examples:
  mysql-ha-agent init --ensemble zk1,zk2,zk3
  mysql-ha-agent init --ensemble --join ensemble.secrets
  mysql-ha-agent init --cluster orders --zookeeper zk1,zk2,zk3 --replicas db2,db3
  mysql-ha-agent init --join agent.secrets";

#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(group = ArgGroup::new("servers").args(["zookeeper", "ensemble"]))]
pub struct InitArgs {
    /// Set up this host's ZooKeeper server instead; on the first host, list all servers, and on the others use --join
    #[arg(long, value_name = "HOSTS", num_args = 0..=1, value_delimiter = ',', help_heading = "ZooKeeper hosts")]
    #[arg(conflicts_with_all = ["cluster", "zookeeper", "replicas", "tls", "keep_certificates", "bootstrap", "clone"])]
    #[arg(conflicts_with_all = ["set", "defaults_file"])]
    pub ensemble: Option<Vec<String>>,

    /// This host's entry in the list of servers [default: detected]
    #[arg(long, value_name = "HOST", requires = "ensemble", help_heading = "ZooKeeper hosts")]
    pub server: Option<String>,

    /// ZooKeeper's configuration file [default: /etc/zookeeper/conf/zoo.cfg]
    #[arg(long, value_name = "PATH", requires = "ensemble", help_heading = "ZooKeeper hosts")]
    pub zoo_cfg: Option<PathBuf>,

    /// Also change a server that is in use; it keeps its data, but its present clients LOSE ACCESS
    #[arg(long, requires = "ensemble", help_heading = "ZooKeeper hosts")]
    pub convert: bool,

    /// Name of the new cluster
    #[arg(long, value_name = "NAME", help_heading = "First host")]
    pub cluster: Option<String>,

    /// ZooKeeper servers, separated by commas; the default port is 2181
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', help_heading = "First host")]
    pub zookeeper: Vec<String>,

    /// Host names of the other members, separated by commas; each gets a replication account
    ///
    /// They must resolve. For a member whose name is not a host name, give NAME=ADDRESS.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', help_heading = "First host")]
    pub replicas: Vec<String>,

    /// Insist on certificates from a new CA, with which the members verify each other
    ///
    /// They are the default, unless clients may rely on this server's own certificate.
    #[arg(long, help_heading = "First host")]
    pub tls: bool,

    /// Create no CA; the members then use TLS without verifying each other
    #[arg(long, conflicts_with_all = ["tls", "share", "join"], help_heading = "First host")]
    pub keep_certificates: bool,

    /// Take the passwords and the CA from another cluster's secrets file, to become its standby
    #[arg(long, value_name = "FILE", conflicts_with_all = ["tls", "join"], requires = "servers")]
    #[arg(help_heading = "First host")]
    pub share: Option<PathBuf>,

    /// Start a new cluster from a server without replicas; briefly interrupts its writes
    ///
    /// On a backup of another cluster, this replaces that cluster's accounts, channel, heartbeats, settings and state,
    /// and disables the scheduled events.
    #[arg(long, help_heading = "First host")]
    pub bootstrap: bool,

    /// With --bootstrap: this server is a restored backup, even if it has nothing of another cluster
    #[arg(long, requires = "bootstrap", conflicts_with_all = ["clone", "share"])]
    pub restore: bool,

    /// Join a cluster, with a copy of its current secrets file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["cluster", "zookeeper", "bootstrap"])]
    #[arg(help_heading = "Other hosts")]
    pub join: Option<PathBuf>,

    /// If this server does not replicate yet, REPLACE ALL ITS DATA with a clone and restart mysqld
    #[arg(long, conflicts_with = "bootstrap", help_heading = "Other hosts")]
    pub clone: bool,

    /// Clone even if that erases the only copy of some rows, or leaves rows out
    #[arg(long, requires = "clone", help_heading = "Other hosts")]
    pub allow_data_loss: bool,

    /// Member to clone from [default: the primary]
    #[arg(long, value_name = "NAME", requires = "clone", help_heading = "Other hosts")]
    pub from: Option<String>,

    /// Set a key in the new agent.yaml, such as zone=a or mysql.advertise=10.0.0.1:3306; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = assignment)]
    pub set: Vec<(String, String)>,

    /// Option file with a MySQL administrator's login [default: ~/.my.cnf, or root with a container's password or none]
    #[arg(long, value_name = "PATH")]
    pub defaults_file: Option<PathBuf>,

    /// Show the plan; change nothing
    #[arg(long)]
    pub dry_run: bool,
}

impl InitArgs {
    /// Returns the options of `--ensemble`, if that is given.
    pub(crate) fn ensemble_options(&self) -> Option<init::ensemble::Options> {
        Some(init::ensemble::Options {
            hosts: self.ensemble.clone()?,
            join: self.join.clone(),
            share: self.share.clone(),
            server: self.server.clone(),
            zoo_cfg: self.zoo_cfg.clone(),
            convert: self.convert,
            dry_run: self.dry_run,
        })
    }

    pub(crate) fn options(&self) -> init::Options {
        let Self {
            ensemble: _,
            server: _,
            zoo_cfg: _,
            convert: _,
            cluster,
            zookeeper,
            replicas,
            tls,
            keep_certificates,
            share,
            bootstrap,
            restore,
            join,
            clone,
            allow_data_loss,
            from,
            set,
            defaults_file,
            dry_run,
        } = self.clone();

        init::Options {
            cluster,
            zookeeper,
            replicas,
            tls,
            keep_certificates,
            share,
            bootstrap,
            restore,
            join,
            clone,
            allow_data_loss,
            from,
            set,
            defaults_file,
            dry_run,
        }
    }
}

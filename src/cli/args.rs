//! The clap definitions of all subcommands and their options (`docs/reference/cli.md`).
//!
//! This module only declares arguments. Help goes to stdout, and usage errors exit with code 2
//! ([`crate::os::runtime::exit::Exit::Usage`]).

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Command, Parser, Subcommand};

use super::restore;
use crate::config::{self, Program};
use crate::operations::standby::follow;
use crate::operations::{maintenance, rejoin};
use crate::os::runtime::exit::{SubcommandError, usage};
use crate::rotate::Rotated;
use crate::{init, rotate, verify};
use mysql_ha_core::admin::promote;
use mysql_ha_core::model::duration;
use mysql_ha_core::standby::follow::Data;

/// Automatic failover for MySQL GTID replication.
#[derive(Debug, Clone, PartialEq, Eq, Parser)]
#[command(
    name = "mysql-ha-agent",
    version,
    propagate_version = true,
    disable_help_subcommand = true,
    help_template = help_template(),
    after_help = EXIT_CODES
)]
pub struct Cli {
    /// Configuration file
    #[arg(long, global = true, value_name = "PATH", default_value = config::DEFAULT_PATH)]
    pub config: PathBuf,

    /// Print the result as JSON; errors remain text on stderr
    #[arg(long, global = true)]
    pub json: bool,

    /// What to do.
    #[command(subcommand)]
    pub subcommand: CliCommand,
}

/// Printed after the help text.
const EXIT_CODES: &str = "\
Exit codes:
  0  success, or healthy
  1  a check failed, the cluster is unhealthy, or the operation was rolled back
  2  invalid usage or configuration
  3  ZooKeeper is unreachable
  4  MySQL is unreachable
  5  refused by a safety rule; nothing was changed
  6  outcome unknown; run 'mysql-ha-agent status' before you retry
  7  prestart only: do not start mysqld yet

Examples:
  mysql-ha-agent status
  mysql-ha-agent promote db2 --dry-run
  mysql-ha-agent pause --for 1h --reason 'disk swap'";

const INIT_EXAMPLES: &str = "\
Examples:
  mysql-ha-agent init --cluster orders --zookeeper zk1,zk2,zk3 --replicas db2,db3 --tls
  mysql-ha-agent init --join agent.secrets";

const ROTATE_EXAMPLES: &str = "\
Examples:
  mysql-ha-agent rotate                             # on one host
  mysql-ha-agent rotate --join agent.secrets.new    # on each other host
  mysql-ha-agent rotate --finish                    # then on every host";

const VERIFY_EXAMPLES: &str = "\
Examples:
  mysql-ha-agent verify
  mysql-ha-agent verify --member db2 --table shop.orders";

const FOLLOW_EXAMPLES: &str = "\
Examples:
  mysql-ha-agent standby follow orders --zookeeper zk1,zk2,zk3
  mysql-ha-agent standby follow old-db:3306";

/// The headings of the top-level help, each with its subcommands.
const HELP_GROUPS: [(&str, &[&str]); 3] = [
    (
        "Cluster commands (on any host that reaches ZooKeeper)",
        &["status", "history", "promote", "maintenance", "pause", "resume"],
    ),
    (
        "Host commands (as root on a database host)",
        &[
            "init",
            "check",
            "verify",
            "config",
            "bootstrap",
            "rejoin",
            "restore",
            "handover",
            "fence",
            "unfence",
            "leave",
            "remove",
            "rotate",
            "standby",
        ],
    ),
    (
        "Commands for systemd and the package manager",
        &["run", "guard", "route", "prestart", "prestop", "preremove"],
    ),
];

/// Builds the top-level help. The default template lists all subcommands under one heading.
fn help_template() -> String {
    let commands = CliCommand::augment_subcommands(Command::new("mysql-ha-agent"));
    let (header, literal) = (commands.get_styles().get_header(), commands.get_styles().get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in HELP_GROUPS {
        template.push_str(&format!("\n{header}{heading}:{header:#}\n"));
        for name in names {
            let about = commands
                .find_subcommand(name)
                .and_then(Command::get_about)
                .cloned()
                .unwrap_or_default();
            template.push_str(&format!("  {literal}{name:<11}{literal:#}  {about}\n"));
        }
    }
    format!("{template}\n{header}Options:{header:#}\n{{options}}{{after-help}}")
}

/// The subcommands. Most act on the local host; see [`CliCommand::program`].
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub enum CliCommand {
    /// Run the agent
    ///
    /// SIGHUP reloads the configuration. SIGTERM leaves the lease for the next agent process.
    Run,

    /// Run the guard, which fences this server if the agent stops renewing its lease
    Guard,

    /// Set up this host: configuration, MySQL settings, accounts and services
    ///
    /// Run it on the primary first, then with --join on the other hosts. It never prompts and never changes a file that
    /// you wrote. A second run changes nothing. Only --clone discards data or restarts mysqld.
    #[command(after_help = INIT_EXAMPLES)]
    Init(InitArgs),

    /// Check this host's configuration, MySQL, replication and ZooKeeper access
    ///
    /// Changes nothing. Exits with a non-zero code if a check fails.
    Check {
        /// Print one line, as a Nagios plugin (alias: --brief)
        ///
        /// Exit codes: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN.
        // Not a visible alias: the man page would omit it, and `--help` would show it twice.
        #[arg(long, alias = "brief", conflicts_with = "json")]
        nagios: bool,

        /// Also list the rules that passed
        #[arg(short, long, conflicts_with = "nagios")]
        verbose: bool,
    },

    /// Compare the replicas' data with the primary's, or a standby's with its source's
    ///
    /// Writes nothing to MySQL, and slows down when a replica lags. Exit codes: 0 equal, 1 different, 6 something could
    /// not be compared. A member that differs gets no reads, and is promoted only as a last resort.
    #[command(after_help = VERIFY_EXAMPLES)]
    Verify(VerifyArgs),

    /// Switch over to a replica, or promote one if there is no primary
    ///
    /// If a switchover fails, the old primary stays writable or becomes writable again.
    Promote(PromoteArgs),

    /// Show roles, problems and failover readiness
    ///
    /// Problems are marked with ! and give exit code 1. Warnings are marked with ~.
    Status {
        /// Refresh until Ctrl-C
        #[arg(long)]
        watch: bool,

        /// List every cluster under zookeeper.root, worst first
        ///
        /// Exits with code 1 if any cluster has a problem, or else with 6 if any could not be read in full.
        #[arg(long, conflicts_with = "watch")]
        all: bool,
    },

    /// Show past role changes with their causes and durations
    History {
        /// Number of role changes to show, newest last
        #[arg(long, value_name = "COUNT", default_value = "20")]
        last: NonZeroUsize,
    },

    /// Take one member out of service, or bring it back
    #[command(subcommand)]
    Maintenance(MaintenanceCommand),

    /// Suspend automatic failover
    ///
    /// During a pause, the primary stays writable even if it loses contact with ZooKeeper.
    Pause {
        /// Resume automatically after this time, such as 1h [default: never]
        #[arg(long = "for", value_name = "DURATION", value_parser = nonzero_duration)]
        length: Option<Duration>,

        /// Reason for the pause, shown by 'status'
        #[arg(long, value_name = "TEXT", value_parser = one_line)]
        reason: Option<String>,
    },

    /// Resume automatic failover after a pause
    Resume,

    /// Switch over to the best candidate if this server is the primary
    Handover,

    /// Attach this server to the cluster as a replica
    Rejoin(RejoinArgs),

    /// Take this replica back in time while the cluster keeps running
    ///
    /// Then copy rows to the primary and use --rejoin, or take the whole cluster back with --discard-later-writes.
    #[command(after_help = restore::EXAMPLES)]
    Restore(restore::RestoreArgs),

    /// Make this server the first primary of a new cluster
    Bootstrap,

    /// Make this server read-only, by force if necessary, and release its lease
    ///
    /// The server cannot be promoted until you run 'mysql-ha-agent unfence'.
    Fence,

    /// Make this server eligible again after a manual fence
    Unfence,

    /// Before mysqld starts: rewind the unacknowledged commits of a crashed primary
    Prestart {
        /// Show what would be rewound; change nothing
        #[arg(long)]
        dry_run: bool,
    },

    /// Before mysqld stops: switch over or disconnect clients
    ///
    /// Kills mysqld if commits are still waiting for a semi-sync acknowledgement.
    Prestop,

    /// Before package removal: fail if this server is the primary
    Preremove,

    /// Remove dead hosts from the cluster
    Remove {
        /// Names of the dead members; list all of them in one command
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },

    /// Remove this host from the cluster and clean up its MySQL and ZooKeeper state
    Leave,

    /// Replace the cluster's passwords and certificates, or turn on TLS
    ///
    /// Takes two rounds of one command per host, and restarts nothing. You can interrupt and repeat each command.
    #[command(after_help = ROTATE_EXAMPLES)]
    Rotate(RotateArgs),

    /// Follow another site as its standby, or take over from it
    #[command(subcommand)]
    Standby(StandbyCommand),

    /// Run the TCP router for application connections
    Route,

    /// Show or test the configuration
    #[command(subcommand)]
    Config(ConfigCommand),

    /// Print the zone of a Kubernetes node, for the containers' entry point
    #[command(hide = true)]
    NodeZone {
        /// The node's name
        node: String,
    },

    /// Generate man pages and shell completions for packaging
    #[command(hide = true)]
    Documents {
        /// Output directory, created if missing
        #[arg(value_name = "DIRECTORY")]
        folder: PathBuf,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct InitArgs {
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

    /// Create a CA, and replace each mysqld's auto-generated TLS certificate
    ///
    /// Members then verify each other. Clients that verify the old certificate need the new CA.
    #[arg(long, help_heading = "First host")]
    pub tls: bool,

    /// Take the passwords and the CA from another cluster's secrets file, to become its standby
    #[arg(long, value_name = "FILE", conflicts_with_all = ["tls", "join"], requires = "zookeeper", help_heading = "First host")]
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
    #[arg(long, value_name = "FILE", conflicts_with_all = ["cluster", "zookeeper", "tls", "bootstrap"], help_heading = "Other hosts")]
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

    /// Option file with a MySQL administrator's login [default: ~/.my.cnf, or root without a password]
    #[arg(long, value_name = "PATH")]
    pub defaults_file: Option<PathBuf>,

    /// Show the plan; change nothing
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct VerifyArgs {
    /// Compare only these members, separated by commas
    #[arg(long, alias = "members", value_name = "NAMES", value_delimiter = ',')]
    pub member: Vec<String>,

    /// Compare only these schemas, separated by commas
    #[arg(long, alias = "schemas", value_name = "NAMES", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    pub schema: Vec<String>,

    /// Compare only these tables and their triggers, separated by commas
    #[arg(long, alias = "tables", value_name = "SCHEMA.TABLE", value_delimiter = ',', value_parser = qualified_table)]
    pub table: Vec<String>,

    /// Accept that this object differs, also in later runs; repeatable
    ///
    /// NAME is USER@HOST, SCHEMA, SCHEMA.OBJECT or SCHEMA.TABLE.COLUMN. Rows that differ cannot be accepted.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub accept: Vec<String>,

    /// Report the differences that earlier runs have accepted
    #[arg(long)]
    pub reset_accepted: bool,

    /// How long to wait for a replica that makes no progress, a locked table, or a row that keeps changing
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = nonzero_duration)]
    pub timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct PromoteArgs {
    /// Name of the member to promote [default: the best candidate]
    #[arg(value_name = "NAME")]
    pub name: Option<String>,

    /// Show the plan, the candidates and any data loss; change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Promote even if acknowledged writes may be lost
    ///
    /// Make sure that the old primary is down or read-only, or two servers may be writable.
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

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct RotateArgs {
    /// Secrets to replace, separated by commas [default: all]
    #[arg(long, value_name = "SECRETS", value_delimiter = ',', conflicts_with_all = ["join", "finish"])]
    pub only: Vec<Rotated>,

    /// Also turn on TLS, as 'init --tls' does for a new cluster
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

    /// Check the preconditions and print the steps, but change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Option file with a MySQL administrator's login [default: ~/.my.cnf, or root without a password]
    #[arg(long, value_name = "PATH")]
    pub defaults_file: Option<PathBuf>,
}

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

        /// Show the last received transaction and its age; change nothing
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
    #[arg(long, conflicts_with = "clone")]
    pub keep_data: bool,

    /// Check both sides and show the plan; change nothing
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Subcommand)]
pub enum ConfigCommand {
    /// Print the configuration, including defaults, with secrets masked
    Show,

    /// Test whether the agent and the guard would start; contacts no server
    Test,
}

impl InitArgs {
    pub(super) fn options(&self) -> init::Options {
        let Self {
            cluster,
            zookeeper,
            replicas,
            tls,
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

impl VerifyArgs {
    pub(super) fn options(&self) -> verify::Options {
        let Self {
            member,
            schema,
            table,
            accept,
            reset_accepted,
            timeout,
        } = self.clone();
        verify::Options {
            members: member,
            paths: [schema, table].concat(),
            accept,
            reset_accepted,
            timeout,
        }
    }
}

impl PromoteArgs {
    pub(super) fn options(&self) -> promote::Options<'_> {
        promote::Options {
            target: self.name.as_deref(),
            force: self.allow_data_loss,
            allow_newer: self.allow_newer,
        }
    }
}

impl MaintenanceArgs {
    pub(super) fn request(&self) -> maintenance::Request<'_> {
        let Self {
            length,
            allow_newer,
            allow_no_failover,
            allow_degraded,
            ..
        } = *self;
        let (name, timeout, reason) = (self.member.name.as_deref(), self.member.timeout, self.reason.as_deref());
        maintenance::Request {
            name,
            timeout,
            length,
            reason,
            allow_newer,
            allow_no_failover,
            allow_degraded,
        }
    }
}

impl RejoinArgs {
    pub(super) fn options(&self) -> rejoin::Options {
        rejoin::Options {
            clone: self.clone,
            allow_data_loss: self.allow_data_loss,
            data_complete: self.data_complete,
            from: self.from.clone(),
        }
    }
}

impl FollowArgs {
    pub(super) fn options(&self) -> follow::Options {
        let Self {
            source,
            zookeeper,
            clone,
            keep_data,
            allow_data_loss,
            dry_run,
        } = self.clone();
        let data = clone.then_some(Data::Replace).or(keep_data.then_some(Data::Keep));
        follow::Options {
            source,
            zookeeper,
            data,
            allow_data_loss,
            dry_run,
        }
    }
}

impl RotateArgs {
    pub(super) fn options(&self) -> rotate::Options {
        let Self {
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

impl CliCommand {
    /// Returns whether it may write to ZooKeeper or to another member, which a copy of a member must not.
    pub(super) fn changes_the_cluster(&self) -> bool {
        use CliCommand::*;
        matches!(
            self,
            Promote(_)
                | Handover
                | Maintenance(_)
                | Pause { .. }
                | Resume
                | Leave
                | Rotate(_)
                | Standby(_)
                | Bootstrap
                | Remove { .. }
                | Rejoin(_)
                | Restore(_)
                | Verify(_)
        )
    }

    /// Returns which keys the subcommand requires. A client works on hosts without MySQL settings.
    pub fn program(&self) -> Program {
        match self {
            Self::Route => Program::Router,
            Self::Status { all: true, .. } => Program::Fleet,
            Self::Promote(_) | Self::Status { .. } | Self::History { .. } | Self::Pause { .. } | Self::Resume => {
                Program::Client
            }
            Self::Maintenance(MaintenanceCommand::On(_) | MaintenanceCommand::Off(_)) => Program::Client,
            _ => Program::Agent,
        }
    }
}

fn nonzero_duration(text: &str) -> Result<Duration, SubcommandError> {
    match duration::parse(text) {
        Ok(value) if value.is_zero() => Err(usage("expected a duration greater than zero, such as 30s")),
        Ok(value) => Ok(value),
        Err(error) => Err(usage(error)),
    }
}

fn qualified_table(text: &str) -> Result<String, SubcommandError> {
    if text.contains('.') {
        Ok(text.to_owned())
    } else {
        Err(usage("expected SCHEMA.TABLE, such as shop.orders"))
    }
}

fn one_line(text: &str) -> Result<String, SubcommandError> {
    if text.contains(char::is_control) {
        Err(usage("expected one line of printable text"))
    } else {
        Ok(text.to_owned())
    }
}

fn assignment(text: &str) -> Result<(String, String), SubcommandError> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| usage("expected KEY=VALUE, such as zone=a"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses the options of `init`.
#[cfg(test)]
pub(crate) fn init_args(options: &str) -> init::Options {
    match Cli::parse_from(["mysql-ha-agent", "init"].into_iter().chain(options.split_whitespace())).subcommand {
        CliCommand::Init(args) => args.options(),
        other => panic!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;
    use clap::error::ErrorKind;

    fn parse(args: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(std::iter::once("mysql-ha-agent").chain(args.split_whitespace()))
    }

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn help_lists_every_subcommand_in_one_group() {
        let help = parse("--help").unwrap_err().to_string();
        for command in Cli::command()
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
        {
            let name = command.get_name();
            assert_eq!(help.matches(&format!("\n  {name} ")).count(), 1, "{name}: {help}");
        }
        insta::assert_snapshot!(help, @r"
        Automatic failover for MySQL GTID replication

        Usage: mysql-ha-agent [OPTIONS] <COMMAND>

        Cluster commands (on any host that reaches ZooKeeper):
          status       Show roles, problems and failover readiness
          history      Show past role changes with their causes and durations
          promote      Switch over to a replica, or promote one if there is no primary
          maintenance  Take one member out of service, or bring it back
          pause        Suspend automatic failover
          resume       Resume automatic failover after a pause

        Host commands (as root on a database host):
          init         Set up this host: configuration, MySQL settings, accounts and services
          check        Check this host's configuration, MySQL, replication and ZooKeeper access
          verify       Compare the replicas' data with the primary's, or a standby's with its source's
          config       Show or test the configuration
          bootstrap    Make this server the first primary of a new cluster
          rejoin       Attach this server to the cluster as a replica
          restore      Take this replica back in time while the cluster keeps running
          handover     Switch over to the best candidate if this server is the primary
          fence        Make this server read-only, by force if necessary, and release its lease
          unfence      Make this server eligible again after a manual fence
          leave        Remove this host from the cluster and clean up its MySQL and ZooKeeper state
          remove       Remove dead hosts from the cluster
          rotate       Replace the cluster's passwords and certificates, or turn on TLS
          standby      Follow another site as its standby, or take over from it

        Commands for systemd and the package manager:
          run          Run the agent
          guard        Run the guard, which fences this server if the agent stops renewing its lease
          route        Run the TCP router for application connections
          prestart     Before mysqld starts: rewind the unacknowledged commits of a crashed primary
          prestop      Before mysqld stops: switch over or disconnect clients
          preremove    Before package removal: fail if this server is the primary

        Options:
              --config <PATH>  Configuration file [default: /etc/mysql-ha-agent/agent.yaml]
              --json           Print the result as JSON; errors remain text on stderr
          -h, --help           Print help
          -V, --version        Print version

        Exit codes:
          0  success, or healthy
          1  a check failed, the cluster is unhealthy, or the operation was rolled back
          2  invalid usage or configuration
          3  ZooKeeper is unreachable
          4  MySQL is unreachable
          5  refused by a safety rule; nothing was changed
          6  outcome unknown; run 'mysql-ha-agent status' before you retry
          7  prestart only: do not start mysqld yet

        Examples:
          mysql-ha-agent status
          mysql-ha-agent promote db2 --dry-run
          mysql-ha-agent pause --for 1h --reason 'disk swap'
        ");
    }

    #[test]
    fn every_subcommand_parses() {
        for (args, name) in [
            ("run", "run"),
            ("guard", "guard"),
            (
                "init --cluster orders --zookeeper zk1,zk2 --replicas db2,db3 --tls --bootstrap --dry-run",
                "init",
            ),
            (
                "init --join file --clone --from db2 --set zone=a --defaults-file my.cnf",
                "init",
            ),
            ("check", "check"),
            ("check --nagios", "check"),
            ("check --brief", "check"),
            ("check --json", "check"),
            ("check --verbose", "check"),
            ("check -v", "check"),
            ("history --last 5", "history"),
            ("promote", "promote"),
            (
                "promote db2 --dry-run --allow-data-loss --allow-newer --timeout 30s",
                "promote",
            ),
            ("status --watch", "status"),
            ("history", "history"),
            ("pause --for 1h --reason disk", "pause"),
            ("resume", "resume"),
            ("maintenance on", "maintenance on"),
            (
                "maintenance on db2 --for 2h --reason disk --allow-newer --allow-no-failover",
                "maintenance on",
            ),
            ("maintenance off db2 --timeout 1h", "maintenance off"),
            ("maintenance shutdown", "maintenance shutdown"),
            ("handover", "handover"),
            ("rejoin --clone", "rejoin"),
            ("rejoin --clone --from db2", "rejoin"),
            ("bootstrap", "bootstrap"),
            ("fence", "fence"),
            ("unfence", "unfence"),
            ("prestart --dry-run", "prestart"),
            ("prestop", "prestop"),
            ("preremove", "preremove"),
            ("documents folder", "documents"),
            ("remove db3", "remove"),
            ("leave", "leave"),
            ("rotate --only agent,ca --tls", "rotate"),
            ("rotate --join file", "rotate"),
            ("rotate --finish", "rotate"),
            (
                "standby follow orders --zookeeper zk1,zk2 --clone --dry-run",
                "standby follow",
            ),
            ("standby switchover --timeout 1m", "standby switchover"),
            ("standby promote --allow-data-loss --dry-run", "standby promote"),
            ("standby override", "standby override"),
            ("standby remove", "standby remove"),
            ("route", "route"),
            ("config show", "config show"),
            ("config test", "config test"),
        ] {
            let cli = parse(args).unwrap_or_else(|e| panic!("{args}: {e}"));
            let matches = Cli::command().get_matches_from(format!("mysql-ha-agent {args}").split_whitespace());
            let path = std::iter::successors(matches.subcommand(), |(_, matches)| matches.subcommand());
            assert_eq!(path.map(|(name, _)| name).collect::<Vec<_>>().join(" "), name, "{args}");
            assert_eq!(cli.config.to_str(), Some("/etc/mysql-ha-agent/agent.yaml"));
        }
    }

    #[test]
    fn global_options_work_before_and_after_the_subcommand() {
        for args in [
            "--config /x --json config show",
            "config --config /x show --json",
            "config show --json --config /x",
        ] {
            let cli = parse(args).unwrap_or_else(|e| panic!("{args}: {e}"));
            assert_eq!((cli.config.to_str(), cli.json), (Some("/x"), true), "{args}");
        }
    }

    #[test]
    fn options_reach_their_fields() {
        let CliCommand::Promote(promote) = parse("promote db2 --timeout 1500ms").unwrap().subcommand else {
            panic!()
        };
        assert_eq!(promote.name.as_deref(), Some("db2"));
        assert_eq!(promote.timeout, Duration::from_millis(1500));
        assert!(!promote.dry_run && !promote.allow_data_loss && !promote.allow_newer);
        let CliCommand::Promote(promote) = parse("promote").unwrap().subcommand else {
            panic!()
        };
        assert_eq!((promote.name, promote.timeout), (None, Duration::from_secs(30)));
        let CliCommand::Pause { length, reason } = parse("pause --for 1h --reason disk").unwrap().subcommand else {
            panic!()
        };
        assert_eq!(
            (length, reason.as_deref()),
            (Some(Duration::from_secs(3600)), Some("disk"))
        );
        assert!(parse("pause --reason \x1b[2J").is_err());
    }

    #[test]
    fn nagios_option_has_an_alias() {
        assert_eq!(
            parse("check --brief").unwrap().subcommand,
            parse("check --nagios").unwrap().subcommand
        );
        assert_ne!(
            parse("check --brief").unwrap().subcommand,
            parse("check").unwrap().subcommand
        );
        let help = parse("check --help").unwrap_err().to_string();
        assert!(help.contains("--nagios") && help.contains("--brief"), "{help}");
    }

    #[test]
    fn invalid_arguments_exit_with_code_2() {
        for args in [
            "",
            "promotee",
            "promote db2 db3",
            "promote --timeout 30",
            "promote --timeout 0s",
            "pause --for ever",
            "maintenance",
            "maintenance off --for 2h",
            "history --last some",
            "history --last 0",
            "check --nagios --json",
            "remove",
            "config",
            "status --dry-run",
            "rejoin --from db2",
            "init --join file --cluster orders",
            "init --set zone",
            "rotate --only root",
            "rotate --join file --finish",
        ] {
            let error = parse(args).expect_err(args);
            assert_eq!(error.exit_code(), 2, "{args}: {error}");
        }
    }

    #[test]
    fn duration_without_unit_gives_a_hint() {
        let text = parse("promote --timeout 30").unwrap_err().to_string();
        assert!(text.contains("30s or 30ms"), "{text}");
    }

    #[test]
    fn every_subcommand_has_help_and_version() {
        let mut prefixes = vec![String::new(), "config show ".into()];
        let command = Cli::command();
        prefixes.extend(
            command
                .get_subcommands()
                .map(|subcommand| format!("{} ", subcommand.get_name())),
        );
        for args in prefixes {
            assert_eq!(
                parse(&format!("{args}--help")).unwrap_err().kind(),
                ErrorKind::DisplayHelp,
                "{args}"
            );
            assert_eq!(
                parse(&format!("{args}--version")).unwrap_err().kind(),
                ErrorKind::DisplayVersion,
                "{args}"
            );
        }
    }
}

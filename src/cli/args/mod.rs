//! The clap definitions of all subcommands and their options (`docs/reference/cli.md`).
//!
//! This module only declares arguments. Help goes to stdout, and usage errors exit with code 2
//! ([`crate::os::runtime::exit::Exit::Usage`]).

mod container;
mod help;
mod init;
mod maintenance;
mod promote;
mod rejoin;
mod restore;
mod rotate;
mod standby;
mod values;
mod verify;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};

use crate::config::{self, Program};
use values::{nonzero_duration, one_line};

pub use container::{ContainerCommand, MysqldArgs};
pub use init::InitArgs;
pub use maintenance::{MaintenanceArgs, MaintenanceCommand, MemberArgs};
pub use promote::PromoteArgs;
pub use rejoin::RejoinArgs;
pub use restore::RestoreArgs;
pub use rotate::RotateArgs;
pub use standby::{FollowArgs, StandbyCommand};
pub use verify::VerifyArgs;

/// Automatic failover for MySQL GTID replication.
#[derive(Debug, Clone, PartialEq, Eq, Parser)]
#[command(
    name = "mysql-ha-agent",
    version,
    propagate_version = true,
    disable_help_subcommand = true,
    help_template = help::template::<CliCommand>(),
    after_help = help::EXIT_CODES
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
    #[command(after_help = init::EXAMPLES)]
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
    /// not be compared. A member that lacks rows is not promoted. The agents also compare the data automatically.
    #[command(after_help = verify::EXAMPLES)]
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

        /// First wait until there is no problem and a failover is possible [default: 5m]
        ///
        /// Exits with code 1 if that takes longer.
        #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "5m")]
        #[arg(value_parser = nonzero_duration, conflicts_with_all = ["watch", "all"])]
        wait: Option<Duration>,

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

    /// Let the primary commit alone until a replica is back
    ///
    /// Releases the commits that wait for a replica. New writes then exist only on the primary, and there is no
    /// automatic failover. Semi-sync resumes automatically.
    Degrade,

    /// Switch over to the best candidate if this server is the primary
    Handover,

    /// Attach this server to the cluster as a replica
    Rejoin(RejoinArgs),

    /// Take this replica back in time while the cluster keeps running
    ///
    /// Then copy rows to the primary and use --rejoin, or take the whole cluster back with --discard-later-writes.
    #[command(after_help = restore::EXAMPLES)]
    Restore(RestoreArgs),

    /// Print a file that the agent has saved in encrypted form
    ///
    /// For a binary log, run: mysql-ha-agent decrypt FILE | mysqlbinlog --verbose -
    Decrypt {
        /// A file in state_dir whose name ends in .enc
        #[arg(value_name = "FILE")]
        file: PathBuf,

        /// The key; with it, no configuration is needed [default: archive_key_file]
        #[arg(long, value_name = "PATH")]
        key_file: Option<PathBuf>,
    },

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
    /// Takes two rounds of one command per host, and restarts only ZooKeeper. You can interrupt and repeat each
    /// command.
    #[command(after_help = rotate::EXAMPLES)]
    Rotate(RotateArgs),

    /// Follow another site as its standby, or take over from it
    #[command(subcommand)]
    Standby(StandbyCommand),

    /// Run the TCP router for application connections
    ///
    /// SIGHUP reloads the configuration, and after an upgrade starts the new version. It closes no connection.
    Route,

    /// Show or test the configuration
    #[command(subcommand)]
    Config(ConfigCommand),

    /// Run a member in a container; the image's entry point calls this
    #[command(hide = true, subcommand)]
    Container(ContainerCommand),

    /// Do the comparison of the data that is due; the primary's agent starts this
    #[command(hide = true)]
    VerifyDue,

    /// Generate man pages and shell completions for packaging
    #[command(hide = true)]
    Documents {
        /// Output directory, created if missing
        #[arg(value_name = "DIRECTORY")]
        folder: PathBuf,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Subcommand)]
pub enum ConfigCommand {
    /// Print the configuration, including defaults, with secrets masked
    Show,

    /// Test whether the agent and the guard would start; contacts no server by default
    Test {
        /// Also ask ZooKeeper whether the cluster is ready for this version
        #[arg(long)]
        online: bool,
    },
}

impl CliCommand {
    /// Returns whether the subcommand may write to ZooKeeper or to another member. A copy of a member's host must not.
    pub(super) fn changes_the_cluster(&self) -> bool {
        use CliCommand::*;
        matches!(
            self,
            Promote(_)
                | Handover
                | Maintenance(_)
                | Pause { .. }
                | Resume
                | Degrade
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

    /// Returns the kind of program that the subcommand is, which decides the configuration keys that it requires. A
    /// client works on hosts without MySQL settings.
    pub fn program(&self) -> Program {
        match self {
            Self::Route => Program::Router,
            Self::Status { all: true, .. } => Program::Fleet,
            Self::Promote(_)
            | Self::Status { .. }
            | Self::History { .. }
            | Self::Pause { .. }
            | Self::Resume
            | Self::Degrade => Program::Client,
            Self::Maintenance(MaintenanceCommand::On(_) | MaintenanceCommand::Off(_)) => Program::Client,
            _ => Program::Agent,
        }
    }
}

/// Parses the options of `init`.
#[cfg(test)]
pub(crate) fn init_args(options: &str) -> crate::init::Options {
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
          degrade      Let the primary commit alone until a replica is back

        Host commands (as root on a database host):
          init         Set up this host: configuration, MySQL settings, accounts and services
          check        Check this host's configuration, MySQL, replication and ZooKeeper access
          verify       Compare the replicas' data with the primary's, or a standby's with its source's
          config       Show or test the configuration
          bootstrap    Make this server the first primary of a new cluster
          rejoin       Attach this server to the cluster as a replica
          restore      Take this replica back in time while the cluster keeps running
          decrypt      Print a file that the agent has saved in encrypted form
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
            ("status --wait", "status"),
            ("status --wait 1h30m", "status"),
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
            ("decrypt file.enc --key-file key", "decrypt"),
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
            (Some(Duration::from_hours(1)), Some("disk"))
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

//! The arguments of `restore`.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::Args;
use jiff::Timestamp;

use crate::os::runtime::exit::{SubcommandError, usage};
use crate::restore::target::{self, Target};
use crate::restore::{Options, Step, find};

pub(super) const EXAMPLES: &str = "\
Examples:
  mysql-ha-agent restore --find shop.orders --since 14:00
  mysql-ha-agent restore --from backup.sql --before 14:05
  mysql-ha-agent restore --rejoin";

// The headings of the help.
const FIND: &str = "1. Find the mistake";
const LOAD: &str = "2. Restore this replica";
const CHOOSE: &str = "3. Choose";

/// The options that load a backup.
const LOADING: [&str; 3] = ["from", "before", "backup_only"];
/// The options that conflict with `--find`. `--since` and `--until` list them too, because clap does not enforce
/// `requires` for an option that conflicts with a given one.
const NOT_FINDING: [&str; 6] = [
    "from",
    "before",
    "backup_only",
    "rejoin",
    "clone",
    "discard_later_writes",
];

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct RestoreArgs {
    /// List the transactions that touched this table, or any table of SCHEMA; change nothing
    #[arg(long, value_name = "SCHEMA.TABLE", value_parser = scope, conflicts_with_all = NOT_FINDING)]
    #[arg(help_heading = FIND)]
    find: Option<find::Scope>,

    /// Start of the span, such as 14:00 or '10 minutes ago' [default: an hour before its end]
    #[arg(long, value_name = "TIME", value_parser = target::parse_time, help_heading = FIND)]
    #[arg(requires = "find", conflicts_with_all = NOT_FINDING)]
    since: Option<Timestamp>,

    /// End of the span [default: now]
    #[arg(long, value_name = "TIME", value_parser = target::parse_time, help_heading = FIND)]
    #[arg(requires = "find", conflicts_with_all = NOT_FINDING)]
    until: Option<Timestamp>,

    /// Of more transactions than this, list the largest
    #[arg(long, value_name = "COUNT", default_value = "20", requires = "find", help_heading = FIND)]
    limit: NonZeroUsize,

    /// REPLACE ALL DATA on this replica with this dump, which may be compressed with gzip or zstd
    ///
    /// Use - for standard input. Without the option, the server must be in maintenance, and have a physical backup.
    #[arg(long, value_name = "FILE", help_heading = LOAD)]
    from: Option<PathBuf>,

    /// Stop before this transaction or time [default: replay everything, and return to service]
    #[arg(long, value_name = "TIME|GTID", value_parser = target::parse, help_heading = LOAD)]
    before: Option<Target>,

    /// Replay nothing; the backup may be another cluster's
    #[arg(long, conflicts_with = "before", help_heading = LOAD)]
    backup_only: bool,

    /// Return this replica to service with the cluster's present data; this calls off a restore in any phase
    #[arg(long, visible_alias = "cancel", conflicts_with_all = LOADING, help_heading = CHOOSE)]
    rejoin: bool,

    /// With --rejoin: clone another member instead of catching up
    #[arg(long, requires = "rejoin", conflicts_with_all = LOADING, help_heading = CHOOSE)]
    clone: bool,

    /// Make the restored data the cluster's, and DISCARD ALL WRITES since the target
    #[arg(long, conflicts_with_all = LOADING, conflicts_with_all = ["rejoin", "clone"], help_heading = CHOOSE)]
    discard_later_writes: bool,

    /// Turn semi-sync off if commits need this replica, as in a pair, or until the first clone after going back
    #[arg(long)]
    allow_degraded: bool,

    /// Go on even if no failover would work without this replica; go back even if a member cannot be cloned
    #[arg(long)]
    allow_no_failover: bool,

    /// Go on although that loses the data which a refusal has named
    #[arg(long)]
    allow_data_loss: bool,

    /// Option file with a MySQL administrator's login [default: ~/.my.cnf, or root with a container's password or none]
    #[arg(long, value_name = "PATH")]
    defaults_file: Option<PathBuf>,

    /// Make the checks and show the plan; change nothing
    #[arg(long)]
    dry_run: bool,
}

impl RestoreArgs {
    /// Returns the options of `--find`, if it is given.
    pub(crate) fn search(&self) -> Option<find::Options> {
        Some(find::Options {
            scope: self.find.clone()?,
            since: self.since,
            until: self.until,
            limit: self.limit.get(),
        })
    }

    pub(crate) fn options(&self) -> Options {
        Options {
            step: self.step(),
            allow_degraded: self.allow_degraded,
            allow_no_failover: self.allow_no_failover,
            allow_data_loss: self.allow_data_loss,
            defaults_file: self.defaults_file.clone(),
            dry_run: self.dry_run,
        }
    }

    /// Returns the step of the restore that the options select.
    fn step(&self) -> Step {
        if self.rejoin {
            return Step::Rejoin { clone: self.clone };
        }
        if self.discard_later_writes {
            return Step::DiscardLaterWrites;
        }

        let default = if self.backup_only {
            Target::Backup
        } else {
            Target::Present
        };
        Step::Load {
            dump: self.from.clone(),
            target: self.before.clone().unwrap_or(default),
        }
    }
}

/// Parses `SCHEMA.TABLE`, `SCHEMA.*` or `SCHEMA`. Either part may be in backticks.
fn scope(text: &str) -> Result<find::Scope, SubcommandError> {
    let (schema, table) = text.split_once('.').unwrap_or((text, "*"));
    let has_pattern = schema.contains('*') || (table != "*" && table.contains('*') && !table.starts_with('`'));
    if schema.is_empty() || table.is_empty() || has_pattern {
        return Err(usage("expected SCHEMA.TABLE, or SCHEMA for all of its tables"));
    }

    Ok(find::Scope {
        schema: schema.trim_matches('`').to_owned(),
        table: (table != "*").then(|| table.trim_matches('`').to_owned()),
    })
}

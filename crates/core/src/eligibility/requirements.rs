//! What the agent requires of MySQL's global variables. `check` reports every requirement, and `init` corrects or
//! refuses those that have an [`Init`]. `problems::settings` disqualifies a server for the three that have a constant.

use std::collections::BTreeMap;

use self::Need::{Advised, Always, Lossless};
use crate::model::message::Message;
use crate::model::records::DurabilityMode;

/// A requirement on the value of one global variable.
#[derive(Debug, Clone, Copy)]
pub struct Requirement {
    /// The rule under which `check` reports it.
    pub rule: &'static str,
    /// When the requirement must be met.
    pub need: Need,
    /// The variable's name in MySQL.
    pub variable: &'static str,
    /// Returns whether a value meets the requirement.
    accepts: fn(&str) -> bool,
    /// The hint for an unsuitable value. With [`Init::Refuse`], it has only the change to `my.cnf`.
    pub fix: &'static str,
    /// What `init` does about an unsuitable value. `None` if this table leaves it to `check`.
    pub init: Option<Init>,
    /// Whether messages leave the value out, because it may hold secrets.
    is_secret: bool,
}

/// When a requirement must be met.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// It is required with any `failover.durability`.
    Always,
    /// The `lossless` guarantee depends on it.
    Lossless,
    /// Another value works, at a risk.
    Advised,
}

/// What `init` does about an unsuitable value.
#[derive(Debug, Clone, Copy)]
pub enum Init {
    /// Persists this value.
    Persist(&'static str),
    /// Persists this value for the next start, before which the variable has no effect.
    PersistOnly(&'static str),
    /// Asks for a change to `my.cnf`, because it needs a restart.
    Refuse,
}

impl Requirement {
    /// Returns whether it matters with this `failover.durability`.
    pub fn applies(&self, durability: DurabilityMode) -> bool {
        self.need != Lossless || durability == DurabilityMode::Lossless
    }

    /// Returns whether the server has the variable, with an unsuitable value.
    pub fn is_unmet(&self, variables: &BTreeMap<String, String>) -> bool {
        variables.get(self.variable).is_some_and(|value| !(self.accepts)(value))
    }

    /// Returns the fix as a whole instruction.
    pub(super) fn hint(&self) -> String {
        match self.init {
            Some(Init::Refuse) => startup_hint(&[self.fix]),
            _ => self.fix.to_owned(),
        }
    }

    /// Describes the unsuitable value. Does not show a secret one.
    pub fn finding(&self, variables: &BTreeMap<String, String>) -> Message {
        let problem = match variables.get(self.variable) {
            Some(value) if !self.is_secret => format!("{}={value}", self.variable),
            _ => format!("{} is set", self.variable),
        };
        Message::new(problem).with_hint(self.hint())
    }

    const fn secret(self) -> Self {
        Self {
            is_secret: true,
            ..self
        }
    }

    const fn init(self, init: Init) -> Self {
        Self {
            init: Some(init),
            ..self
        }
    }
}

/// Builds an entry of [`ALL`] that has no [`Init`].
const fn row(
    rule: &'static str,
    need: Need,
    variable: &'static str,
    accepts: fn(&str) -> bool,
    fix: &'static str,
) -> Requirement {
    Requirement {
        rule,
        need,
        variable,
        accepts,
        fix,
        init: None,
        is_secret: false,
    }
}

/// Returns the requirements that matter with this `failover.durability`, and are unmet.
pub fn unmet(
    variables: &BTreeMap<String, String>,
    durability: DurabilityMode,
) -> impl Iterator<Item = &'static Requirement> {
    ALL.iter()
        .filter(move |row| row.applies(durability) && row.is_unmet(variables))
}

/// Returns the hint for `changes` to mysqld's startup options.
pub fn startup_hint(changes: &[&str]) -> String {
    format!("in my.cnf, {}, then restart mysqld", changes.join(", "))
}

fn is_on(value: &str) -> bool {
    value == "ON"
}

fn is_off(value: &str) -> bool {
    value == "OFF"
}

/// The rule under which `check` reports eligibility problems.
pub const SERVER_RULE: &str = "mysql-server";

const RISKY: &str = "risky-settings";
const APPLIER: &str = "applier-speed";
/// The rule of `check` whose requirements matter only with `flow_control.max_catch_up`.
pub const FLOW_CONTROL_RULE: &str = "flow-control";
const GTIDS: &str = "set it to ON in my.cnf";
const SYNC: &str = "set it to 1 in my.cnf, or a host crash can lose acknowledged writes";
const SKIPS: &str = "remove it from my.cnf: a replica that skips errors can be promoted without acknowledged writes";
const NO_WRITES: &str = "turn it off: clients cannot write to this server after a promotion";
const UNSEEN_SQL: &str = "make sure that it neither writes data nor changes read_only, replication or semi-sync";

pub(super) const LOG_BIN: Requirement =
    row("binary-log", Always, "log_bin", is_on, "remove skip_log_bin").init(Init::Refuse);
pub(super) const LOG_REPLICA_UPDATES: Requirement = row(
    "binary-log",
    Always,
    "log_replica_updates",
    is_on,
    "set log_replica_updates=ON",
)
.init(Init::Refuse);
pub(super) const PERFORMANCE_SCHEMA: Requirement = row(
    SERVER_RULE,
    Lossless,
    "performance_schema",
    is_on,
    "set performance_schema=ON",
)
.init(Init::Refuse);

/// All requirements. Those of one rule are adjacent.
#[rustfmt::skip] // keep the table compact
pub const ALL: &[Requirement] = &[
    row("gtid-mode", Always, "gtid_mode", is_on, GTIDS),
    row("gtid-mode", Always, "enforce_gtid_consistency", is_on, GTIDS),
    LOG_BIN,
    LOG_REPLICA_UPDATES,
    PERFORMANCE_SCHEMA,
    row("server-id", Always, "server_id", |value| value != "0", "give each server its own server_id in my.cnf"),
    row("durable-commits", Lossless, "sync_binlog", |value| value == "1", SYNC).init(Init::Persist("1")),
    row("durable-commits", Lossless, "innodb_flush_log_at_trx_commit", |value| value == "1", SYNC)
        .init(Init::Persist("1")),
    row("durable-commits", Lossless, "innodb_flush_method", |value| !matches!(value, "nosync" | "littlesync"),
        "use a flush method that syncs, or a host crash can lose acknowledged writes"),
    row("durable-commits", Lossless, "innodb_redo_log_enabled", is_on,
        "run ALTER INSTANCE ENABLE INNODB REDO_LOG: mysqld cannot start after a crash while the redo log is disabled"),
    row("relay-log-recovery", Lossless, "relay_log_recovery", is_off,
        "run SET PERSIST_ONLY relay_log_recovery=OFF, or a crashed replica discards acknowledged writes")
        .init(Init::PersistOnly("OFF")),
    row("replica-net-timeout", Advised, "replica_net_timeout", |value| matches!(value.parse(), Ok(0..=10_u64)),
        "set replica_net_timeout=5 in my.cnf to detect an unresponsive source sooner").init(Init::Persist("5")),
    row("name-resolution", Advised, "skip_name_resolve", is_on,
        "define accounts by IP address, set skip_name_resolve=ON in my.cnf and restart mysqld, so that a DNS outage \
         cannot delay logins"),
    row("binlog-format", Advised, "binlog_format", |value| value != "STATEMENT",
        "set binlog_format=ROW on all members: with STATEMENT, temporary tables on a replica are errant transactions"),
    row("skipped-errors", Advised, "replica_skip_errors", |value| matches!(value, "" | "OFF"), SKIPS),
    row("skipped-errors", Advised, "replica_exec_mode", |value| value == "STRICT", SKIPS),
    row("stored-programs", Advised, "log_bin_trust_function_creators", is_off,
        "turn it off unless you trust every account that can create triggers or functions: \
         these can lock any table, and so suspend failover (docs/reference/security.md#database-accounts)"),
    row(APPLIER, Advised, "replica_parallel_workers", |value| !matches!(value, "0" | "1"),
        "set it to 4 or more and restart the applier: one thread may not keep up, which lengthens a failover"),
    row(APPLIER, Advised, "replica_parallel_type", |value| value != "DATABASE",
        "set it to LOGICAL_CLOCK, or each schema is applied by one thread"),
    row(FLOW_CONTROL_RULE, Advised, "binlog_transaction_dependency_tracking", |value| value == "WRITESET",
        "set it to WRITESET, so that replicas apply more in parallel and the primary is slowed less"),
    row(FLOW_CONTROL_RULE, Advised, "binlog_group_commit_sync_no_delay_count", |value| value == "0",
        "set it to 0, or that many concurrent commits skip the delay of flow control"),
    row(RISKY, Advised, "binlog_error_action", |value| value == "ABORT_SERVER",
        "set it to ABORT_SERVER, or the server goes on committing without a binary log"),
    row(RISKY, Advised, "binlog_expire_logs_seconds", |value| !matches!(value.parse(), Ok(1..3600_u64)),
        "keep the logs for longer than a member may be down, or it needs a clone"),
    row(RISKY, Advised, "default_storage_engine", |value| value == "InnoDB",
        "use InnoDB, or a crash can lose or damage rows"),
    row(RISKY, Advised, "init_file", str::is_empty, UNSEEN_SQL).secret(),
    row(RISKY, Advised, "init_replica", str::is_empty, UNSEEN_SQL).secret(),
    row(RISKY, Advised, "innodb_doublewrite", |value| !matches!(value, "OFF" | "DETECT_ONLY"),
        "turn it on unless the storage writes pages atomically, or a host crash can damage the data"),
    row(RISKY, Advised, "innodb_force_recovery", |value| value == "0", NO_WRITES),
    row(RISKY, Advised, "innodb_read_only", is_off, NO_WRITES),
    row(RISKY, Advised, "transaction_read_only", is_off, NO_WRITES),
    row(RISKY, Advised, "relay_log_space_limit", |value| value == "0",
        "set it to 0, or a replica with a backlog stops receiving and acknowledging"),
    row(RISKY, Advised, "replica_max_allowed_packet", |value| value == "1073741824",
        "restore the default, or one large row can stop every replica"),
    row(RISKY, Advised, "replica_preserve_commit_order", is_on,
        "turn it on, or heartbeats overtake earlier transactions and hide the lag"),
    row(RISKY, Advised, "replica_sql_verify_checksum", is_on, "turn it on, or a damaged relay log is applied"),
    row(RISKY, Advised, "replica_type_conversions", |value| !value.contains("ALL_LOSSY"),
        "remove ALL_LOSSY, or a replica can silently truncate values"),
    row(RISKY, Advised, "sql_replica_skip_counter", |value| value == "0",
        "set it to 0, or the applier skips events or cannot start"),
];

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise `check` could report a rule as passed beside its failure.
    #[test]
    fn rows_of_a_rule_are_adjacent() {
        let rules: Vec<_> = ALL
            .chunk_by(|one, next| one.rule == next.rule)
            .map(|rows| rows[0].rule)
            .collect();
        assert_eq!(
            rules.iter().collect::<std::collections::BTreeSet<_>>().len(),
            rules.len(),
            "{rules:?}"
        );
    }

    #[test]
    fn statements_are_not_shown() {
        let variables = BTreeMap::from([("init_replica".to_owned(), "SET @secret=1".to_owned())]);
        let unmet: Vec<_> = ALL
            .iter()
            .filter(|row| row.is_unmet(&variables))
            .map(|row| row.finding(&variables).text().to_owned())
            .collect();
        assert_eq!(unmet, ["init_replica is set"]);
    }
}

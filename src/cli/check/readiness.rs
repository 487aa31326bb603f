//! Settings that look harmless in normal operation but spoil a later failover. See `docs/readiness.md`.

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report};
use crate::config::Config;
use crate::core::eligibility::filters::{heartbeat_not_applied, heartbeat_not_logged};
use crate::model::facts::ServerFacts;
use crate::mysql::connect::{LazyConnection, literal};
use crate::mysql::error::MysqlError;
use crate::mysql::{grants, setup};

pub(super) async fn check(config: &Config, conn: &mut LazyConnection, report: &mut Report, facts: &ServerFacts) {
    filters(&config.heartbeat.schema, report, facts);
    password_expiry("password-expiry", conn, report).await;
    if let Err(error) = memory_tables(conn, report).await {
        report.warn("memory-tables", error, RUN_GRANTS);
    }
    if let Err(error) = replication_settings(conn, report).await {
        report.warn("binlog-format", error, RUN_GRANTS);
    }
}

fn filters(schema: &str, report: &mut Report, facts: &ServerFacts) {
    let (log, replication) = (facts.log_filters.as_slice(), facts.replication_filters());
    for (rule, filters, failure) in [
        ("binlog-filters", log, heartbeat_not_logged(log, schema)),
        ("replication-filters", replication, heartbeat_not_applied(replication, schema)),
    ] {
        match failure {
            Some((problem, fix)) => report.fail(rule, problem, &fix),
            None if filters.is_empty() => report.pass(rule, "none"),
            None => {
                let settings = filters.iter().filter_map(|filter| filter.split_once(": "));
                let settings: Vec<_> = settings.map(|(name, list)| format!("{}={list}", name.to_lowercase())).collect();
                let message = format!("{}: filtered writes do not survive a failover", settings.join(", "));
                report.warn(rule, message, "keep the filters identical in my.cnf on all members, or use none");
            }
        }
    }
}

/// Warns if the password of the account that `conn` logs in with will expire. Needs no privileges.
pub(super) async fn password_expiry(rule: &'static str, conn: &mut LazyConnection, report: &mut Report) {
    match password_lifetime(conn).await {
        Ok((account, None)) => report.pass(rule, format!("the password of {account} has no time limit")),
        Ok((account, Some(lifetime))) => report.warn(
            rule,
            format!("the password of {account} will expire ({lifetime}); a failover needs new logins"),
            &format!("on the primary: ALTER USER {account} PASSWORD EXPIRE NEVER"),
        ),
        Err(error) => report.warn(rule, error, RUN_GRANTS),
    }
}

/// Returns the quoted account name, and the setting that limits its password's lifetime.
async fn password_lifetime(conn: &mut LazyConnection) -> Result<(String, Option<String>), MysqlError> {
    let row = conn.row("SELECT CURRENT_USER() AS account, @@default_password_lifetime AS days", QUERY_TIMEOUT).await?;
    let definition = conn.row("SHOW CREATE USER CURRENT_USER()", QUERY_TIMEOUT).await?.first_text().unwrap_or_default();
    let policy = definition.split_once(" PASSWORD EXPIRE ").unwrap_or_default().1;
    let lifetime = match policy.split(' ').collect::<Vec<_>>().as_slice() {
        ["NEVER", ..] => None,
        ["INTERVAL", days, ..] => Some(format!("PASSWORD EXPIRE INTERVAL {days} DAY")),
        _ => row.number("days").filter(|days| *days > 0).map(|days| format!("default_password_lifetime={days}")),
    };
    let account = row.text_or_empty("account");
    let (user, host) = account.rsplit_once('@').unwrap_or_default();
    Ok((format!("{}@{}", literal(user), literal(host)), lifetime))
}

/// After a restart MySQL logs that it emptied each MEMORY table (manual: "Replication and MEMORY Tables").
async fn memory_tables(conn: &mut LazyConnection, report: &mut Report) -> Result<(), MysqlError> {
    const SQL: &str = "SELECT CONCAT(TABLE_SCHEMA, '.', TABLE_NAME) AS name FROM information_schema.TABLES \
                       WHERE ENGINE = 'MEMORY' ORDER BY name LIMIT 10";
    let tables: Vec<String> =
        conn.rows(SQL, QUERY_TIMEOUT).await?.iter().map(|row| row.text_or_empty("name")).collect();
    let message = if !tables.is_empty() {
        format!("MEMORY tables create errant transactions after a replica restarts, such as {}", tables.join(", "))
    } else if grants::of_session(conn, QUERY_TIMEOUT).await?.has("SHOW VIEW") {
        "none".to_owned()
    } else {
        format!("none visible; to let this check see all tables, {RUN_GRANTS}")
    };
    report.should("memory-tables", tables.is_empty(), message, "on the primary: ALTER TABLE … ENGINE=InnoDB");
    Ok(())
}

/// A variable, whether a value is safe, and the hint if it is not.
type Risk = (&'static str, fn(&str) -> bool, &'static str);

const SKIPS: &str = "remove it from my.cnf: a replica that skips errors can be promoted without acknowledged writes";
const NO_WRITES: &str = "turn it off: clients cannot write to this server after a promotion";
const UNSEEN_SQL: &str = "make sure that it neither writes data nor changes read_only, replication or semi-sync";

/// Settings that undermine a guarantee even if all members share them, by rule.
#[rustfmt::skip] // keep the table compact
const RISKS: [(&str, &[Risk]); 4] = [
    ("binlog-format", &[("binlog_format", |value| value != "STATEMENT",
        "set binlog_format=ROW on all members: with STATEMENT, temporary tables on a replica are errant transactions")]),
    ("skipped-errors", &[
        ("replica_skip_errors", |value| matches!(value, "" | "OFF"), SKIPS),
        ("replica_exec_mode", |value| value == "STRICT", SKIPS),
    ]),
    ("stored-programs", &[("log_bin_trust_function_creators", |value| value == "OFF",
        "turn it off unless you trust every account that can create triggers or functions: \
         these can lock any table, and so suspend failover (docs/security.md#database-accounts)")]),
    ("risky-settings", &[
        ("binlog_error_action", |value| value == "ABORT_SERVER",
            "set it to ABORT_SERVER, or the server goes on committing without a binary log"),
        ("binlog_expire_logs_seconds", |value| !matches!(value.parse(), Ok(1..3600_u64)),
            "keep the logs for longer than a member may be down, or it needs a clone"),
        ("default_storage_engine", |value| value == "InnoDB", "use InnoDB, or a crash can lose or damage rows"),
        ("init_file", str::is_empty, UNSEEN_SQL),
        ("init_replica", str::is_empty, UNSEEN_SQL),
        ("innodb_doublewrite", |value| !matches!(value, "OFF" | "DETECT_ONLY"),
            "turn it on unless the storage writes pages atomically, or a host crash can damage the data"),
        ("innodb_force_recovery", |value| value == "0", NO_WRITES),
        ("innodb_read_only", |value| value == "OFF", NO_WRITES),
        ("transaction_read_only", |value| value == "OFF", NO_WRITES),
        ("relay_log_space_limit", |value| value == "0",
            "set it to 0, or a replica with a backlog stops receiving and acknowledging"),
        ("replica_max_allowed_packet", |value| value == "1073741824",
            "restore the default, or one large row can stop every replica"),
        ("replica_preserve_commit_order", |value| value == "ON",
            "turn it on, or heartbeats overtake earlier transactions and hide the lag"),
        ("replica_sql_verify_checksum", |value| value == "ON", "turn it on, or a damaged relay log is applied"),
        ("replica_type_conversions", |value| !value.contains("ALL_LOSSY"),
            "remove ALL_LOSSY, or a replica can silently truncate values"),
        ("sql_replica_skip_counter", |value| value == "0", "set it to 0, or the applier skips events or cannot start"),
    ]),
];

async fn replication_settings(conn: &mut LazyConnection, report: &mut Report) -> Result<(), MysqlError> {
    let variables = setup::variables(conn.open(QUERY_TIMEOUT).await?, QUERY_TIMEOUT).await?;
    for (rule, risks) in RISKS {
        let before = report.findings.len();
        for (name, is_safe, hint) in risks {
            if let Some(value) = variables.get(*name).filter(|value| !is_safe(value)) {
                // Statements may hold secrets.
                let message = if *hint == UNSEEN_SQL { format!("{name} is set") } else { format!("{name}={value}") };
                report.warn(rule, message, hint);
            }
        }
        if report.findings.len() == before {
            report.pass(rule, "no risky value");
        }
    }
    Ok(())
}

//! Checks the server's variables, both now and after a restart.

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report, Verdict};
use crate::config::Config;
use crate::model::facts::ServerFacts;
use crate::model::records::DurabilityMode;
use crate::mysql::connect::{LazyConnection, Row};
use crate::mysql::grants;

const SETTINGS: &str = "SELECT @@global.sync_binlog AS sync_binlog, @@global.innodb_flush_log_at_trx_commit AS flush, \
    @@global.relay_log_recovery AS relay_log_recovery, @@global.replica_net_timeout AS net_timeout, @@global.skip_name_resolve AS skip_names, \
    @@global.enforce_gtid_consistency AS consistency, @@global.gtid_mode AS gtid_mode, @@global.log_bin AS log_bin, \
    @@global.log_replica_updates AS log_replica_updates, @@global.innodb_flush_method AS method, \
    (SELECT VARIABLE_VALUE FROM performance_schema.global_status WHERE VARIABLE_NAME = 'Innodb_redo_log_enabled') AS redo, \
    (SELECT GROUP_CONCAT(VARIABLE_NAME) FROM performance_schema.variables_info WHERE VARIABLE_SOURCE = 'COMMAND_LINE' \
     AND (VARIABLE_NAME IN ('super_read_only', 'read_only') OR (VARIABLE_NAME = 'skip_replica_start' AND NOT @@global.skip_replica_start))) \
     AS command_line, \
    (SELECT COUNT(*) FROM information_schema.PLUGINS WHERE PLUGIN_NAME LIKE 'rpl_semi_sync_%' AND PLUGIN_STATUS='ACTIVE') AS semisync";

pub(super) async fn settings(config: &Config, conn: &mut LazyConnection, report: &mut Report, facts: &ServerFacts) {
    let row = match conn.row(SETTINGS, QUERY_TIMEOUT).await {
        Ok(row) => row,
        Err(error) => {
            return report.fail("mysql-settings", error, RUN_GRANTS);
        }
    };
    let on = |name: &str| row.is_on(name);
    let gtid = row.text_or_empty("gtid_mode") == "ON" && row.text_or_empty("consistency") == "ON";
    report.must(
        "gtid-mode",
        gtid,
        format!(
            "gtid_mode={}, enforce_gtid_consistency={}",
            row.text_or_empty("gtid_mode"),
            row.text_or_empty("consistency")
        ),
        "set both to ON in my.cnf",
    );
    report.must(
        "binary-log",
        on("log_bin") && on("log_replica_updates"),
        format!(
            "log_bin={}, log_replica_updates={}",
            row.text_or_empty("log_bin"),
            row.text_or_empty("log_replica_updates")
        ),
        "set both to ON in my.cnf and restart mysqld",
    );
    durability(config, report, &row, facts);
    let on_command_line = row.text_or_empty("command_line");
    report.must(
        "read-only-command-line",
        on_command_line.is_empty(),
        if on_command_line.is_empty() {
            "mysqld's command line does not override the read-only startup settings".to_owned()
        } else {
            format!("mysqld's command line overrides the persisted value of {on_command_line}")
        },
        "remove these options from mysqld's command line",
    );
    report.should(
        "read-only-at-boot",
        facts.persisted_read_only,
        if facts.persisted_read_only {
            "mysqld restarts read-only with replication stopped"
        } else {
            "mysqld may restart writable: super_read_only and skip_replica_start are not persisted or not loaded"
        },
        "let the agent manage this server, and remove any persisted_globals_load=OFF from my.cnf",
    );
    let net_timeout = row.number("net_timeout").unwrap_or(60);
    report.should(
        "replica-net-timeout",
        net_timeout <= 10,
        format!("replica_net_timeout={net_timeout} s"),
        "set replica_net_timeout=5 in my.cnf to detect an unresponsive source sooner",
    );
    report.should(
        "name-resolution",
        on("skip_names"),
        format!("skip_name_resolve={}", if on("skip_names") { "ON" } else { "OFF" }),
        "define accounts by IP address, set skip_name_resolve=ON in my.cnf and restart mysqld, so that a DNS outage \
         cannot delay logins",
    );
    report.must(
        "server-id",
        facts.server_id > 0,
        format!("server_id={}", facts.server_id),
        "give each server its own server_id in my.cnf",
    );
    let plugins = row.number("semisync").unwrap_or(0) >= 2;
    if config.failover.durability == DurabilityMode::Lossless {
        semi_sync(conn, report, plugins).await;
        if plugins {
            acknowledgements(conn, report, facts.writable()).await;
            active_role(conn, report).await;
        }
    }
}

/// Missing plugins are only a warning if the agent has the privilege to load them.
async fn semi_sync(conn: &mut LazyConnection, report: &mut Report, loaded: bool) {
    const RULE: &str = "semi-sync";
    if loaded {
        return report.pass(RULE, "both semi-sync plugins are loaded");
    }
    let grants = grants::of_session(conn, QUERY_TIMEOUT).await.unwrap_or_default();
    if grants.can_insert("mysql", "plugin") {
        let hint = "let the agent load them, or include packaging/mysql-ha.cnf in my.cnf and restart mysqld";
        return report.warn(RULE, "the semi-sync plugins are not loaded yet", hint);
    }
    report.fail(
        RULE,
        "the semi-sync plugins are not loaded, and the agent lacks the privilege to load them",
        "run packaging/grants.sql on the primary, or include packaging/mysql-ha.cnf in my.cnf and restart mysqld",
    );
}

/// In `lossless` mode the primary must wait indefinitely for acknowledgements, and only the agent may enable them.
async fn acknowledgements(conn: &mut LazyConnection, report: &mut Report, writable: bool) {
    let sql = "SELECT VARIABLE_NAME AS name, VARIABLE_VALUE AS value FROM performance_schema.global_variables \
               WHERE VARIABLE_NAME LIKE 'rpl_semi_sync_%_enabled' OR VARIABLE_NAME LIKE 'rpl_semi_sync_%_timeout'";
    let rows = match conn.rows(sql, QUERY_TIMEOUT).await {
        Ok(rows) => rows,
        Err(error) => return report.fail("acknowledgements", error, "see packaging/grants.sql"),
    };
    let value = |names: [&str; 2]| {
        let named = rows.iter().find(|row| names.contains(&row.text_or_empty("name").as_str()));
        named.map(|row| row.text_or_empty("value")).unwrap_or_default()
    };
    let source = value(["rpl_semi_sync_source_enabled", "rpl_semi_sync_master_enabled"]);
    let timeout = value(["rpl_semi_sync_source_timeout", "rpl_semi_sync_master_timeout"]);
    // With a timeout below one day, assume that the source can fall back to asynchronous replication.
    let unlimited = timeout.parse::<u64>().is_ok_and(|ms| ms >= 24 * 3_600_000);
    if writable {
        report.should(
            "acknowledgements",
            source == "ON" && unlimited,
            format!("the server is writable with rpl_semi_sync_source_enabled={source}, timeout {timeout} ms"),
            "connect enough replicas for the agent to enable semi-sync; until then writes can be lost",
        );
    }
    let sql = "SELECT VARIABLE_SOURCE AS source FROM performance_schema.variables_info \
               WHERE VARIABLE_NAME IN ('rpl_semi_sync_replica_enabled', 'rpl_semi_sync_slave_enabled') \
               AND VARIABLE_SOURCE = 'COMMAND_LINE'";
    let on_command_line = conn.rows(sql, QUERY_TIMEOUT).await.is_ok_and(|rows| !rows.is_empty());
    report.must(
        "acknowledges-by-itself",
        !on_command_line,
        match on_command_line {
            true => "rpl_semi_sync_replica_enabled is on mysqld's command line",
            false => "mysqld's command line does not override rpl_semi_sync_replica_enabled",
        },
        "remove the option so that the agent controls semi-sync after a restart",
    );
}

/// While an account statement waits for its acknowledgement, only sessions with an active role can query or change the
/// server (`docs/hazards.md#16-stuck-commits`).
async fn active_role(conn: &mut LazyConnection, report: &mut Report) {
    const RULE: &str = "active-role";
    const HINT: &str = "run packaging/grants.sql on the primary, then restart the agents";
    match grants::active_roles(conn, QUERY_TIMEOUT).await {
        Ok(Some(roles)) => report.pass(RULE, format!("the agent's account has the active role {roles}")),
        Ok(None) => report.warn(
            RULE,
            "the agent has no active role and may kill mysqld if CREATE USER or GRANT waits for semi-sync",
            HINT,
        ),
        Err(error) => report.warn(RULE, error, HINT),
    }
}

fn durability(config: &Config, report: &mut Report, row: &Row, facts: &ServerFacts) {
    let lossless = config.failover.durability == DurabilityMode::Lossless;
    let verdict = if lossless { Verdict::Fail } else { Verdict::Warn };
    let [binlog, flush, method] = ["sync_binlog", "flush", "method"].map(|column| row.text_or_empty(column));
    let (message, hint) = if row.text_or_empty("redo") == "OFF" {
        let hint = "run ALTER INSTANCE ENABLE INNODB REDO_LOG, or mysqld cannot start after a crash";
        ("the InnoDB redo log is disabled".to_owned(), hint)
    } else {
        let hint = "set the first two to 1 in my.cnf and use a flush method that syncs, or a host crash can lose \
            acknowledged writes";
        (format!("sync_binlog={binlog}, innodb_flush_log_at_trx_commit={flush}, innodb_flush_method={method}"), hint)
    };
    report.add("durable-commits", if facts.synced_commits { Verdict::Pass } else { verdict }, message, hint);
    let recovery = row.is_on("relay_log_recovery");
    report.add(
        "relay-log-recovery",
        if recovery { verdict } else { Verdict::Pass },
        format!("relay_log_recovery={}", if recovery { "ON" } else { "OFF" }),
        "set relay_log_recovery=OFF in my.cnf, or a crashed replica discards acknowledged writes",
    );
}

//! Checks the server's variables, both now and after a restart.

use std::collections::BTreeMap;

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report, Verdict};
use crate::config::Config;
use crate::core::eligibility::problems;
use crate::core::eligibility::requirements::{self, FLOW_CONTROL_RULE, Need, SERVER_RULE};
use crate::model::facts::ServerFacts;
use crate::model::records::DurabilityMode;
use crate::mysql::admin::grants;
use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::facts::setup;

type Variables = BTreeMap<String, String>;

pub(super) async fn settings(config: &Config, conn: &mut LazyConnection, report: &mut Report, facts: &ServerFacts) {
    let durability = config.failover.durability;
    for ineligible in problems::settings(facts, durability) {
        report.fail(SERVER_RULE, ineligible.why, "correct this so that the server can join the cluster");
    }
    let (variables, command_line) = match read(conn).await {
        Ok(settings) => settings,
        Err(error) => return report.fail("mysql-settings", error, RUN_GRANTS),
    };
    required_values(report, &variables, config);
    read_only_at_boot(report, &variables, &command_line, facts);
    if durability == DurabilityMode::Lossless {
        let plugins = facts.semi_sync.source.is_some() && facts.semi_sync.replica.is_some();
        semi_sync(conn, report, plugins).await;
        if plugins {
            acknowledgements(report, &variables, &command_line, facts.writable());
            active_role(conn, report).await;
        }
    }
}

/// Returns the global variables, and the names of those that mysqld's command line sets.
async fn read(conn: &mut LazyConnection) -> Result<(Variables, Vec<String>), MysqlError> {
    let sql = "SELECT VARIABLE_NAME AS name FROM performance_schema.variables_info \
               WHERE VARIABLE_SOURCE = 'COMMAND_LINE'";
    let command_line = conn.rows(sql, QUERY_TIMEOUT).await?.iter().map(|row| row.text_or_empty("name")).collect();
    Ok((setup::variables(conn.open(QUERY_TIMEOUT).await?, QUERY_TIMEOUT).await?, command_line))
}

/// Reports each unsuitable value, and each rule that has none. [`problems::settings`] has covered [`SERVER_RULE`].
fn required_values(report: &mut Report, variables: &Variables, config: &Config) {
    let matters =
        |rule| rule != SERVER_RULE && (rule != FLOW_CONTROL_RULE || config.flow_control.max_catch_up.is_some());
    let rules = requirements::ALL.chunk_by(|one, next| one.rule == next.rule);
    for rows in rules.filter(|rows| matters(rows[0].rule)) {
        let unmet: Vec<_> = rows.iter().filter(|row| row.is_unmet(variables)).collect();
        if unmet.is_empty() {
            report.pass(rows[0].rule, "no risky value");
        }
        for row in unmet {
            let is_required = row.need != Need::Advised && row.applies(config.failover.durability);
            let verdict = if is_required { Verdict::Fail } else { Verdict::Warn };
            report.add(row.rule, verdict, row.describe(variables), row.hint);
        }
    }
}

fn read_only_at_boot(report: &mut Report, variables: &Variables, command_line: &[String], facts: &ServerFacts) {
    let overrides = |name: &&str| match *name {
        "skip_replica_start" => variables.get(*name).is_some_and(|value| value == "OFF"),
        name => name == "read_only" || name == "super_read_only",
    };
    let overridden: Vec<&str> = command_line.iter().map(String::as_str).filter(overrides).collect();
    let message = match overridden.is_empty() {
        true => "mysqld's command line does not override the read-only startup settings".to_owned(),
        false => format!("mysqld's command line overrides the persisted value of {}", overridden.join(",")),
    };
    let hint = "remove these options from mysqld's command line";
    report.must("read-only-command-line", overridden.is_empty(), message, hint);
    let message = match facts.persisted_read_only {
        true => "mysqld restarts read-only with replication stopped",
        false => "mysqld may restart writable: super_read_only and skip_replica_start are not persisted or not loaded",
    };
    let hint = "let the agent manage this server, and remove any persisted_globals_load=OFF from my.cnf";
    report.should("read-only-at-boot", facts.persisted_read_only, message, hint);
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
fn acknowledgements(report: &mut Report, variables: &Variables, command_line: &[String], writable: bool) {
    let value = |names: [&str; 2]| names.into_iter().find_map(|name| variables.get(name)).cloned().unwrap_or_default();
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
    const RULE: &str = "acknowledges-by-itself";
    let names = ["rpl_semi_sync_replica_enabled", "rpl_semi_sync_slave_enabled"];
    if command_line.iter().any(|name| names.contains(&name.as_str())) {
        let hint = "remove the option so that the agent controls semi-sync after a restart";
        report.fail(RULE, "rpl_semi_sync_replica_enabled is on mysqld's command line", hint);
    } else {
        report.pass(RULE, "mysqld's command line does not override rpl_semi_sync_replica_enabled");
    }
}

/// While an account statement waits for its acknowledgement, only sessions with an active role can query or change the
/// server (`docs/internals/hazards.md#16-stuck-commits`).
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

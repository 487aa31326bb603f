//! Checks the server's variables, both now and after a restart.

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report, Verdict};
use super::server::{Server, Variables};
use crate::config::Config;
use crate::mysql::admin::grants;
use crate::mysql::connection::LazyConnection;
use mysql_ha_core::eligibility::problems;
use mysql_ha_core::eligibility::requirements::{self, FLOW_CONTROL_RULE, Need, SERVER_RULE};
use mysql_ha_core::findings;
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::records::DurabilityMode;

pub(super) async fn settings(config: &Config, report: &mut Report, server: &mut Server) {
    let Server {
        conn,
        facts,
        variables,
        grants,
    } = server;
    let durability = config.failover.durability;
    for ineligible in problems::settings(facts, durability) {
        report.fail(
            SERVER_RULE,
            ineligible.why,
            "correct this so that the server can join the cluster",
        );
    }
    let Some(variables) = variables else { return };
    required_values(report, variables, config);
    read_only_at_boot(report, variables, facts);
    if durability != DurabilityMode::Lossless {
        return;
    }
    if facts.semi_sync.source.is_none() || facts.semi_sync.replica.is_none() {
        // The agent loads the plugins if it has the privilege.
        let missing = findings::semi_sync_missing();
        if grants.as_ref().is_ok_and(|grants| grants.can_insert("mysql", "plugin")) {
            return report.found("semi-sync", Verdict::Warn, missing);
        }
        let hint = format!("{RUN_GRANTS}; {}", missing.hints().join("; "));
        return report.fail(
            "semi-sync",
            missing.and("the agent lacks the privilege to load it").text(),
            &hint,
        );
    }
    report.pass("semi-sync", "both semi-sync plugins are loaded");
    acknowledgements(report, variables, facts.writable());
    active_role(conn, report).await;
}

/// Reports each unsuitable value, and each rule that has none. [`problems::settings`] has covered [`SERVER_RULE`].
fn required_values(report: &mut Report, variables: &Variables, config: &Config) {
    let matters =
        |rule| rule != SERVER_RULE && (rule != FLOW_CONTROL_RULE || config.flow_control.max_catch_up.is_some());
    let rules = requirements::ALL.chunk_by(|one, next| one.rule == next.rule);
    for rows in rules.filter(|rows| matters(rows[0].rule)) {
        let unmet: Vec<_> = rows.iter().filter(|row| row.is_unmet(&variables.global)).collect();
        if unmet.is_empty() {
            report.pass(rows[0].rule, "no risky value");
        }
        for row in unmet {
            let is_required = row.need != Need::Advised && row.applies(config.failover.durability);
            let verdict = if is_required { Verdict::Fail } else { Verdict::Warn };
            report.found(row.rule, verdict, row.finding(&variables.global));
        }
    }
}

fn read_only_at_boot(report: &mut Report, variables: &Variables, facts: &ServerFacts) {
    let overrides = |name: &&str| match *name {
        "skip_replica_start" => variables.get(name) == "OFF",
        name => name == "read_only" || name == "super_read_only",
    };
    let overridden: Vec<&str> = variables
        .command_line
        .iter()
        .map(String::as_str)
        .filter(overrides)
        .collect();
    let message = match overridden.is_empty() {
        true => "mysqld's command line does not override the read-only startup settings".to_owned(),
        false => format!(
            "mysqld's command line overrides the persisted value of {}",
            overridden.join(",")
        ),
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

/// In `lossless` mode the primary must wait indefinitely for acknowledgements, and only the agent may enable them.
fn acknowledgements(report: &mut Report, variables: &Variables, writable: bool) {
    let value = |names: [&str; 2]| {
        names
            .into_iter()
            .find_map(|name| variables.global.get(name))
            .cloned()
            .unwrap_or_default()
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
    const RULE: &str = "acknowledges-by-itself";
    let names = ["rpl_semi_sync_replica_enabled", "rpl_semi_sync_slave_enabled"];
    if variables.command_line.iter().any(|name| names.contains(&name.as_str())) {
        let hint = "remove the option so that the agent controls semi-sync after a restart";
        report.fail(RULE, "rpl_semi_sync_replica_enabled is on mysqld's command line", hint);
    } else {
        report.pass(
            RULE,
            "mysqld's command line does not override rpl_semi_sync_replica_enabled",
        );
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

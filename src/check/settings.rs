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

/// With a semi-sync timeout below one day, we assume that the source can fall back to asynchronous replication.
const UNLIMITED_TIMEOUT_MS: u64 = 24 * 3_600_000;

/// Runs the rules about the server's settings. Those about semi-sync apply only in `lossless` mode.
pub(super) async fn settings(config: &Config, report: &mut Report, server: &mut Server) {
    let facts = &server.facts;
    let durability = config.failover.durability;
    for ineligible in problems::settings(facts, durability) {
        let hint = "correct this so that the server can join the cluster";
        report.fail(SERVER_RULE, ineligible.why, hint);
    }

    let Some(variables) = &server.variables else { return };
    required_values(report, variables, config);
    read_only_command_line(report, variables);
    read_only_at_boot(report, facts);

    if durability != DurabilityMode::Lossless {
        return;
    }
    if facts.semi_sync.source.is_none() || facts.semi_sync.replica.is_none() {
        return report_missing_plugin(report, server);
    }
    report.pass("semi-sync", "both semi-sync plugins are loaded");

    if facts.writable() {
        waits_for_acknowledgements(report, variables);
    }
    semi_sync_command_line(report, variables);
    active_role(&mut server.conn, report).await;
}

/// Reports a missing semi-sync plugin. That is only a warning if the agent has the privilege to load it.
fn report_missing_plugin(report: &mut Report, server: &Server) {
    let missing = findings::semi_sync_missing();
    if let Ok(grants) = &server.grants
        && grants.can_insert("mysql", "plugin")
    {
        return report.found("semi-sync", Verdict::Warn, missing);
    }

    let hint = format!("{RUN_GRANTS}; {}", missing.hints().join("; "));
    let problem = missing.and("the agent lacks the privilege to load it");
    report.fail("semi-sync", problem.text(), &hint);
}

/// Reports each variable with an unsuitable value, and passes each rule that has none. Skips [`SERVER_RULE`], which
/// [`problems::settings`] has covered.
fn required_values(report: &mut Report, variables: &Variables, config: &Config) {
    let uses_flow_control = config.flow_control.max_catch_up.is_some();

    for rule_requirements in requirements::ALL.chunk_by(|one, next| one.rule == next.rule) {
        let rule = rule_requirements[0].rule;
        if rule == SERVER_RULE || (rule == FLOW_CONTROL_RULE && !uses_flow_control) {
            continue;
        }

        let unmet: Vec<_> = rule_requirements
            .iter()
            .filter(|requirement| requirement.is_unmet(&variables.global))
            .collect();
        if unmet.is_empty() {
            report.pass(rule, "no risky value");
        }
        for requirement in unmet {
            let is_required = requirement.need != Need::Advised && requirement.applies(config.failover.durability);
            let verdict = if is_required { Verdict::Fail } else { Verdict::Warn };
            report.found(rule, verdict, requirement.finding(&variables.global));
        }
    }
}

/// Fails if mysqld's command line overrides the settings that make it start read-only with replication stopped.
fn read_only_command_line(report: &mut Report, variables: &Variables) {
    const RULE: &str = "read-only-command-line";

    let is_override = |name: &&str| match *name {
        "read_only" | "super_read_only" => true,
        "skip_replica_start" => variables.get(name) == "OFF",
        _ => false,
    };
    let overridden: Vec<&str> = variables
        .command_line
        .iter()
        .map(String::as_str)
        .filter(is_override)
        .collect();
    if overridden.is_empty() {
        return report.pass(
            RULE,
            "mysqld's command line does not override the read-only startup settings",
        );
    }

    let message = format!(
        "mysqld's command line overrides the persisted value of {}",
        overridden.join(",")
    );
    report.fail(RULE, message, "remove these options from mysqld's command line");
}

/// Warns unless the persisted settings make mysqld start read-only with replication stopped.
fn read_only_at_boot(report: &mut Report, facts: &ServerFacts) {
    let message = if facts.persisted_read_only {
        "mysqld restarts read-only with replication stopped"
    } else {
        "mysqld may restart writable: super_read_only and skip_replica_start are not persisted or not loaded"
    };
    let hint = "let the agent manage this server, and remove any persisted_globals_load=OFF from my.cnf";
    report.should("read-only-at-boot", facts.persisted_read_only, message, hint);
}

/// Warns unless a writable server waits indefinitely for acknowledgements, as it must in `lossless` mode.
fn waits_for_acknowledgements(report: &mut Report, variables: &Variables) {
    let value = |name: &str, legacy_name: &str| match variables.global.get(name) {
        Some(value) => value.as_str(),
        None => variables.get(legacy_name),
    };
    let enabled = value("rpl_semi_sync_source_enabled", "rpl_semi_sync_master_enabled");
    let timeout = value("rpl_semi_sync_source_timeout", "rpl_semi_sync_master_timeout");

    let is_unlimited = timeout.parse::<u64>().is_ok_and(|ms| ms >= UNLIMITED_TIMEOUT_MS);
    report.should(
        "acknowledgements",
        enabled == "ON" && is_unlimited,
        format!("the server is writable with rpl_semi_sync_source_enabled={enabled}, timeout {timeout} ms"),
        "connect enough replicas for the agent to enable semi-sync; until then writes can be lost",
    );
}

/// Fails if mysqld's command line sets whether this server acknowledges. Only the agent may enable that.
fn semi_sync_command_line(report: &mut Report, variables: &Variables) {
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

/// Warns if the agent's account has no active role.
///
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

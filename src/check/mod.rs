//! `check`: verifies the agent's prerequisites and gives a hint for each problem.
//!
//! [`run_rules`] has the order of the rules, and `server` reads the local server for all of them. A problem that
//! another command reports too comes from [`mysql_ha_core::findings`], and gets only its rule name and verdict here.

pub(crate) mod agent;
mod clock;
mod ensemble;
mod hooks;
mod listener;
mod members;
pub(crate) mod monitor;
pub(crate) mod privileges;
mod readiness;
pub(crate) mod report;
mod rewind;
mod security;
mod server;
mod settings;
mod tables;
mod unit;

use std::path::Path;
use std::time::Duration;

use self::report::Verdict::{Fail, Warn};
use self::report::{QUERY_TIMEOUT, Report};
use self::server::Server;
use crate::config::Config;
use crate::local_server::mysqld;
use crate::local_server::target::own_target;
use crate::mysql::admin::grants;
use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::{MysqlError, code};
use crate::operations::local_lease;
use crate::operations::session::{self, Tree};
use crate::os::files::presence;
use crate::os::mysqld::process::FindError;
use crate::store;
use mysql_ha_core::findings;
use mysql_ha_core::model::facts::ServerFacts;
use mysql_ha_core::model::lifecycle::LifecycleStage::{AwaitingDump, InitialSqlFailed, Loading};
use mysql_ha_core::model::records::{DurabilitySettings, Mode};
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Session};
use mysql_ha_core::report::status::is_silenced;

/// The share of the session timeout that heartbeats and fencing may need, for the failsafe to be available.
const FAILSAFE_SHARE: f64 = 0.98;

/// Runs all rules. `path` is the configuration file.
pub(crate) async fn check(config: &Config, path: &Path) -> Report {
    let mut report = Report::default();
    run_rules(config, path, &mut report).await;
    report
}

/// Runs the rules in order, and skips those that need a service that is unreachable.
///
/// Write availability comes first. systemd and other hosts come last, because each timeout costs seconds.
async fn run_rules(config: &Config, path: &Path, report: &mut Report) {
    // The other rules would advise doing manually what the setup has yet to do.
    if let Some(lifecycle) = store::lifecycle(config).read()
        && matches!(lifecycle.stage, AwaitingDump | Loading | InitialSqlFailed)
    {
        report.fail(
            "container-setup",
            lifecycle.detail,
            "run 'check' again when the cluster has formed",
        );
        return;
    }

    security::host(config, path, report);
    hooks::hooks(config, report);
    guard(config, report);

    let mut server = server::read(config, report).await;
    if let Some(server) = &mut server {
        settings::settings(config, report, server).await;
        security::replication(config, report, server).await;
        security::expiry(config, &mut server.conn, report).await;
        privileges::privileges(config, report, &server.grants);
        readiness::filters(&config.heartbeat.schema, report, &server.facts);
        readiness::password_expiry("password-expiry", &mut server.conn, report).await;
        members::replication_threads(report, &server.facts);
        mysqld_process(config, report);
        unit::birth_times(config, &server.facts, report);
    }

    let tree = zookeeper(config, report, server.as_mut()).await;
    let snapshot = tree.as_ref().map(Tree::now);
    agent::agent(config, report, snapshot.as_deref());
    unit::unit(config, path, report).await;
    listener::http(config, report).await;

    if let Some(server) = &mut server {
        rewind::rewind(config, report, snapshot.as_deref(), server).await;
        let facts = &server.facts;
        replication_account(config, report, facts).await;
        members::advertise(config, report, snapshot.as_deref(), facts).await;
        members::errant_transactions(config, report, snapshot.as_deref(), facts).await;
    }

    if let Some(tree) = &tree {
        ensemble::write_access(tree, report).await;
        security::acls(config, tree, report).await;
        ensemble::members(config, report).await;
        security::zookeeper_expiry(config, report).await;
    }

    if let Some(snapshot) = &snapshot
        && let Some(server) = &server
    {
        clock::clock(config, report, snapshot, &server.facts).await;
        promotion(config, report, snapshot).await;
        security::peers(config, report);
        security::mysql_links(config, snapshot, report).await;
    }

    if let Some(server) = &mut server {
        tables::check(report, server).await;
    }
}

/// Reports what a promotion would break or leave behind.
async fn promotion(config: &Config, report: &mut Report, snapshot: &ClusterSnapshot) {
    const RULE: &str = "promotion-effects";
    let warnings = crate::operations::side_effects::inspect(config, snapshot, None).await;
    if warnings.is_empty() && snapshot.topology.record().is_some() {
        report.pass(RULE, "a promotion has no known side effects");
    }
    for warning in warnings {
        report.found(RULE, Warn, warning);
    }
}

/// Warns if this host's guard process is not running.
fn guard(config: &Config, report: &mut Report) {
    let path = presence::guard_path(&config.run_dir, &config.cluster, &config.name);
    match presence::holder(&path) {
        Some(pid) => report.pass("guard", format!("the guard is running (pid {pid})")),
        None => report.found(
            "guard",
            Warn,
            findings::guard_missing(&config.name, store::platform(config)),
        ),
    }
}

/// Checks that fencing can find the mysqld process, to kill it as a last resort.
fn mysqld_process(config: &Config, report: &mut Report) {
    const RULE: &str = "mysqld-process";
    const HINT: &str = "set fencing.mysqld_pid_file to mysqld's pid_file, then restart the agent and the guard";
    match mysqld::find_process(config) {
        Some(Ok(mysqld)) => report.pass(RULE, format!("fencing can kill mysqld (pid {})", mysqld.pid())),
        // mysqld has just exited or is busy, so the result is inconclusive.
        Some(Err(FindError::NoListener { .. } | FindError::Transient { .. })) => {}
        Some(Err(error)) => report.fail(RULE, error, HINT),
        None => report.fail(
            RULE,
            "fencing cannot kill mysqld: a TCP connection does not identify the process",
            HINT,
        ),
    }
}

/// Tests the replication account on the source, or on this server if it has no source.
async fn replication_account(config: &Config, report: &mut Report, facts: &ServerFacts) {
    const RULE: &str = "replication-account";
    const HINT: &str = "create mysql.replication.user with REPLICATION SLAVE on the primary (packaging/grants.sql), \
        and check its password";
    const NO_ANSWER: &str = "check the address and network; if logins are slow, set skip_name_resolve=ON on the source";

    let replication = &config.mysql.replication;
    let address = match &facts.channel {
        Some(channel) => channel.source.clone(),
        None => config.mysql.advertise.to_string(),
    };
    let target = match own_target(config).account_at(&address, &replication.user, replication.password.reveal()) {
        Ok(target) if replication.tls == Some(false) => target.in_clear_text(),
        Ok(target) => target,
        Err(error) => return report.fail(RULE, error, HINT),
    };

    let mut conn = LazyConnection::new(target);
    match grants::of_session(&mut conn, QUERY_TIMEOUT).await {
        Ok(grants) => {
            let granted = grants.has("REPLICATION SLAVE");
            let lacks = if granted { "" } else { " but lacks REPLICATION SLAVE" };
            let message = format!("{} can log in at {address}{lacks}", replication.user);
            if granted && !grants.has("CONNECTION_ADMIN") {
                let message = format!("{message}, but lacks CONNECTION_ADMIN: a fence in a stall would disconnect it");
                let hint = format!(
                    "on the primary, run GRANT CONNECTION_ADMIN ON *.* TO {}",
                    replication.user
                );
                report.should(RULE, false, message, &hint);
            } else {
                report.must(RULE, granted, message, HINT);
            }

            readiness::password_expiry("replication-password", &mut conn, report).await;
        }
        // The error's own text would blame the agent's account.
        Err(MysqlError::AccessDenied { message, .. }) => {
            let message = format!("{address} denied access to mysql.replication.user ({message})");
            report.fail(RULE, message, HINT);
        }
        Err(error) if error.code() == Some(code::OFFLINE_MODE) => {
            let hint = "a fence sets offline_mode, and the agent clears it once the server has a role again";
            report.fail(RULE, error.message().context(&replication.user), hint);
        }
        // A connection error says nothing about the account.
        Err(error) if error.is_unanswered() => {
            report.fail(RULE, error.message().context(&replication.user), NO_ANSWER);
        }
        Err(error) => report.fail(RULE, error.message().context(&replication.user), HINT),
    }
}

/// Runs the ZooKeeper rules. Returns the session for later rules, if ZooKeeper is reachable.
async fn zookeeper(config: &Config, report: &mut Report, server: Option<&mut Server>) -> Option<Tree> {
    let mut tree = match session::open_as_is(config).await {
        Ok(tree) => tree,
        Err(error) => {
            report.fail(
                "zookeeper",
                error.full_message(),
                "start ZooKeeper, or check zookeeper.hosts",
            );
            // Fall back to the local lease file.
            if let Some(remaining) = local_lease::may_write_for(config) {
                report.pass("failsafe", local_lease::describe(Some(remaining)));
            }
            report.unreachable = Some(error.exit);
            return None;
        }
    };

    let snapshot = tree.now();
    if let Some(failure) = findings::failed_restore(&snapshot, &config.name) {
        report.fail("restore", failure, "see 'mysql-ha-agent status'");
    } else if snapshot.restore_of(&config.name).is_some() {
        let state = findings::restore(&snapshot, &config.name);
        report.warn("maintenance", state, "see 'mysql-ha-agent status'");
    } else if is_silenced(&snapshot, &config.name) {
        report.warn(
            "maintenance",
            "this member is in maintenance",
            "mysql-ha-agent maintenance off",
        );
    }
    if let Session::Connected { granted, .. } = snapshot.session {
        session_timeout(config, report, granted);
        failsafe(config, report, granted);
    }

    let node = session::node_config(config, "check").ok();
    if let Some(Server { conn, facts, .. }) = server {
        if let Some(node) = &node {
            members::name(node, report, &snapshot, &facts.server_uuid);
            members::unique(node, report, &snapshot, facts);
        }
        members::locked_accounts(config, conn, report, &snapshot).await;
        members::writes_finish(report, &snapshot, &facts.server_uuid);
        members::missing_source(report, &snapshot, facts);
    }

    members::replication_accounts(config, report, &snapshot);
    members::replica_source(config, report, &snapshot);
    records(config, report, &snapshot);

    if let Some(node) = node
        && snapshot.topology.record().is_some()
    {
        members::semi_sync_replicas(report, &snapshot);
        members::failover_ready(&node, report, &mut tree).await;
    }
    Some(tree)
}

/// Reports the session timeout that ZooKeeper has `granted`, and checks that the configured timeouts fit into it.
fn session_timeout(config: &Config, report: &mut Report, granted: Duration) {
    let available = granted.as_secs_f64();
    let message = format!("connected, session timeout granted: {available:.1} s");
    report.pass("zookeeper", message);

    let timing = config.timing(granted);
    if let Err(error) = timing.check() {
        return report.found("timing", Fail, error.message());
    }

    let needed = timing.sum().as_secs_f64();
    let message = format!("the timeouts need {needed:.2} s of the {available:.2} s session timeout");
    report.pass("timing", message);
}

/// Checks that the cluster's records are readable, name a primary and have this host's durability settings.
fn records(config: &Config, report: &mut Report, snapshot: &ClusterSnapshot) {
    const RULE: &str = "topology";
    for damaged in findings::damaged_records(snapshot) {
        report.found("zookeeper-records", Fail, damaged);
    }

    let topology = match findings::topology(snapshot) {
        Ok(topology) => topology,
        Err(unreadable) if snapshot.topology.is_unreadable() => return report.found(RULE, Fail, unreadable),
        // Agents in `observe` mode never adopt.
        Err(absent) if config.failover.mode == Mode::Observe => return report.pass(RULE, absent.text()),
        Err(absent) => return report.found(RULE, Warn, absent),
    };

    let durability = config.failover.durability;
    let configured = DurabilitySettings {
        durability,
        sync_replicas: config.failover.sync_replicas,
    };
    let mismatch = findings::durability_differs(&topology.durability, [(&config.name, configured)]);
    let ack_count = topology.durability.ack_count();
    let in_effect = format!("in effect: {durability} (sync_replicas {ack_count})");
    report.found_or_pass("durability-in-force", Warn, mismatch, in_effect);

    match findings::primary(topology) {
        Ok(name) => report.pass(RULE, format!("primary {name}, epoch {}", topology.epoch)),
        Err(vacant) => report.fail(RULE, vacant.text(), "run 'mysql-ha-agent status' for the cause"),
    }
}

/// Checks that this configuration lets a primary stay writable during a ZooKeeper outage.
fn failsafe(config: &Config, report: &mut Report, granted: Duration) {
    if !config.has_failsafe() {
        return;
    }

    if let Some(window) = config.failsafe_window(granted) {
        let window = window.as_secs_f64();
        let message = format!("during a ZooKeeper outage, each acknowledged heartbeat allows writes for {window:.2} s");
        return report.pass("failsafe", message);
    }

    let needed = (config.heartbeat.interval + config.heartbeat.timeout * 2 + config.fencing.budget).as_secs_f64();
    let message = format!(
        "failsafe is unavailable: heartbeat.interval + 2 × heartbeat.timeout + fencing.budget is {needed:.2} s, \
         but must be below {:.2} s (98 % of the session timeout)",
        granted.as_secs_f64() * FAILSAFE_SHARE
    );
    let hint = "lower heartbeat.interval or heartbeat.timeout to stay writable in a ZooKeeper outage";
    report.warn("failsafe", message, hint);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reports_a_process_that_fencing_cannot_kill() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let verdict = |address: &str| {
            let text = format!(
                "cluster: orders\nname: db1\nzookeeper: {{hosts: ['zk1:2181']}}\nfailover: {{durability: lossless}}\n\
                 mysql: {{{address}, user: a, password: b, advertise: 'db1:3306', \
                 replication: {{user: r, password: s}}}}\n"
            );
            let config = crate::config::parse(&text, "agent.yaml", &|_| None).unwrap();
            let mut report = Report::default();
            mysqld_process(&config, &mut report);
            report.findings.first().map(|finding| finding.verdict)
        };
        let by_socket = format!("socket: {}", socket.display());
        assert_eq!(verdict("host: 127.0.0.1"), Some(Fail));
        assert_eq!(verdict(&by_socket), None, "mysqld is down");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert_eq!(verdict(&by_socket), Some(Fail), "the listener is not mysqld");
    }
}

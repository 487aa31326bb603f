//! `check`: verifies the agent's prerequisites and gives a hint for each problem.
//!
//! This module holds the basic host, MySQL and ZooKeeper rules. The submodules hold the other rules by
//! topic, and `monitor` adds a time limit.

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
mod settings;
mod tables;
mod unit;

use std::path::Path;
use std::time::Duration;

use self::report::{QUERY_TIMEOUT, Report};
use crate::config::Config;
use crate::core::eligibility::requirements::SERVER_RULE;
use crate::core::report::status::{UNREADABLE_TOPOLOGY, damaged_records, is_silenced};
use crate::local_server::mysqld;
use crate::local_server::target::own_target;
use crate::model::facts::ServerFacts;
use crate::model::records::{DurabilityMode, DurabilitySettings, Mode};
use crate::model::snapshot::{ClusterSnapshot, Node, Session};
use crate::mysql::admin::grants;
use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::facts::{self, Reading};
use crate::operations::local_lease;
use crate::operations::session::{self, Tree};
use crate::os::files::presence;
use crate::os::mysqld::process::FindError;
use crate::os::runtime::exit::Exit;

/// Runs all rules. `path` is the configuration file.
pub(crate) async fn check(config: &Config, path: &Path) -> Report {
    let mut report = Report::default();
    run_rules(config, path, &mut report).await;
    report
}

/// Checks write availability first. systemd and other hosts come last, because each timeout costs seconds.
async fn run_rules(config: &Config, path: &Path, report: &mut Report) {
    security::host(config, path, report);
    hooks::hooks(config, report);
    guard(config, report);
    let facts = mysql(config, report).await;
    if let Some(facts) = &facts {
        mysqld_process(config, report);
        unit::birth_times(config, facts, report);
    }
    let tree = zookeeper(config, report, facts.as_ref()).await;
    let snapshot = tree.as_ref().map(Tree::now);
    agent::agent(config, report, snapshot.as_deref());
    unit::unit(config, path, report).await;
    listener::http(config, report).await;
    if let Some(facts) = &facts {
        rewind::rewind(config, report, snapshot.as_deref(), facts).await;
        replication_account(config, report, facts).await;
        members::advertise(config, report, snapshot.as_deref(), facts).await;
        members::errant_transactions(config, report, snapshot.as_deref(), facts).await;
    }
    if let Some(tree) = &tree {
        ensemble::write_access(tree, report).await;
        security::acls(config, tree, report).await;
        ensemble::members(config, report).await;
    }
    if let (Some(snapshot), Some(facts)) = (&snapshot, &facts) {
        clock::clock(config, report, snapshot, facts).await;
        promotion(config, report, snapshot).await;
    }
    if facts.is_some() {
        tables::check(config, report).await;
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
        report.warn(RULE, warning.problem, warning.hint);
    }
    security::peers(config, report);
}

fn guard(config: &Config, report: &mut Report) {
    let path = presence::guard_path(&config.run_dir, &config.cluster, &config.name);
    let problem = "the guard is not running: if the agent fails, MySQL can stay writable without a lease";
    match presence::holder(&path) {
        Some(pid) => report.pass("guard", format!("the guard is running (pid {pid})")),
        None => report.warn("guard", problem, "systemctl enable --now mysql-ha-guard"),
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
        None => report.fail(RULE, "fencing cannot kill mysqld: a TCP connection does not identify the process", HINT),
    }
}

async fn mysql(config: &Config, report: &mut Report) -> Option<ServerFacts> {
    let target = own_target(config);
    let mut conn = LazyConnection::new(target.clone());
    match facts::once(&mut conn, &config.heartbeat.schema, QUERY_TIMEOUT).await {
        Ok(Reading::Facts(facts)) => {
            report.pass("mysql-connection", format!("connected to MySQL {} at {}", facts.version, target.location()));
            settings::settings(config, &mut conn, report, &facts).await;
            security::replication(config, &mut conn, report).await;
            security::expiry(config, &mut conn, report).await;
            privileges::privileges(config, &mut conn, report).await;
            readiness::check(config, &mut conn, report, &facts).await;
            members::replication_threads(report, &facts);
            Some(*facts)
        }
        Ok(Reading::Unsupported(why)) => {
            report.fail(SERVER_RULE, why, "reconfigure or upgrade MySQL, or do not run an agent on this server");
            None
        }
        Err(error) => {
            let hint = "start mysqld, or check mysql.socket, mysql.host, mysql.user and mysql.password";
            report.fail("mysql-connection", &error, hint);
            // A server that returns an error is reachable, and a missing privilege may be the cause.
            if matches!(error, MysqlError::Server { .. }) {
                privileges::privileges(config, &mut conn, report).await;
            } else {
                report.unreachable = Some(Exit::MysqlUnreachable);
            }
            None
        }
    }
}

/// Tests the replication account on the source, or on this server if it has no source.
async fn replication_account(config: &Config, report: &mut Report, facts: &ServerFacts) {
    const RULE: &str = "replication-account";
    const HINT: &str = "create mysql.replication.user with REPLICATION SLAVE on the primary (packaging/grants.sql), \
        and check its password";
    const NO_ANSWER: &str = "check the address and network; if logins are slow, set skip_name_resolve=ON on the source";
    let replication = &config.mysql.replication;
    let address =
        facts.channel.as_ref().map_or_else(|| config.mysql.advertise.to_string(), |channel| channel.source.clone());
    let target = match own_target(config).account_at(&address, &replication.user, replication.password.reveal()) {
        Ok(target) => target,
        Err(error) => return report.fail(RULE, error, HINT),
    };
    let mut conn = LazyConnection::new(target);
    match grants::of_session(&mut conn, QUERY_TIMEOUT).await {
        Ok(grants) => {
            let granted = grants.has("REPLICATION SLAVE");
            let lacks = if granted { "" } else { " but lacks REPLICATION SLAVE" };
            report.must(RULE, granted, format!("{} can log in at {address}{lacks}", replication.user), HINT);
            readiness::password_expiry("replication-password", &mut conn, report).await;
        }
        // The error's own text would blame the agent's account.
        Err(MysqlError::AccessDenied { message, .. }) => {
            let message = format!("{address} denied access to mysql.replication.user ({message})");
            report.fail(RULE, message, HINT);
        }
        // A connection error says nothing about the account.
        Err(error @ (MysqlError::Timeout { .. } | MysqlError::Refused { .. } | MysqlError::Lost { .. })) => {
            report.fail(RULE, format!("{}: {error}", replication.user), NO_ANSWER);
        }
        Err(error) => report.fail(RULE, format!("{}: {error}", replication.user), HINT),
    }
}

/// Runs the ZooKeeper rules. Returns the session for later rules, if ZooKeeper is reachable.
async fn zookeeper(config: &Config, report: &mut Report, facts: Option<&ServerFacts>) -> Option<Tree> {
    let mut tree = match session::open(config).await {
        Ok(tree) => tree,
        Err((exit, text)) => {
            report.fail("zookeeper", text, "start ZooKeeper, or check zookeeper.hosts");
            // Fall back to the local lease file.
            if let Some(remaining) = local_lease::may_write_for(config) {
                report.pass("failsafe", local_lease::describe(Some(remaining)));
            }
            report.unreachable = Some(exit);
            return None;
        }
    };
    let snapshot = tree.now();
    if is_silenced(&snapshot, &config.name) {
        report.warn("maintenance", "this member is in maintenance", "mysql-ha-agent maintenance off");
    }
    if let Session::Connected { granted, .. } = snapshot.session {
        report.pass("zookeeper", format!("connected, session timeout granted: {:.1} s", granted.as_secs_f64()));
        let timing = config.timing(granted);
        let (needed, available) = (timing.sum().as_secs_f64(), granted.as_secs_f64());
        let sum = format!("the timeouts need {needed:.2} s of the {available:.2} s session timeout");
        match timing.check() {
            Ok(()) => report.pass("timing", sum),
            Err(error) => report.fail("timing", error.what(), &error.hint()),
        }
        failsafe(config, report, granted);
    }
    if let Some(facts) = facts {
        members::name(config, report, &snapshot, facts);
        members::unique(config, report, &snapshot, facts);
        members::locked_accounts(config, report, &snapshot).await;
        members::writes_finish(report, &snapshot, &facts.server_uuid);
        members::missing_source(report, &snapshot, facts);
    }
    members::replication_accounts(config, report, &snapshot);
    members::replica_source(config, report, &snapshot);
    if let Some(topology) = snapshot.topology.record() {
        let (durability, sync_replicas) = (config.failover.durability, config.failover.sync_replicas);
        let is_in_effect = topology.durability.matches(&DurabilitySettings { durability, sync_replicas });
        let in_effect = format!("{} (sync_replicas {})", topology.durability.mode, topology.durability.ack_count());
        let message = format!("configured: {durability} (sync_replicas {sync_replicas}), in effect: {in_effect}");
        let hint = "use the primary's failover.durability and failover.sync_replicas on all hosts, then reload";
        report.should("durability-in-force", is_in_effect, message, hint);
    }
    for (problem, hint) in damaged_records(&snapshot) {
        report.fail("zookeeper-records", problem, hint);
    }
    if let Node::Unreadable { why, .. } = &snapshot.topology {
        report.fail("topology", format!("cannot read the topology znode: {why}"), UNREADABLE_TOPOLOGY);
    } else if let Some(topology) = snapshot.topology.record() {
        match &topology.primary {
            Some(name) => report.pass("topology", format!("primary {name}, epoch {}", topology.epoch)),
            None => report.fail("topology", "no writable primary", "run 'mysql-ha-agent status' for the cause"),
        }
        members::semi_sync_replicas(report, &snapshot);
        members::failover_ready(config, report, &mut tree).await;
    } else {
        // Agents in `observe` mode never adopt.
        let expected = config.failover.mode == Mode::Observe;
        report.should("topology", expected, "the replica set has not been adopted yet", "start the agent on each host");
    }
    Some(tree)
}

/// Checks that this configuration lets a primary stay writable during a ZooKeeper outage.
fn failsafe(config: &Config, report: &mut Report, granted: Duration) {
    if !config.failover.failsafe || config.failover.durability != DurabilityMode::Lossless {
        return;
    }
    if let Some(window) = config.failsafe_window(granted).map(|window| window.as_secs_f64()) {
        let message = format!("during a ZooKeeper outage, each acknowledged heartbeat allows writes for {window:.2} s");
        return report.pass("failsafe", message);
    }
    let needed = (config.heartbeat.interval + config.heartbeat.timeout * 2 + config.fencing.budget).as_secs_f64();
    let message = format!(
        "failsafe is unavailable: heartbeat.interval + 2 × heartbeat.timeout + fencing.budget is {needed:.2} s, \
         but must be below {:.2} s (98 % of the session timeout)",
        granted.as_secs_f64() * 0.98
    );
    let hint = "lower heartbeat.interval or heartbeat.timeout to stay writable in a ZooKeeper outage";
    report.warn("failsafe", message, hint);
}

#[cfg(test)]
mod tests {
    use super::report::Verdict;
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
        assert_eq!(verdict("host: 127.0.0.1"), Some(Verdict::Fail));
        assert_eq!(verdict(&by_socket), None, "mysqld is down");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert_eq!(verdict(&by_socket), Some(Verdict::Fail), "the listener is not mysqld");
    }
}

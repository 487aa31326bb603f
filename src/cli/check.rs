//! `check`: verifies the agent's prerequisites and gives a hint for each problem.
//!
//! This module holds the report and the basic host, MySQL and ZooKeeper rules. The submodules hold the other rules by
//! topic, and `monitor` adds a time limit.

mod clock;
mod ensemble;
mod hooks;
mod members;
pub mod monitor;
mod privileges;
mod readiness;
mod rewind;
mod security;
mod settings;
mod unit;

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use serde::Serialize;

use super::listens;
use super::session;
use crate::config::Config;
use crate::core::fitness;
use crate::core::records::{DurabilityMode, Mode, Terms};
use crate::core::status::{UNREADABLE_TOPOLOGY, status};
use crate::core::view::{Ensemble, Node, ServerFacts, Session};
use crate::host::exit::Exit;
use crate::host::presence;
use crate::host::process::FindError;
use crate::local::mysqld;
use crate::local::target::own_target;
use crate::mysql::connect::Line;
use crate::mysql::facts::{self, Reading};
use crate::mysql::fault::Fault;
use crate::mysql::grants;

/// Timeout for one statement.
const LIMIT: Duration = Duration::from_secs(5);

/// A rule's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// No problem.
    Pass,
    /// Works, but needs attention.
    Warn,
    /// Does not work, or breaks a guarantee.
    Fail,
}

/// A rule and its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The rule's name; stable.
    pub rule: &'static str,
    /// The result.
    pub verdict: Verdict,
    /// What was found.
    pub found: String,
    /// A hint for fixing the problem. Empty if the rule passed.
    pub mend: String,
}

/// All findings, and whether a service was unreachable.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Report {
    /// In the order they were examined.
    pub findings: Vec<Finding>,
    #[serde(skip)]
    unreachable: Option<Exit>,
    /// Gets each finding at once ([`monitor`]).
    #[serde(skip)]
    told: Option<mpsc::Sender<Finding>>,
}

impl Report {
    fn add(
        &mut self,
        rule: &'static str,
        good: bool,
        otherwise: Verdict,
        found: impl Into<String>,
        mend: impl Into<String>,
    ) {
        let (verdict, mend) = if good { (Verdict::Pass, String::new()) } else { (otherwise, mend.into()) };
        debug_assert!(good || !mend.is_empty(), "{rule} has no hint");
        let finding = Finding { rule, verdict, found: found.into(), mend };
        if let Some(told) = &self.told {
            let _ = told.send(finding.clone());
        }
        self.findings.push(finding);
    }

    fn must(&mut self, rule: &'static str, good: bool, found: impl Into<String>, mend: impl Into<String>) {
        self.add(rule, good, Verdict::Fail, found, mend);
    }

    fn should(&mut self, rule: &'static str, good: bool, found: impl Into<String>, mend: impl Into<String>) {
        self.add(rule, good, Verdict::Warn, found, mend);
    }

    fn worst(&self) -> Verdict {
        self.findings.iter().map(|finding| finding.verdict).max().unwrap_or(Verdict::Pass)
    }

    /// 0 when nothing failed, 1 when something did, 3 or 4 when ZooKeeper or MySQL could not be reached.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match (self.unreachable, self.worst()) {
            (Some(exit), _) => exit,
            (None, Verdict::Fail) => Exit::No,
            (None, _) => Exit::Done,
        }
    }

    /// Renders failures, then warnings, then a count. `verbose` also lists the rules that passed.
    #[must_use]
    pub fn text(&self, verbose: bool) -> String {
        let with = |verdict: Verdict| self.findings.iter().filter(move |finding| finding.verdict == verdict);
        let mut text = String::new();
        for (verdict, label) in [(Verdict::Fail, "FAIL"), (Verdict::Warn, "WARN"), (Verdict::Pass, "pass")] {
            for finding in with(verdict).filter(|_| verbose || verdict != Verdict::Pass) {
                // A nested error may carry its own hint, which is more specific than the rule's.
                let mut parts = finding.found.split("; hint: ");
                let problem = parts.next().unwrap_or_default();
                text.push_str(&format!("{label}  {:<22}  {problem}\n", finding.rule));
                let first = parts.next().unwrap_or(&finding.mend);
                for hint in std::iter::once(first).chain(parts).filter(|hint| !hint.is_empty()) {
                    text.push_str(&format!("      hint: {hint}\n"));
                }
            }
        }
        let [failed, warned, passed] = [Verdict::Fail, Verdict::Warn, Verdict::Pass].map(|kind| with(kind).count());
        let plural = if warned == 1 { "" } else { "s" };
        text.push_str(&format!("{failed} failed, {warned} warning{plural}, {passed} passed\n"));
        text
    }

    /// Returns a Nagios exit code and one line with the worst finding and the names of the others. An unreachable
    /// server is CRITICAL. UNKNOWN (3) is for a check that cannot run, as with an unreadable configuration.
    #[must_use]
    pub fn nagios(&self) -> (u8, String) {
        let worst = self.worst();
        let (code, word) = match worst {
            Verdict::Fail => (2, "CRITICAL"),
            Verdict::Warn => (1, "WARNING"),
            Verdict::Pass => return (0, format!("OK: {} rules\n", self.findings.len())),
        };
        let mut rest = self.findings.iter().filter(|finding| finding.verdict != Verdict::Pass).collect::<Vec<_>>();
        // The sort is stable, so ties keep their order.
        rest.sort_by_key(|finding| (std::cmp::Reverse(finding.verdict), weight(finding)));
        let named = rest.first().map_or_else(String::new, |first| format!("{}: {}", first.rule, first.found));
        let others: Vec<&str> = rest.iter().skip(1).map(|finding| finding.rule).collect();
        let others = if others.is_empty() { String::new() } else { format!("; also: {}", others.join(", ")) };
        (code, format!("{}\n", in_one_line(&format!("{word}: {named}{others}"))))
    }
}

/// The order of findings with equal verdicts in the Nagios line: write availability, then failover risks.
const WEIGHTIEST: [&str; 9] = [
    "mysql-connection",
    "writes-finish",
    "topology",
    "failover-ready",
    "own-transactions",
    "replication",
    "guard",
    "durability-in-force",
    "own-replication-account",
];

/// Returns the index in `WEIGHTIEST`. Other rules sort last.
fn weight(finding: &Finding) -> usize {
    WEIGHTIEST.iter().position(|rule| *rule == finding.rule).unwrap_or(WEIGHTIEST.len())
}

/// Returns the Nagios UNKNOWN result (exit code 3) with `text` on one line.
#[must_use]
pub fn unknown(text: &str) -> (u8, String) {
    (3, format!("UNKNOWN: {}\n", in_one_line(text)))
}

/// Also removes `|`, which starts performance data in Nagios output.
fn in_one_line(text: &str) -> String {
    text.replace(['\n', '|'], " ")
}

/// Runs all rules. `path` is the configuration file.
pub async fn check(config: &Config, path: &Path) -> Report {
    let mut report = Report::default();
    examine(config, path, &mut report).await;
    report
}

/// Checks write availability first. systemd and other hosts come last, because each timeout costs seconds.
async fn examine(config: &Config, path: &Path, report: &mut Report) {
    security::host(config, path, report);
    hooks::hooks(config, report);
    guard(config, report);
    let facts = mysql(config, report).await;
    if let Some(facts) = &facts {
        mysqld_process(config, report);
        unit::lives(config, facts, report);
    }
    let seen = zookeeper(config, report, facts.as_ref()).await;
    unit::unit(config, path, report).await;
    let (good, found, mend) = listens::http(config).await;
    report.should("http", good, found, mend);
    if let Some(facts) = &facts {
        rewind::rewind(config, report, seen.as_deref(), facts).await;
        replication_account(config, report, facts).await;
        members::advertise(config, report, seen.as_deref(), facts).await;
        members::own_transactions(config, report, seen.as_deref(), facts).await;
    }
    if seen.is_some() {
        ensemble::members(config, report).await;
    }
    if let (Some(seen), Some(facts)) = (&seen, &facts) {
        clock::clock(config, report, seen, facts).await;
        promotion(config, report, seen).await;
    }
}

/// Reports what a promotion would break or leave behind.
async fn promotion(config: &Config, report: &mut Report, ensemble: &Ensemble) {
    const RULE: &str = "promotion-effects";
    let warnings = super::side_effects::inspect(config, ensemble, None).await;
    if warnings.is_empty() && ensemble.topology.record().is_some() {
        report.should(RULE, true, "a promotion has no known side effects", "");
    }
    for warning in warnings {
        report.should(RULE, false, warning.problem, warning.hint);
    }
    security::peers(config, report);
}

fn guard(config: &Config, report: &mut Report) {
    let path = presence::guard_path(&config.run_dir, &config.cluster, &config.name);
    let found = match presence::holder(&path) {
        Some(pid) => (true, format!("the guard is running (pid {pid})")),
        None => {
            (false, "the guard is not running: if the agent fails, MySQL can stay writable without a lease".to_owned())
        }
    };
    report.should("guard", found.0, found.1, "systemctl enable --now mysql-ha-guard");
}

/// Checks that fencing can find the mysqld process, to kill it as a last resort.
fn mysqld_process(config: &Config, report: &mut Report) {
    let (good, found) = match mysqld::find_process(config) {
        Some(Ok(mysqld)) => (true, format!("fencing can kill mysqld (pid {})", mysqld.pid())),
        // mysqld has just exited or is busy, so the result is inconclusive.
        Some(Err(FindError::NobodyListens { .. } | FindError::NotNow { .. })) => return,
        Some(Err(error)) => (false, error.to_string()),
        None => (false, "fencing cannot kill mysqld: a TCP connection does not identify the process".to_owned()),
    };
    report.must(
        "mysqld-process",
        good,
        found,
        "set fencing.mysqld_pid_file to mysqld's pid_file, then restart the agent and the guard",
    );
}

async fn mysql(config: &Config, report: &mut Report) -> Option<ServerFacts> {
    let target = own_target(config);
    let mut line = Line::new(target.clone());
    match facts::once(&mut line, &config.heartbeat.schema, LIMIT).await {
        Ok(Reading::Facts(facts)) => {
            report.must(
                "mysql-connection",
                true,
                format!("connected to MySQL {} at {}", facts.version, target.place()),
                "",
            );
            for unfit in fitness::settings(&facts, config.failover.durability) {
                report.must("mysql-server", false, unfit.why, "correct this so that the server can join the cluster");
            }
            settings::settings(config, &mut line, report, &facts).await;
            security::replication(config, &mut line, report).await;
            privileges::privileges(config, &mut line, report).await;
            readiness::check(config, &mut line, report, &facts).await;
            members::replicates(report, &facts);
            Some(*facts)
        }
        Ok(Reading::Unsupported(why)) => {
            report.must(
                "mysql-server",
                false,
                why,
                "reconfigure or upgrade MySQL, or do not run an agent on this server",
            );
            None
        }
        Err(fault) => {
            report.must(
                "mysql-connection",
                false,
                fault.to_string(),
                "start mysqld, or check mysql.socket, mysql.host, mysql.user and mysql.password",
            );
            // A server that returns an error is reachable, and a missing privilege may be the cause.
            if matches!(fault, Fault::Server { .. }) {
                privileges::privileges(config, &mut line, report).await;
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
    const MEND: &str = "create mysql.replication.user with REPLICATION SLAVE on the primary (packaging/grants.sql), \
        and check its password";
    const NO_ANSWER: &str = "check the address and network; if logins are slow, set skip_name_resolve=ON on the source";
    let replication = &config.mysql.replication;
    let place =
        facts.channel.as_ref().map_or_else(|| config.mysql.advertise.to_string(), |channel| channel.source.clone());
    let target = match own_target(config).account_at(&place, &replication.user, replication.password.reveal()) {
        Ok(target) => target,
        Err(bad) => return report.must(RULE, false, bad.to_string(), MEND),
    };
    let mut line = Line::new(target);
    match grants::of_session(&mut line, LIMIT).await {
        Ok(grants) => {
            let granted = grants.has("REPLICATION SLAVE");
            let lacks = if granted { "" } else { " but lacks REPLICATION SLAVE" };
            report.must(RULE, granted, format!("{} can log in at {place}{lacks}", replication.user), MEND);
            readiness::password_expiry("replication-password", &mut line, report).await;
        }
        // The error's own text would blame the agent's account.
        Err(Fault::RefusedPassword { message, .. }) => {
            let found = format!("{place} denied access to mysql.replication.user ({message})");
            report.must(RULE, false, found, MEND);
        }
        // A connection error says nothing about the account.
        Err(fault @ (Fault::Timeout { .. } | Fault::Refused { .. } | Fault::Lost { .. })) => {
            report.must(RULE, false, format!("{}: {fault}", replication.user), NO_ANSWER);
        }
        Err(fault) => report.must(RULE, false, format!("{}: {fault}", replication.user), MEND),
    }
}

/// Runs the ZooKeeper rules. Returns the snapshot for later rules, if ZooKeeper is reachable.
async fn zookeeper(config: &Config, report: &mut Report, facts: Option<&ServerFacts>) -> Option<Arc<Ensemble>> {
    let mut tree = match session::open(config).await {
        Ok(tree) => tree,
        Err((exit, text)) => {
            report.must("zookeeper", false, text, "start ZooKeeper, or check zookeeper.hosts");
            // Fall back to the local lease file.
            if let Some(left) = session::may_write_for(config) {
                report.should("failsafe", true, session::in_words(Some(left)), "");
            }
            report.unreachable = Some(exit);
            return None;
        }
    };
    let ensemble = tree.now();
    if let Session::Connected { granted, .. } = ensemble.session {
        report.must(
            "zookeeper",
            true,
            format!("connected, session timeout granted: {:.1} s", granted.as_secs_f64()),
            "",
        );
        let timing = config.timing(granted);
        let fault = timing.check().err();
        let found = fault.as_ref().map_or_else(
            || {
                format!(
                    "the timeouts need {:.2} s of the {:.2} s session timeout",
                    timing.sum().as_secs_f64(),
                    granted.as_secs_f64()
                )
            },
            |fault| fault.what(),
        );
        report.must("timing", fault.is_none(), found, fault.map(|fault| fault.mend()).unwrap_or_default());
        failsafe(config, report, granted);
    }
    if let Some(facts) = facts {
        members::name(config, report, &ensemble, facts);
        members::unique(config, report, &ensemble, facts);
        members::left_locked(config, report, &ensemble).await;
        members::writes_finish(report, &ensemble, &facts.server_uuid);
        members::follows_nobody(report, &ensemble, facts);
    }
    members::replication_accounts(config, report, &ensemble);
    if let Some(topology) = ensemble.topology.record() {
        let terms = Terms { durability: config.failover.durability, sync_replicas: config.failover.sync_replicas };
        let Terms { durability, sync_replicas } = terms;
        report.should(
            "durability-in-force",
            topology.durability.is_as(&terms),
            format!(
                "configured: {durability} (sync_replicas {sync_replicas}), in effect: {} (sync_replicas {})",
                topology.durability.mode,
                topology.durability.k()
            ),
            "use the primary's failover.durability and failover.sync_replicas on all hosts, then reload",
        );
    }
    let status = status(&config.cluster, &ensemble, &session::ages(config));
    if let Node::Unreadable { why, .. } = &ensemble.topology {
        report.must("topology", false, format!("cannot read the topology znode: {why}"), UNREADABLE_TOPOLOGY);
    } else if status.topology.is_some() {
        let found = status
            .primary
            .as_ref()
            .map_or_else(|| "no writable primary".to_owned(), |name| format!("primary {name}, epoch {}", status.epoch));
        report.must("topology", status.primary.is_some(), found, "run 'mysql-ha-agent status' for the cause");
        members::semi_sync_replicas(report, &ensemble);
        members::failover_ready(config, report, &mut tree).await;
    } else {
        // Agents in `observe` mode never adopt.
        let meant = config.failover.mode == Mode::Observe;
        report.should("topology", meant, "the replica set has not been adopted yet", "start the agent on each host");
    }
    Some(ensemble)
}

/// Checks that this configuration lets a primary stay writable during a ZooKeeper outage.
fn failsafe(config: &Config, report: &mut Report, granted: Duration) {
    if !config.failover.failsafe || config.failover.durability != DurabilityMode::Lossless {
        return;
    }
    let found = match config.proof_length(granted) {
        Some(length) => format!(
            "during a ZooKeeper outage, each acknowledged heartbeat allows writes for {:.2} s",
            length.as_secs_f64()
        ),
        None => format!(
            "failsafe is unavailable: heartbeat.interval + 2 × heartbeat.timeout + fencing.budget is {:.2} s, \
             but must be below {:.2} s (98 % of the session timeout)",
            config.heartbeat.interval.as_secs_f64()
                + 2.0 * config.heartbeat.timeout.as_secs_f64()
                + config.fencing.budget.as_secs_f64(),
            granted.as_secs_f64() * 0.98
        ),
    };
    let mend = "lower heartbeat.interval or heartbeat.timeout to stay writable in a ZooKeeper outage";
    report.should("failsafe", config.proof_length(granted).is_some(), found, mend);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_lists_failures_then_warnings_then_a_count() {
        let mut report = Report::default();
        report.must("server-id", true, "server_id=1", "");
        report.should("guard", false, "the guard is not running", "systemctl enable --now mysql-ha-guard");
        report.must("mysql-tls-files", false, "cannot read ca.pem; hint: check mysql.tls.ca_file", "fix the file");
        insta::assert_snapshot!(report.text(false), @r"
        FAIL  mysql-tls-files         cannot read ca.pem
              hint: check mysql.tls.ca_file
        WARN  guard                   the guard is not running
              hint: systemctl enable --now mysql-ha-guard
        1 failed, 1 warning, 1 passed
        ");
        let verbose = report.text(false).replace("1 failed", "pass  server-id               server_id=1\n1 failed");
        assert_eq!(report.text(true), verbose);
    }

    #[test]
    fn a_monitor_is_told_the_worst_in_words() {
        let mut report = Report::default();
        report.must("clocks", true, "alike", "");
        assert_eq!(report.nagios(), (0, "OK: 1 rules\n".to_owned()));
        report.should("guard", false, "no guard runs", "start it");
        assert_eq!(report.nagios(), (1, "WARNING: guard: no guard runs\n".to_owned()));
        report.must("mysql", false, "nobody listens\non /run/s | refused", "start it");
        report.unreachable = Some(Exit::MysqlUnreachable);
        let line = "CRITICAL: mysql: nobody listens on /run/s   refused; also: guard\n".to_owned();
        assert_eq!(report.nagios(), (2, line), "a server that is down is no unknown state");
        assert_eq!(report.exit(), Exit::MysqlUnreachable);
        assert_eq!(unknown("a.yaml:1: is\nno | YAML"), (3, "UNKNOWN: a.yaml:1: is no   YAML\n".to_owned()));
    }

    #[tokio::test]
    async fn a_server_whose_process_no_fence_could_end_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("s");
        let verdict = |place: &str| {
            let text = format!(
                "cluster: orders\nname: db1\nzookeeper: {{hosts: ['zk1:2181']}}\nfailover: {{durability: lossless}}\n\
                 mysql: {{{place}, user: a, password: b, advertise: 'db1:3306', replication: {{user: r, password: s}}}}\n"
            );
            let config = crate::config::parse(&text, "agent.yaml", &|_| None).unwrap();
            let mut report = Report::default();
            mysqld_process(&config, &mut report);
            report.findings.first().map(|finding| finding.verdict)
        };
        let by_socket = format!("socket: {}", socket.display());
        assert_eq!(verdict("host: 127.0.0.1"), Some(Verdict::Fail));
        assert_eq!(verdict(&by_socket), None, "it is down");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert_eq!(verdict(&by_socket), Some(Verdict::Fail), "whoever listens is no mysqld");
    }

    #[test]
    fn a_monitor_is_told_the_weightiest_first() {
        let mut report = Report::default();
        for rule in ["secrets", "http", "own-replication-account", "own-transactions", "failover-ready", "guard"] {
            report.should(rule, false, "found", "mend");
        }
        let rest = "own-transactions, guard, own-replication-account, secrets, http";
        assert_eq!(report.nagios().1, format!("WARNING: failover-ready: found; also: {rest}\n"));
        report.must("semi-sync", false, "found", "mend");
        assert!(report.nagios().1.starts_with("CRITICAL: semi-sync: found; also: failover-ready, "), "{report:?}");
        report.must("mysql-connection", false, "found", "mend");
        let line = report.nagios().1;
        assert!(line.starts_with("CRITICAL: mysql-connection: found; also: semi-sync, failover-ready, "), "{line}");
    }
}

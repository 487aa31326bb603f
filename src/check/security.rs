//! Security rules: file permissions, directories, TLS and ACLs.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use futures_util::future::join_all;

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report, Verdict};
use super::server::Server;
use crate::agent::effects::ensemble_certificates::Certificates;
use crate::config::{Config, SecretOrigin};
use crate::local_server::directories::trusted_directories;
use crate::local_server::target::{files, own_target};
use crate::mysql::connection::{LazyConnection, within};
use crate::mysql::probe::certificate::Loaded;
use crate::operations::session::Tree;
use crate::os::files::private::foreign_parent;
use crate::store;
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::platform::Platform;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

const SECONDS_PER_DAY: i64 = 86_400;
/// The permission bit that lets all users read a file.
const WORLD_READABLE: u32 = 0o004;

/// Runs the rules that need no server.
pub(super) fn host(config: &Config, path: &Path, report: &mut Report) {
    secrets(config, path, report);
    directories(config, report);
    certificates(config, report);
    zookeeper_link(config, report);
    // A container finishes its rotation automatically, and `status` shows the progress.
    if store::platform(config) == Platform::Host
        && let Some(unfinished) = findings::unfinished_rotation(&config.rotation())
    {
        report.found("rotation", Verdict::Warn, unfinished);
    }
}

/// Warns before mysqld's certificate expires, if the members verify it.
pub(super) async fn expiry(config: &Config, conn: &mut LazyConnection, report: &mut Report) {
    const RULE: &str = "certificate-expiry";
    let Some(certificate) = Loaded::read(conn, QUERY_TIMEOUT).await else {
        return;
    };
    if config.mysql.tls().is_none() {
        return;
    }

    let now = jiff::Timestamp::now().as_second();
    if let Some(finding) = certificate.overdue(now) {
        return report.found(RULE, Verdict::Warn, finding);
    }

    let days_left = (certificate.expiry() - now) / SECONDS_PER_DAY;
    report.pass(RULE, format!("mysqld's certificate expires in {days_left} days"));
}

/// Warns before the certificate of a ZooKeeper server expires.
pub(super) async fn zookeeper_expiry(config: &Config, report: &mut Report) {
    let mut certificates = Certificates::default();
    certificates.read(&config.zookeeper).await;
    let Some(expiry) = certificates.expiry() else { return };

    let now = jiff::Timestamp::now().as_second();
    let days_left = (expiry - now) / SECONDS_PER_DAY;
    let passed = format!("ZooKeeper's first certificate expires in {days_left} days");
    report.found_or_pass(
        "zookeeper-certificates",
        Verdict::Warn,
        certificates.overdue(now),
        passed,
    );
}

/// Warns about world-readable files that hold secrets.
fn secrets(config: &Config, config_path: &Path, report: &mut Report) {
    const RULE: &str = "secrets";

    let readable: Vec<String> = secret_files(config, config_path)
        .iter()
        .filter(|file| std::fs::metadata(file).is_ok_and(|metadata| metadata.mode() & WORLD_READABLE != 0))
        .map(|file| file.display().to_string())
        .collect();
    if readable.is_empty() {
        return report.pass(RULE, "no password or key file is world-readable");
    }

    let message = format!("world-readable password or key files: {}", readable.join(", "));
    report.warn(RULE, message, "chmod 0640 each file and chown it to the agent's user");
}

/// Returns the files that hold a password or a private key, sorted and without duplicates.
fn secret_files(config: &Config, config_path: &Path) -> Vec<PathBuf> {
    let mut passwords = vec![&config.mysql.password, &config.mysql.replication.password];
    if let Some(auth) = config.zookeeper.auth() {
        passwords.extend(auth.passwords());
    }

    let mut paths = Vec::new();
    for password in passwords {
        match password.origin() {
            SecretOrigin::Inline => paths.push(config_path.to_owned()),
            SecretOrigin::File(file) => paths.push(file.into()),
            SecretOrigin::Environment(_) => {}
        }
    }
    for tls in [config.zookeeper.tls(), config.mysql.tls()].into_iter().flatten() {
        if let Some((_, key_file)) = tls.identity.files() {
            paths.push(key_file);
        }
    }

    paths.sort();
    paths.dedup();
    paths
}

/// Checks that no other user can write to `state_dir` and `run_dir`, or replace them.
fn directories(config: &Config, report: &mut Report) {
    const RULE: &str = "directories";
    match trusted_directories(config) {
        Ok(()) => report.pass(
            RULE,
            "state_dir and run_dir belong to this cluster and only the agent can write to them",
        ),
        Err(error) => report.fail(
            RULE,
            error.full_message(),
            "fix state_dir or run_dir before starting the agent and the guard",
        ),
    }

    let directories = [&config.state_dir, &config.run_dir];
    if let Some(parent) = directories.into_iter().find_map(|path| foreign_parent(path)) {
        let message = format!(
            "{} belongs to another user, who can replace state_dir or run_dir",
            parent.display()
        );
        report.warn(
            "directory-parents",
            message,
            "move state_dir and run_dir below directories that root owns",
        );
    }
}

/// Checks that the configured TLS files can be loaded.
fn certificates(config: &Config, report: &mut Report) {
    for (rule, section, tls) in [
        ("zookeeper-tls-files", "zookeeper.tls", config.zookeeper.tls()),
        ("mysql-tls-files", "mysql.tls", config.mysql.tls()),
    ] {
        let Some(tls) = tls else { continue };
        match files(section, tls).read() {
            Ok(_) => report.pass(rule, format!("the {section} files are valid")),
            Err(error) => report.fail(rule, error, "fix the file; no restart is needed"),
        }
    }
}

/// Checks that replication satisfies `require_secure_transport` and, with TLS, verifies the source.
pub(super) async fn replication(config: &Config, report: &mut Report, server: &mut Server) {
    const RULE: &str = "replication-tls";
    let Some(variables) = &server.variables else { return };

    let sql = "SELECT 1 FROM performance_schema.replication_connection_configuration WHERE SSL_ALLOWED = 'NO'";
    let has_plain_channel = match server.conn.rows(sql, QUERY_TIMEOUT).await {
        Ok(rows) => !rows.is_empty(),
        Err(error) => return report.fail(RULE, error, RUN_GRANTS),
    };
    let requires_tls = variables.get("require_secure_transport") == "ON";
    let agents_use_tls = config.mysql.tls().is_some();

    match config.mysql.replication.tls {
        None if requires_tls && has_plain_channel => report.fail(
            RULE,
            "require_secure_transport=ON, but replication connects without TLS",
            "set mysql.replication.tls: true on all hosts",
        ),
        None | Some(true) if has_plain_channel => report.warn(
            RULE,
            "this server replicates in clear text",
            "the agent turns TLS on once every member offers it; see docs/guides/tls.md#close-the-clear-links",
        ),
        None => report.pass(RULE, "this server has no channel in clear text"),
        Some(false) if requires_tls => report.fail(
            RULE,
            "replicas cannot connect: require_secure_transport=ON, but mysql.replication.tls is false",
            "set mysql.replication.tls: true on all hosts and restart the agents",
        ),
        Some(false) => report.pass(RULE, "replication does not use TLS (mysql.replication.tls is false)"),
        Some(true) if !agents_use_tls => report.warn(
            RULE,
            "replication does not verify the source's TLS certificate: mysql.tls is not set",
            "set mysql.tls.ca_file and each server's ssl_ca to the cluster's CA certificate",
        ),
        Some(true) if variables.get("ssl_ca").is_empty() => report.warn(
            RULE,
            "replication does not verify the source's TLS certificate: ssl_ca is not set",
            "set ssl_ca to the cluster's CA certificate, then run ALTER INSTANCE RELOAD TLS",
        ),
        Some(true) => report.pass(
            RULE,
            "replication uses TLS and verifies the source's certificate against ssl_ca",
        ),
    }
}

/// Warns about a connection to ZooKeeper in clear text, unless the owner has asked for that.
fn zookeeper_link(config: &Config, report: &mut Report) {
    const RULE: &str = "zookeeper-tls";

    if config.zookeeper.tls().is_some() {
        return report.pass(RULE, "the connections to ZooKeeper use TLS");
    }
    if config.zookeeper.clear_text {
        return report.pass(
            RULE,
            "the connections to ZooKeeper are in clear text (zookeeper.clear_text)",
        );
    }

    let problem = match config.zookeeper.auth() {
        Some(_) => "the connections to ZooKeeper are in clear text, including its password",
        None => "the connections to ZooKeeper are in clear text",
    };
    let hint = "follow docs/guides/tls.md#close-the-clear-links, or set zookeeper.clear_text: true";
    report.warn(RULE, problem, hint);
}

/// Names the members that the agent reaches in clear text. Other rules report those that it cannot reach.
pub(super) async fn mysql_links(config: &Config, snapshot: &ClusterSnapshot, report: &mut Report) {
    const RULE: &str = "mysql-tls";
    if config.mysql.tls().is_some() || config.mysql.replication.tls == Some(false) {
        return;
    }

    let is_in_clear_text = async |address: &str| {
        let mut conn = LazyConnection::new(own_target(config).at(address).ok()?);
        let sql = "SHOW SESSION STATUS LIKE 'Ssl_cipher'";
        let row = within(QUERY_TIMEOUT, address, conn.row(sql, QUERY_TIMEOUT))
            .await
            .ok()?;
        Some(row.text_or_empty("Value").is_empty())
    };
    let agents = &snapshot.agents;
    let results = join_all(agents.values().map(|agent| is_in_clear_text(&agent.record.address))).await;

    let names = agents.keys().zip(results).filter(|(_, result)| *result == Some(true));
    let names = Vec::from_iter(names.map(|(name, _)| name.as_str())).join(", ");
    if names.is_empty() {
        return report.pass(RULE, "the agent uses TLS to each member that answers");
    }
    report.warn(
        RULE,
        format!("the agent connects to {names} in clear text"),
        "give mysqld there an X.509 v3 certificate and TLS 1.2 or 1.3, and run ALTER INSTANCE RELOAD TLS",
    );
}

/// Warns if anyone can change the member list, or pose as a member.
pub(super) fn peers(config: &Config, report: &mut Report) {
    if config.zookeeper.auth().is_some() {
        report.pass("zookeeper-auth", "ZooKeeper authentication is configured");
    } else {
        let hint = "set zookeeper.auth.user and its password on all hosts, and restart the agents one at a time";
        report.warn(
            "zookeeper-auth",
            "no ZooKeeper authentication: any ZooKeeper client can change the topology",
            hint,
        );
    }

    if config.mysql.tls().is_some() {
        report.pass("mysql-peers", "MySQL peers are verified by their TLS certificates");
    } else {
        let problem = "MySQL peers are not verified: a host that poses as a member can obtain the MySQL passwords";
        let hint = match store::platform(config) {
            Platform::Host => "run 'mysql-ha-agent rotate --tls', or set mysql.tls.ca_file for your own certificates",
            Platform::Container => "set the chart's tls.enabled, or mysql.tls.ca_file for your own certificates",
        };
        report.warn("mysql-peers", problem, hint);
    }
}

/// Compares the ACLs in ZooKeeper with `zookeeper.auth`.
pub(super) async fn acls(config: &Config, tree: &Tree, report: &mut Report) {
    if config.zookeeper.auth().is_none() {
        return;
    }

    match acl_finding(tree).await {
        Ok((verdict, finding)) => report.found("zookeeper-acl", verdict, finding),
        Err(why) => report.warn(
            "zookeeper-acl",
            why,
            "check zookeeper.auth and the connection to ZooKeeper",
        ),
    }
}

/// Audits the ACLs, and returns the verdict and the finding. The verdict is `Fail` only for an ACL that the agents
/// cannot repair. An error means that ZooKeeper could not be read.
async fn acl_finding(tree: &Tree) -> Result<(Verdict, Message), Message> {
    let wrong = tree.writer.audit_acls().await?.wrong;
    let Some(first) = wrong.first() else {
        return ancestor_finding(tree).await;
    };

    let blockers = tree.writer.acl_blockers(&tree.now()).await?.join(", ");
    let mut unrepairable = Vec::new();
    if blockers.is_empty() {
        let dry_run = true;
        unrepairable = tree.writer.repair_acls(&wrong, dry_run).await?;
    }

    let example = unrepairable.first().copied().unwrap_or(first);
    let problem = Message::new(format!(
        "ACLs that differ from zookeeper.auth: {}; for example, {} {}",
        wrong.len(),
        example.node,
        example.difference
    ));

    if !blockers.is_empty() {
        let hint =
            format!("run the agent with the same zookeeper.auth on {blockers}, or 'remove' members that are gone");
        return Ok((Verdict::Warn, problem.with_hint(hint)));
    }
    if !unrepairable.is_empty() {
        return Ok((Verdict::Fail, problem.with_hint(example.admin_hint())));
    }

    let hint = "the primary's agent repairs ACLs at its next audit; otherwise check its zookeeper.auth and its log";
    Ok((Verdict::Warn, problem.with_hint(hint)))
}

/// Returns the finding for a cluster without wrong ACLs: a warning if a znode above it is open to others.
async fn ancestor_finding(tree: &Tree) -> Result<(Verdict, Message), Message> {
    let Some(grant) = tree.writer.open_ancestor().await? else {
        return Ok((Verdict::Pass, Message::new("the ACLs match zookeeper.auth")));
    };

    let problem = format!("others can create or replace the cluster's znode until an agent has started: {grant}");
    let finding = Message::new(problem).with_hint("start the agent, then run check again");
    Ok((Verdict::Warn, finding))
}

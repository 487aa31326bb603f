//! Security rules: file permissions, directories, TLS and ACLs.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report, Verdict};
use super::server::Server;
use crate::config::sections::Auth;
use crate::config::{Config, SecretOrigin};
use crate::local_server::directories::trusted_directories;
use crate::local_server::target::files;
use crate::mysql::connection::LazyConnection;
use crate::mysql::probe::certificate::Loaded;
use crate::operations::session::Tree;
use crate::os::files::private::foreign_parent;
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;

/// Runs the rules that need no server.
pub(super) fn host(config: &Config, path: &Path, report: &mut Report) {
    secrets(config, path, report);
    directories(config, report);
    certificates(config, report);
    if let Some(unfinished) = findings::unfinished_rotation(&config.rotation()) {
        report.found("rotation", Verdict::Warn, unfinished);
    }
}

/// Warns before mysqld's certificate expires, if the members verify it.
pub(super) async fn expiry(config: &Config, conn: &mut LazyConnection, report: &mut Report) {
    const RULE: &str = "certificate-expiry";
    let Some(loaded) = Loaded::read(conn, QUERY_TIMEOUT)
        .await
        .filter(|_| config.mysql.tls().is_some())
    else {
        return;
    };
    let now = jiff::Timestamp::now().as_second();
    match loaded.overdue(now) {
        Some(finding) => report.found(RULE, Verdict::Warn, finding),
        None => report.pass(
            RULE,
            format!(
                "mysqld's certificate expires in {} days",
                (loaded.expiry() - now) / 86_400
            ),
        ),
    }
}

/// Warns about world-readable files that hold secrets.
fn secrets(config: &Config, path: &Path, report: &mut Report) {
    let mysql = &config.mysql;
    let passwords = [&mysql.password, &mysql.replication.password].into_iter();
    let passwords = passwords.chain(config.zookeeper.auth().into_iter().flat_map(Auth::passwords));
    let mut secret_files: Vec<PathBuf> = passwords
        .filter_map(|secret| match secret.origin() {
            SecretOrigin::Inline => Some(path.to_owned()),
            SecretOrigin::File(file) => Some(file.into()),
            SecretOrigin::Environment(_) => None,
        })
        .collect();
    let keys = [config.zookeeper.tls(), mysql.tls()].into_iter().flatten();
    secret_files.extend(keys.filter_map(|tls| tls.identity.files().map(|(_, key)| key)));
    secret_files.sort();
    secret_files.dedup();
    const WORLD_READABLE: u32 = 0o004;
    let readable: Vec<String> = secret_files
        .iter()
        .filter(|file| std::fs::metadata(file).is_ok_and(|metadata| metadata.mode() & WORLD_READABLE != 0))
        .map(|file| file.display().to_string())
        .collect();
    let hint = "chmod 0640 each file and chown it to the agent's user";
    match readable.join(", ").as_str() {
        "" => report.pass("secrets", "no password or key file is world-readable"),
        files => report.warn(
            "secrets",
            format!("world-readable password or key files: {files}"),
            hint,
        ),
    }
}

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
    if let Some(parent) = [&config.state_dir, &config.run_dir]
        .into_iter()
        .find_map(|path| foreign_parent(path))
    {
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
    let (required, verifies) = (
        variables.get("require_secure_transport") == "ON",
        config.mysql.tls().is_some(),
    );
    match config.mysql.replication.tls {
        None if required && (has_plain_channel || !verifies) => report.fail(
            RULE,
            "require_secure_transport=ON, but replication or the agents connect without TLS",
            "set mysql.tls.ca_file and mysql.replication.tls: true on all hosts",
        ),
        None => report.pass(
            RULE,
            "each channel keeps its TLS options (mysql.replication.tls is not set)",
        ),
        Some(false) if required => report.fail(
            RULE,
            "replicas cannot connect: require_secure_transport=ON, but mysql.replication.tls is false",
            "set mysql.replication.tls: true on all hosts and restart the agents",
        ),
        Some(false) => report.pass(RULE, "replication does not use TLS (mysql.replication.tls is false)"),
        Some(true) if !verifies => report.warn(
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
        let hint = "run 'mysql-ha-agent rotate --tls', or set mysql.tls.ca_file for your own certificates";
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

/// Returns the verdict and the finding. Fails only for an ACL that the agents cannot repair.
async fn acl_finding(tree: &Tree) -> Result<(Verdict, Message), Message> {
    let wrong = tree.writer.audit_acls().await?.wrong;
    let Some(first) = wrong.first() else {
        return Ok(match tree.writer.open_ancestor().await? {
            None => (Verdict::Pass, Message::new("the ACLs match zookeeper.auth")),
            Some(grant) => (
                Verdict::Warn,
                Message::new(format!(
                    "others can create or replace the cluster's znode until an agent has started: {grant}"
                ))
                .with_hint("start the agent, then run check again"),
            ),
        });
    };
    let blockers = tree.writer.acl_blockers(&tree.now()).await?.join(", ");
    let (verdict, example, hint) = if !blockers.is_empty() {
        let hint =
            format!("run the agent with the same zookeeper.auth on {blockers}, or 'remove' members that are gone");
        (Verdict::Warn, first, hint)
    } else if let Some(denied) = tree.writer.repair_acls(&wrong, true).await?.first() {
        (Verdict::Fail, *denied, denied.admin_hint())
    } else {
        let hint = "the primary's agent repairs ACLs at its next audit; otherwise check its zookeeper.auth and its log";
        (Verdict::Warn, first, hint.to_owned())
    };
    let (count, node, difference) = (wrong.len(), &example.node, &example.difference);
    let problem = format!("ACLs that differ from zookeeper.auth: {count}; for example, {node} {difference}");
    Ok((verdict, Message::new(problem).with_hint(hint)))
}

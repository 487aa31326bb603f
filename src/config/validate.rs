//! The validation pass: required keys, rules across keys, passwords and detected defaults.

use std::path::Path;
use std::time::Duration;

use super::reader::Reader;
use super::rule;
use super::secret::{FORMS, Secret};
use super::sections::{Auth, Config, Mysql};
use mysql_ha_core::model::records::DurabilityMode;
use mysql_ha_core::model::time::milliseconds;

/// Where distributions put mysqld's socket: Debian and Ubuntu, then Red Hat and MySQL's own packages.
pub(super) const SOCKETS: [&str; 2] = ["/run/mysqld/mysqld.sock", "/var/lib/mysql/mysql.sock"];

/// The keys that an agent needs besides the passwords, and what to set them to.
pub(super) const REQUIRED: [(&str, &str); 6] = [
    ("cluster", "the cluster's name"),
    ("zookeeper.hosts", "the ZooKeeper servers, as a list of host:port"),
    ("mysql.user", "the agent's account, the same on all servers"),
    (
        "mysql.advertise",
        "the host:port at which replicas and clients reach this server",
    ),
    ("mysql.replication.user", "this server's replication account"),
    (
        "failover.durability",
        "lossless or async; async can lose acknowledged writes",
    ),
];

/// MySQL's limit for the password in `CHANGE REPLICATION SOURCE TO`.
const MAX_REPLICATION_PASSWORD_CHARS: usize = 32;

/// The default session timeout where the failsafe covers a ZooKeeper pause (`docs/guides/tuning.md#session-timeout`).
const SHORT_SESSION_TIMEOUT: Duration = Duration::from_secs(4);

/// The program that reads the file, which determines the required keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// The agent, or a subcommand that uses the local server.
    Agent,
    /// A subcommand that only needs ZooKeeper. A file with a `mysql` section is still validated as an agent's.
    Client,
    /// `status --all`: a client that needs no `cluster`.
    Fleet,
    /// The router, which can run on hosts without MySQL.
    Router,
}

/// Completes `config`, and records in `file` what is wrong with it for `program`.
pub(super) fn validate(config: &mut Config, file: &mut Reader<'_>, program: Program) {
    let is_agent = program == Program::Agent || (program != Program::Router && file.contains("mysql"));
    for (key, description) in REQUIRED {
        let is_needed = is_agent || key == "zookeeper.hosts" || (key == "cluster" && program != Program::Fleet);
        if is_needed && !file.contains(key) {
            file.error(key, "is missing", format!("set it to {description}"));
        }
    }
    let omitted = ["name", "mysql.socket", "mysql.port"]
        .into_iter()
        .filter(|key| !file.contains(key));
    config.detected = omitted.map(str::to_owned).collect();
    if !file.contains("name") {
        config.name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        if !rule::is_name(&config.name) {
            let what = format!(
                "is missing, and the host name `{}` is not a valid agent name",
                config.name
            );
            file.error("name", what, "set a name that is unique within the cluster");
        }
    }
    if is_agent {
        endpoint(&mut config.mysql, file);
        mysql_passwords(&mut config.mysql, file);
        client_tls(file, "mysql.tls");
        default_session_timeout(config, file);
        derive_timing(config, file);
        timing(config, file);
        replication(config, file);
    }
    let listeners = [&config.route.writes, &config.route.reads, &config.route.changes];
    if program == Program::Router && listeners.iter().all(|listener| listener.is_none()) {
        file.error(
            "route.writes",
            "and route.reads are both off",
            "enable at least one of them",
        );
    }
    zookeeper_passwords(&mut config.zookeeper.auth, file);
    client_tls(file, "zookeeper.tls");
    key_pair(file, "route.tls");
    if file.contains("route.standby.cluster") && !file.contains("route.standby.zookeeper") {
        file.error(
            "route.standby.zookeeper",
            "is required with route.standby.cluster",
            "list that cluster's servers",
        );
    }
}

/// Requires either a socket or a TCP address, and fills in their defaults.
fn endpoint(mysql: &mut Mysql, file: &mut Reader<'_>) {
    let [socket, host, port] = ["mysql.socket", "mysql.host", "mysql.port"].map(|key| file.contains(key));
    if socket && (host || port) {
        let second = if host { "mysql.host" } else { "mysql.port" };
        file.error(second, "conflicts with mysql.socket", "use either the socket or TCP");
    } else if port && !host {
        file.error(
            "mysql.port",
            "is set without mysql.host",
            "add mysql.host, or remove the port",
        );
    } else if host && !port {
        mysql.port = Some(3306);
    } else if !socket && !host {
        // No socket exists while mysqld is down. After a wrong guess, agent and guard restart (`local_server::mysqld`).
        mysql.socket = Some(
            SOCKETS
                .into_iter()
                .find(|path| Path::new(path).exists())
                .unwrap_or(SOCKETS[0])
                .into(),
        );
    }
}

/// Returns the keys with which the file gives the password `field`.
fn forms(file: &Reader<'_>, field: &str) -> Vec<String> {
    FORMS
        .iter()
        .map(|form| format!("{field}{form}"))
        .filter(|key| file.contains(key))
        .collect()
}

/// Allows at most one form of a password, and returns it if it is valid.
fn secret(file: &mut Reader<'_>, field: &str, required: bool) -> Option<Secret> {
    let given = forms(file, field);
    match given.as_slice() {
        [] if required => file.error(
            field,
            "is missing",
            format!("add one of {field}, {field}_file and {field}_env"),
        ),
        [first, second, ..] => file.error(
            second,
            format!("conflicts with {first}"),
            "keep one form of the password",
        ),
        _ => {}
    }
    file.secrets.get(given.first()?).cloned()
}

fn zookeeper_passwords(auth: &mut Auth, file: &mut Reader<'_>) {
    let has_user = file.contains("zookeeper.auth.user");
    auth.password = secret(file, "zookeeper.auth.password", has_user).unwrap_or_default();
    if !has_user && !forms(file, "zookeeper.auth.password").is_empty() {
        file.error(
            "zookeeper.auth.user",
            "is required with a password",
            "add the user, or remove the password",
        );
    }
    auth.second_password = secret(file, "zookeeper.auth.second_password", false);
}

fn mysql_passwords(mysql: &mut Mysql, file: &mut Reader<'_>) {
    mysql.password = secret(file, "mysql.password", true).unwrap_or_default();
    mysql.replication.password = secret(file, "mysql.replication.password", true).unwrap_or_default();
    if let Some(key) = mysql.replication.password.key("mysql.replication.password")
        && mysql.replication.password.reveal().chars().count() > MAX_REPLICATION_PASSWORD_CHARS
    {
        let what = format!("the password is longer than {MAX_REPLICATION_PASSWORD_CHARS} characters");
        file.error(
            &key,
            what,
            "use a shorter password; this is MySQL's limit for replication",
        );
    }
}

/// Requires a certificate and its key together. Returns whether either is set.
fn key_pair(file: &mut Reader<'_>, section: &str) -> bool {
    let [certificate, key] = ["cert_file", "key_file"].map(|name| format!("{section}.{name}"));
    for (given, missing) in [(&certificate, &key), (&key, &certificate)] {
        if file.contains(given) && !file.contains(missing) {
            file.error(
                missing,
                format!("is required with {given}"),
                "set both cert_file and key_file",
            );
        }
    }
    file.contains(&certificate) || file.contains(&key)
}

/// Requires a CA with a client certificate, which does not authenticate the server.
fn client_tls(file: &mut Reader<'_>, section: &str) {
    let ca = format!("{section}.ca_file");
    if key_pair(file, section) && !file.contains(&ca) {
        let hint = "add the CA bundle that signed the server certificates";
        file.error(&ca, format!("is required with {section}.cert_file"), hint);
    }
}

/// Shortens an omitted session timeout if the failsafe still works then, and the explicit timings still fit.
fn default_session_timeout(config: &mut Config, file: &Reader<'_>) {
    let mut short = config.clone();
    short.zookeeper.session_timeout = SHORT_SESSION_TIMEOUT;
    derive_timing(&mut short, file);
    let fits =
        short.timing(SHORT_SESSION_TIMEOUT).check().is_ok() && short.failsafe_window(SHORT_SESSION_TIMEOUT).is_some();
    if !file.contains("zookeeper.session_timeout") && config.has_failsafe() && fits {
        *config = short;
    }
}

/// Shortens the omitted timings to their share of the session timeout. With these shares, the renewals and the failsafe
/// window fit into any lease (`model::timing`).
fn derive_timing(config: &mut Config, file: &Reader<'_>) {
    let session_timeout_ms = milliseconds(config.zookeeper.session_timeout);
    for (key, value, percent) in [
        ("zookeeper.renew_interval", &mut config.zookeeper.renew_interval, 10),
        ("zookeeper.op_timeout", &mut config.zookeeper.op_timeout, 15),
        ("heartbeat.interval", &mut config.heartbeat.interval, 10),
        ("heartbeat.timeout", &mut config.heartbeat.timeout, 20),
        ("fencing.budget", &mut config.fencing.budget, 20),
    ] {
        if !file.contains(key) {
            *value = (*value).min(Duration::from_millis(session_timeout_ms * percent / 100));
        }
    }
}

/// Checks the lease timing against the requested session timeout. The granted one is checked after connecting.
fn timing(config: &Config, file: &mut Reader<'_>) {
    let keys = [
        "zookeeper.session_timeout",
        "zookeeper.renew_interval",
        "zookeeper.op_timeout",
        "fencing.budget",
    ];
    if !keys.into_iter().any(|key| file.is_invalid(key))
        && let Err(error) = config.timing(config.zookeeper.session_timeout).check()
    {
        // The defaults are valid, so the file must set at least one of these keys.
        let key = keys.into_iter().find(|key| file.contains(key)).unwrap_or(keys[0]);
        file.error(key, error.what(), error.hint());
    }
}

fn replication(config: &Config, file: &mut Reader<'_>) {
    // In `async` mode, nothing but its lease stops an old primary from committing.
    if config.failover.fast_takeover && config.failover.durability == DurabilityMode::Async {
        file.error(
            "failover.fast_takeover",
            "conflicts with failover.durability: async, in which an old primary commits without its replicas",
            "set failover.durability to lossless, or remove failover.fast_takeover",
        );
    }
    // Longer cycles show only across hosts (`core::eligibility::non_sync::invalid_source`).
    if config.replica.source.as_ref() == Some(&config.name) {
        file.error(
            "replica.source",
            "is this server's own name",
            "name another member, or remove replica.source",
        );
    } else if config.replica.source.is_some() && config.replica.sync && !file.is_invalid("replica.sync") {
        file.error(
            "replica.source",
            "requires replica.sync: false, because only a direct replica can acknowledge the primary's commits",
            "set replica.sync to false, or remove replica.source",
        );
    }
}

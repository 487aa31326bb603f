//! The validation pass: required keys, rules across keys, passwords and detected defaults.

use std::path::Path;
use std::time::Duration;

use super::reader::Reader;
use super::rule;
use super::secret::{Form, Secret};
use super::sections::{Auth, Config, Mysql, Route};
use mysql_ha_core::model::password;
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

const DEFAULT_MYSQL_PORT: u16 = 3306;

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
    // A client's file with a `mysql` section is validated as an agent's.
    let program = match program {
        Program::Client | Program::Fleet if file.contains("mysql") => Program::Agent,
        other => other,
    };
    check_required_keys(file, program);

    config.detected = ["name", "mysql.socket", "mysql.port"]
        .into_iter()
        .filter(|key| !file.contains(key))
        .map(str::to_owned)
        .collect();
    if !file.contains("name") {
        use_host_name(config, file);
    }

    if program == Program::Agent {
        resolve_endpoint(&mut config.mysql, file);
        resolve_mysql_passwords(&mut config.mysql, file);
        check_client_tls(file, "mysql.tls");
        default_session_timeout(config, file);
        derive_timing(config, file);
        check_timing(config, file);
        check_replication(config, file);
        config.degrade.is_chosen = file.contains("degrade.allow_times");
    }
    if program == Program::Router {
        check_listeners(&config.route, file);
    }

    resolve_zookeeper_passwords(&mut config.zookeeper.auth, file);
    check_client_tls(file, "zookeeper.tls");
    check_key_pair(file, "route.tls");

    if file.contains("route.standby.cluster") && !file.contains("route.standby.zookeeper") {
        file.error(
            "route.standby.zookeeper",
            "is required with route.standby.cluster",
            "list that cluster's servers",
        );
    }
}

/// Records an error for each key that `program` needs and the file lacks.
fn check_required_keys(file: &mut Reader<'_>, program: Program) {
    for (key, description) in REQUIRED {
        let is_needed = match key {
            "zookeeper.hosts" => true,
            "cluster" => program != Program::Fleet,
            _ => program == Program::Agent,
        };
        if is_needed && !file.contains(key) {
            file.error(key, "is missing", format!("set it to {description}"));
        }
    }
}

/// Names the agent after its host. Records an error if that is not a valid name.
fn use_host_name(config: &mut Config, file: &mut Reader<'_>) {
    let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if !rule::is_name(&host_name) {
        let what = format!("is missing, and the host name `{host_name}` is not a valid agent name");
        file.error("name", what, "set a name that is unique within the cluster");
    }
    config.name = host_name;
}

/// Requires the router to have at least one listener for MySQL clients.
fn check_listeners(route: &Route, file: &mut Reader<'_>) {
    if route.writes.is_none() && route.reads.is_none() && route.changes.is_none() {
        file.error(
            "route.writes",
            "and route.reads are both off",
            "enable at least one of them",
        );
    }
}

/// Allows either a socket or a TCP address, and fills in their defaults.
fn resolve_endpoint(mysql: &mut Mysql, file: &mut Reader<'_>) {
    let has_socket = file.contains("mysql.socket");
    let has_host = file.contains("mysql.host");
    let has_port = file.contains("mysql.port");

    if has_socket && (has_host || has_port) {
        let tcp_key = if has_host { "mysql.host" } else { "mysql.port" };
        file.error(tcp_key, "conflicts with mysql.socket", "use either the socket or TCP");
    } else if has_port && !has_host {
        let hint = "add mysql.host, or remove the port";
        file.error("mysql.port", "is set without mysql.host", hint);
    } else if has_host && !has_port {
        mysql.port = Some(DEFAULT_MYSQL_PORT);
    } else if !has_socket && !has_host {
        // No socket exists while mysqld is down. After a wrong guess, agent and guard restart (`local_server::mysqld`).
        let existing = SOCKETS.into_iter().find(|path| Path::new(path).exists());
        mysql.socket = Some(existing.unwrap_or(SOCKETS[0]).into());
    }
}

/// Fills in the ZooKeeper passwords, and requires the user and the first password to be set together.
fn resolve_zookeeper_passwords(auth: &mut Auth, file: &mut Reader<'_>) {
    const USER: &str = "zookeeper.auth.user";
    const PASSWORD: &str = "zookeeper.auth.password";

    if file.contains(USER) {
        auth.password = required_secret(file, PASSWORD);
    } else {
        auth.password = optional_secret(file, PASSWORD).unwrap_or_default();
        if !secret_keys(file, PASSWORD).is_empty() {
            file.error(
                USER,
                "is required with a password",
                "add the user, or remove the password",
            );
        }
    }

    auth.second_password = optional_secret(file, "zookeeper.auth.second_password");
}

/// Fills in the two MySQL passwords, and checks the length of the one for replication.
fn resolve_mysql_passwords(mysql: &mut Mysql, file: &mut Reader<'_>) {
    mysql.password = required_secret(file, "mysql.password");
    mysql.replication.password = required_secret(file, "mysql.replication.password");

    if let Some(key) = mysql.replication.password.key("mysql.replication.password")
        && let Err(problem) = password::check_replication(mysql.replication.password.reveal())
    {
        let what = format!("the password {problem}");
        file.error(&key, what, "use another password");
    }
}

/// Returns the password `field`, or a placeholder if it is missing or invalid. Records an error if it is missing.
fn required_secret(file: &mut Reader<'_>, field: &str) -> Secret {
    if secret_keys(file, field).is_empty() {
        let hint = format!("add one of {field}, {field}_file and {field}_env");
        file.error(field, "is missing", hint);
    }
    optional_secret(file, field).unwrap_or_default()
}

/// Returns the password `field`, or `None` if it is missing or invalid. Records an error if it has several forms.
fn optional_secret(file: &mut Reader<'_>, field: &str) -> Option<Secret> {
    let keys = secret_keys(file, field);
    let first = keys.first()?;

    if let Some(second) = keys.get(1) {
        file.error(
            second,
            format!("conflicts with {first}"),
            "keep one form of the password",
        );
    }
    file.secrets.get(first).cloned()
}

/// Returns the keys with which the file gives the password `field`.
fn secret_keys(file: &Reader<'_>, field: &str) -> Vec<String> {
    Form::ALL
        .iter()
        .map(|form| form.key(field))
        .filter(|key| file.contains(key))
        .collect()
}

/// Requires a certificate and its key together. Returns whether either is set.
fn check_key_pair(file: &mut Reader<'_>, section: &str) -> bool {
    let certificate = format!("{section}.cert_file");
    let key = format!("{section}.key_file");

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
fn check_client_tls(file: &mut Reader<'_>, section: &str) {
    let has_client_certificate = check_key_pair(file, section);

    let ca = format!("{section}.ca_file");
    if has_client_certificate && !file.contains(&ca) {
        let hint = "add the CA bundle that signed the server certificates";
        file.error(&ca, format!("is required with {section}.cert_file"), hint);
    }
}

/// Shortens an omitted session timeout if the failsafe still works then, and the explicit timings still fit.
fn default_session_timeout(config: &mut Config, file: &Reader<'_>) {
    if file.contains("zookeeper.session_timeout") || !config.has_failsafe() {
        return;
    }

    let mut short = config.clone();
    short.zookeeper.session_timeout = SHORT_SESSION_TIMEOUT;
    derive_timing(&mut short, file);

    let timings_fit = short.timing(SHORT_SESSION_TIMEOUT).check().is_ok();
    let failsafe_fits = short.failsafe_window(SHORT_SESSION_TIMEOUT).is_some();
    if timings_fit && failsafe_fits {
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
            let share = Duration::from_millis(session_timeout_ms * percent / 100);
            *value = share.min(*value);
        }
    }
}

/// Checks the lease timing against the requested session timeout. The granted one is checked after connecting.
fn check_timing(config: &Config, file: &mut Reader<'_>) {
    let keys = [
        "zookeeper.session_timeout",
        "zookeeper.renew_interval",
        "zookeeper.op_timeout",
        "fencing.budget",
    ];
    if keys.into_iter().any(|key| file.is_invalid(key)) {
        return;
    }

    if let Err(error) = config.timing(config.zookeeper.session_timeout).check() {
        // The defaults are valid, so the file must set at least one of these keys.
        let key = keys.into_iter().find(|key| file.contains(key)).unwrap_or(keys[0]);
        file.error(key, error.what(), error.hint());
    }
}

/// Checks that `failover.fast_takeover` and `replica.source` are compatible with the other keys.
fn check_replication(config: &Config, file: &mut Reader<'_>) {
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

//! Cross-key validation and auto-detected defaults.

use std::path::Path;
use std::time::Duration;

use super::address::HostPort;
use super::reader::{Program, Reader};
use super::rule;
use super::secret::{Secret, SecretOrigin};
use super::value::Value;
use crate::model::timing::Timing;

/// Where distributions put mysqld's socket: Debian and Ubuntu, then Red Hat and MySQL's own packages.
pub(super) const SOCKETS: [&str; 2] = ["/run/mysqld/mysqld.sock", "/var/lib/mysql/mysql.sock"];

/// MySQL's limit for the password in `CHANGE REPLICATION SOURCE TO`.
const MAX_REPLICATION_PASSWORD_CHARS: usize = 32;

/// Runs the checks that apply to the program reading the file.
pub(super) fn check(reader: &mut Reader<'_>) {
    name(reader);
    match reader.program {
        Program::Agent => agent(reader),
        Program::Client | Program::Fleet => without_server(reader),
        Program::Router => router(reader),
    }
    let authenticated = reader.contains("zookeeper.auth.user");
    secret(reader, "zookeeper.auth.password", authenticated);
    secret(reader, "zookeeper.auth.second_password", false);
    if !authenticated && FORMS.iter().any(|form| reader.contains(&format!("zookeeper.auth.password{form}"))) {
        reader.error("zookeeper.auth.user", "is required with a password", "add the user, or remove the password");
    }
    certificate(reader, "zookeeper.tls");
}

fn agent(reader: &mut Reader<'_>) {
    endpoint(reader);
    secret(reader, "mysql.password", true);
    secret(reader, "mysql.replication.password", true);
    replication_password(reader);
    certificate(reader, "mysql.tls");
    timing(reader);
    fast_takeover(reader);
    replica_source(reader);
}

/// Longer cycles show only across hosts (`core::non_sync::invalid_source`).
fn replica_source(reader: &mut Reader<'_>) {
    let value = |key: &str| reader.values.by_path.get(key);
    let Some(Value::Text(source)) = value("replica.source") else { return };
    if matches!(value("name"), Some(Value::Text(name)) if name == source) {
        reader.error("replica.source", "is this server's own name", "name another member, or remove replica.source");
    } else if matches!(value("replica.sync"), Some(Value::Flag(true))) {
        reader.error(
            "replica.source",
            "requires replica.sync: false, because only a direct replica can acknowledge the primary's commits",
            "set replica.sync to false, or remove replica.source",
        );
    }
}

/// In `async` mode, nothing but its lease stops an old primary from committing.
fn fast_takeover(reader: &mut Reader<'_>) {
    let value = |key: &str| reader.values.by_path.get(key);
    if matches!(value("failover.fast_takeover"), Some(Value::Flag(true)))
        && matches!(value("failover.durability"), Some(Value::Text(mode)) if mode == "async")
    {
        reader.error(
            "failover.fast_takeover",
            "conflicts with failover.durability: async, in which an old primary commits without its replicas",
            "set failover.durability to lossless, or remove failover.fast_takeover",
        );
    }
}

/// Fills the required server keys with placeholders, so that clients can use the agent's configuration type. The values
/// are never used ([`super::Config::names_server`]).
fn without_server(reader: &mut Reader<'_>) {
    let text = |text: &str| Value::Text(text.to_owned());
    let secret = || Value::Secret(Secret::new(String::new(), SecretOrigin::Inline));
    let nowhere = HostPort { host: "nowhere.invalid".to_owned(), port: 1 };
    for (path, placeholder) in [
        ("cluster", text("")),
        ("mysql.socket", text("")),
        ("mysql.user", text("")),
        ("mysql.password", secret()),
        ("mysql.advertise", Value::Address(nowhere)),
        ("mysql.replication.user", text("")),
        ("mysql.replication.password", secret()),
        ("failover.durability", text("lossless")),
    ] {
        reader.values.by_path.entry(path.to_owned()).or_insert(placeholder);
    }
}

fn router(reader: &mut Reader<'_>) {
    if ["route.writes", "route.reads"].map(|key| is_off(reader, key)) == [true, true] {
        reader.error("route.writes", "and route.reads are both off", "enable at least one of them");
    }
}

fn is_off(reader: &Reader<'_>, path: &str) -> bool {
    matches!(reader.values.by_path.get(path), Some(Value::Text(off)) if off == "off")
}

/// Key suffixes for the three forms of a secret.
pub(super) const FORMS: [&str; 3] = ["", "_file", "_env"];

fn secret(reader: &mut Reader<'_>, path: &str, required: bool) {
    let given: Vec<String> = FORMS.iter().map(|form| format!("{path}{form}")).filter(|p| reader.contains(p)).collect();
    match given.as_slice() {
        [] if required => {
            reader.error(path, "is missing", format!("add one of {path}, {path}_file and {path}_env"));
        }
        [first, second, ..] => {
            reader.error(second, format!("conflicts with {first}"), "keep one form of the password");
        }
        _ => {}
    }
}

fn replication_password(reader: &mut Reader<'_>) {
    for form in FORMS {
        let path = format!("mysql.replication.password{form}");
        if let Some(Value::Secret(secret)) = reader.values.by_path.get(&path)
            && secret.reveal().chars().count() > MAX_REPLICATION_PASSWORD_CHARS
        {
            reader.error(
                &path,
                format!("the password is longer than {MAX_REPLICATION_PASSWORD_CHARS} characters"),
                "use a shorter password; this is MySQL's limit for replication",
            );
        }
    }
}

fn name(reader: &mut Reader<'_>) {
    if reader.contains("name") {
        return;
    }
    let uname = rustix::system::uname();
    let host = uname.nodename().to_string_lossy();
    match rule::name(&host) {
        Ok(()) => {
            reader.values.by_path.insert("name".into(), Value::Text(host.into_owned()));
        }
        Err((what, _)) => {
            reader.error(
                "name",
                format!("is missing, and the host name {what}"),
                "set a name that is unique within the cluster",
            );
        }
    }
}

/// Requires either a socket or a TCP address, and fills in their defaults.
fn endpoint(reader: &mut Reader<'_>) {
    let (socket, host, port) =
        (reader.contains("mysql.socket"), reader.contains("mysql.host"), reader.contains("mysql.port"));
    if socket && (host || port) {
        let second = if host { "mysql.host" } else { "mysql.port" };
        reader.error(second, "conflicts with mysql.socket", "use either the socket or TCP");
    } else if port && !host {
        reader.error("mysql.port", "is set without mysql.host", "add mysql.host, or remove the port");
    } else if host && !port {
        reader.values.by_path.insert("mysql.port".into(), Value::Integer(3306));
    } else if !socket && !host {
        // No socket exists while mysqld is down. After a wrong guess, agent and guard restart (`local::mysqld`).
        let found = SOCKETS.iter().find(|path| Path::new(path).exists()).unwrap_or(&SOCKETS[0]);
        reader.values.by_path.insert("mysql.socket".into(), Value::Text((*found).to_owned()));
    }
}

fn certificate(reader: &mut Reader<'_>, section: &str) {
    let (certificate, key) = (format!("{section}.cert_file"), format!("{section}.key_file"));
    for (given, missing) in [(&certificate, &key), (&key, &certificate)] {
        if reader.contains(given) && !reader.contains(missing) {
            reader.error(missing, format!("is required with {given}"), "set both cert_file and key_file");
        }
    }
    // A client certificate does not authenticate the server. That needs a CA.
    let ca_file = format!("{section}.ca_file");
    if [&certificate, &key].into_iter().any(|path| reader.contains(path)) && !reader.contains(&ca_file) {
        let hint = "add the CA bundle that signed the server certificates";
        reader.error(&ca_file, format!("is required with {certificate}"), hint);
    }
}

/// Checks the lease timing against the requested session timeout. The granted one is checked after connecting.
fn timing(reader: &mut Reader<'_>) {
    const KEYS: [&str; 4] =
        ["zookeeper.session_timeout", "zookeeper.renew_interval", "zookeeper.op_timeout", "fencing.budget"];
    let [Some(session_timeout), Some(renew_interval), Some(op_timeout), Some(fencing_budget)] =
        KEYS.map(|key| duration(reader, key))
    else {
        return; // already reported
    };
    let value = |key: &str| reader.values.by_path.get(key);
    let failsafe = matches!(value("failover.failsafe"), Some(Value::Flag(true)))
        && matches!(value("failover.durability"), Some(Value::Text(mode)) if mode == "lossless");
    let failsafe_heartbeat =
        duration(reader, "heartbeat.interval").zip(duration(reader, "heartbeat.timeout")).filter(|_| failsafe);
    let timing = Timing { session_timeout, renew_interval, op_timeout, fencing_budget, failsafe_heartbeat };
    if let Err(error) = timing.check() {
        // The defaults are valid, so the file must set at least one of these keys.
        let key = KEYS.into_iter().find(|key| reader.contains(key)).unwrap_or(KEYS[0]);
        reader.error(key, error.what(), error.hint());
    }
}

fn duration(reader: &Reader<'_>, path: &str) -> Option<Duration> {
    match reader.values.by_path.get(path) {
        Some(Value::Duration(length)) => Some(*length),
        _ => None,
    }
}

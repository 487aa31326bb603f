//! The key table: the name, default, range and description of every configuration key.
//!
//! It drives parsing, defaults, `config show`, reloads and the tests of `agent.yaml.example`. A new key needs an entry
//! here, a field in [`super::sections`] and a line in `agent.yaml.example`.

use super::rule;
use super::value::Kind;

/// What happens if the file omits a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// Omitting the key is an error.
    Required,
    /// The key has no value.
    Unset,
    /// A fixed default, in YAML syntax.
    Fixed(&'static str),
    /// The default is detected at load time. The string describes how.
    Detected(&'static str),
}

/// How a reload (SIGHUP) treats a changed key. When you make a key reloadable in the agent, update both [`KEYS`] and
/// its marker in `agent.yaml.example`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnReload {
    /// The new value takes effect.
    Applied,
    /// The old value stays, and the agent logs that a restart is needed.
    NeedsRestart,
}

pub struct Key {
    /// The full path, such as `zookeeper.session_timeout`. [`TAGS`] represents all tags.
    pub path: &'static str,
    pub default: Fallback,
    /// Whether a reload applies a change.
    pub on_reload: OnReload,
    pub description: &'static str,
    pub(super) kind: Kind,
}

/// The placeholder path in [`KEYS`] for tags, which have user-defined names.
pub const TAGS: &str = "tags.<name>";

/// Looks up a key by path. All tags share one entry.
pub fn find(path: &str) -> Option<&'static Key> {
    let path = if path.starts_with("tags.") { TAGS } else { path };
    KEYS.iter().find(|key| key.path == path)
}

const fn key(path: &'static str, kind: Kind, default: Fallback, on_reload: OnReload, description: &'static str) -> Key {
    Key { path, default, on_reload, description, kind }
}

use Fallback::{Detected, Fixed, Required, Unset};
use Kind::{
    Address, AddressOrOff, Addresses, Choice, Command, Duration, Flag, Integer, Listen, Readers, Secret, SecretEnv,
    SecretFile, Text, Texts,
};
use OnReload::{Applied, NeedsRestart};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const FILE: Kind = Text(rule::path);

/// All configuration keys (`docs/reference/configuration.md`).
#[rustfmt::skip] // keep the table compact
pub static KEYS: &[Key] = &[
    key("cluster", Text(rule::cluster), Required, NeedsRestart, "the cluster's name"),
    key("name", Text(rule::name), Detected("the host name"), NeedsRestart,
        "this agent's name, unique within the cluster"),
    key("zone", Text(rule::any), Unset, NeedsRestart, "this host's availability zone or data centre"),

    key("zookeeper.hosts", Addresses, Required, NeedsRestart, "the ZooKeeper servers, as a list of host:port"),
    key("zookeeper.root", Text(rule::root), Fixed("/mysql-ha"), NeedsRestart, "the parent node of all clusters"),
    key("zookeeper.session_timeout", Duration(1000, 10 * MINUTE), Fixed("10s"), NeedsRestart,
        "the requested lease TTL; ZooKeeper may grant a different one"),
    key("zookeeper.renew_interval", Duration(50, 5 * MINUTE), Fixed("1s"), NeedsRestart,
        "the time between lease renewals"),
    key("zookeeper.op_timeout", Duration(50, 5 * MINUTE), Fixed("1200ms"), NeedsRestart,
        "the request timeout, after which another ZooKeeper server is tried"),
    key("zookeeper.auth.user", Text(rule::any), Unset, NeedsRestart, "the user for digest authentication"),
    key("zookeeper.auth.password", Secret, Unset, NeedsRestart, "the password"),
    key("zookeeper.auth.password_file", SecretFile, Unset, NeedsRestart, "a file that holds the password"),
    key("zookeeper.auth.password_env", SecretEnv, Unset, NeedsRestart,
        "an environment variable that holds the password"),
    key("zookeeper.auth.second_password", Secret, Unset, NeedsRestart, "a further password, during a rotation"),
    key("zookeeper.auth.second_password_file", SecretFile, Unset, NeedsRestart, "a file that holds it"),
    key("zookeeper.auth.second_password_env", SecretEnv, Unset, NeedsRestart, "an environment variable that holds it"),
    key("zookeeper.auth.readers", Readers, Fixed("world"), NeedsRestart, "who may read topology, agents and history"),
    key("zookeeper.tls.ca_file", FILE, Unset, NeedsRestart, "the CA bundle; enables TLS"),
    key("zookeeper.tls.cert_file", FILE, Unset, NeedsRestart, "the agent's certificate"),
    key("zookeeper.tls.key_file", FILE, Unset, NeedsRestart, "the certificate's private key"),

    key("mysql.socket", FILE, Detected("/run/mysqld/mysqld.sock, else /var/lib/mysql/mysql.sock"), NeedsRestart,
        "the socket of this host's server"),
    key("mysql.host", Text(rule::host), Unset, NeedsRestart, "the server's address, in place of a socket"),
    key("mysql.port", Integer(1, 65535), Detected("3306 where mysql.host is given"), NeedsRestart,
        "the server's port, with mysql.host"),
    key("mysql.user", Text(rule::user), Required, NeedsRestart, "the agent's account, the same on all servers"),
    key("mysql.password", Secret, Unset, NeedsRestart, "the password"),
    key("mysql.password_file", SecretFile, Unset, NeedsRestart, "a file that holds the password"),
    key("mysql.password_env", SecretEnv, Unset, NeedsRestart, "an environment variable that holds the password"),
    key("mysql.admin", Address, Unset, NeedsRestart, "host:port of the server's admin_address"),
    key("mysql.tls.ca_file", FILE, Unset, NeedsRestart, "the CA bundle; enables TLS"),
    key("mysql.tls.cert_file", FILE, Unset, NeedsRestart, "the agent's certificate"),
    key("mysql.tls.key_file", FILE, Unset, NeedsRestart, "the certificate's private key"),
    key("mysql.tls.extra_names", Texts, Unset, Applied, "further names in the certificates that init and rotate issue"),
    key("mysql.advertise", Address, Required, NeedsRestart,
        "the host:port at which replicas and clients reach this server"),
    key("mysql.replication.user", Text(rule::user), Required, NeedsRestart, "this server's replication account"),
    key("mysql.replication.password", Secret, Unset, NeedsRestart, "the password"),
    key("mysql.replication.password_file", SecretFile, Unset, NeedsRestart, "a file that holds the password"),
    key("mysql.replication.password_env", SecretEnv, Unset, NeedsRestart,
        "an environment variable that holds the password"),
    key("mysql.replication.tls", Flag, Unset, NeedsRestart, "whether replicas connect with TLS"),
    key("mysql.service_unit", Text(rule::unit), Unset, NeedsRestart, "mysqld's systemd unit"),

    key("heartbeat.interval", Duration(50, 5 * MINUTE), Fixed("1s"), NeedsRestart, "the time between probes"),
    key("heartbeat.timeout", Duration(50, 5 * MINUTE), Fixed("1s"), NeedsRestart, "the probe timeout"),
    key("heartbeat.retries", Integer(0, 100), Fixed("3"), NeedsRestart, "extra probes before the server counts as failed"),
    key("heartbeat.retry_interval", Duration(0, MINUTE), Fixed("300ms"), NeedsRestart, "the time between retries"),
    key("heartbeat.stall_timeout", Duration(50, HOUR), Fixed("30s"), NeedsRestart, "time allowed without progress"),
    key("heartbeat.exit_grace", Duration(0, HOUR), Fixed("0s"), NeedsRestart,
        "how long to wait for an exited mysqld to restart"),
    key("heartbeat.recover_after", Integer(1, 1000), Fixed("3"), NeedsRestart,
        "successes in a row before a failed server is healthy"),
    key("heartbeat.schema", Text(rule::schema), Fixed("mysql_ha"), NeedsRestart, "the schema of the heartbeat table"),

    key("failover.mode", Choice(&["automatic", "manual", "observe"]), Fixed("automatic"), NeedsRestart,
        "whether to fail over automatically, wait for promote or only observe"),
    key("failover.durability", Choice(&["lossless", "async"]), Required, Applied,
        "lossless or async; async can lose acknowledged writes"),
    key("failover.sync_replicas", Integer(1, 65535), Fixed("1"), Applied,
        "acknowledgements a commit waits for in lossless"),
    key("failover.priority", Integer(0, 10_000), Fixed("100"), Applied,
        "the highest wins among equally advanced replicas; 0 prevents promotion"),
    key("failover.max_lag", Duration(0, 24 * HOUR), Fixed("30s"), Applied,
        "in async, the lag above which a replica is not promoted automatically"),
    key("failover.cooldown", Duration(0, 24 * HOUR), Fixed("60s"), NeedsRestart,
        "the minimum time between automatic failovers"),
    key("failover.catch_up_timeout", Duration(1000, 24 * HOUR), Fixed("60s"), Applied,
        "how long a candidate may take to apply its relay log"),
    key("failover.failsafe", Flag, Fixed("true"), NeedsRestart,
        "stay writable during a ZooKeeper outage while replicas acknowledge"),
    key("failover.fast_takeover", Flag, Fixed("false"), NeedsRestart,
        "in lossless, replace an unreachable primary without waiting for its lease to expire"),
    key("failover.accepted_differences", Texts, Unset, Applied,
        "variables, plugins and components that may differ between members without a warning"),

    key("replica.sync", Flag, Fixed("true"), Applied,
        "whether this server may acknowledge commits, vote and be promoted automatically"),
    key("replica.source", Text(rule::name), Unset, Applied, "the member to replicate from instead of the primary"),

    key("switchover.drain_timeout", Duration(0, 5 * MINUTE), Fixed("1s"), Applied,
        "how long a switchover waits for open transactions; 0 does not wait"),

    key("degrade.check_period", Duration(0, HOUR), Fixed("2s"), Applied,
        "a period without an acknowledged heartbeat is one failure; 0 means twice heartbeat.interval"),
    key("degrade.allow_times", Integer(0, 1_000_000), Fixed("10"), Applied,
        "failures in a row before lossless degrades; 0 is never"),

    key("fencing.budget", Duration(50, 5 * MINUTE), Fixed("1s"), NeedsRestart,
        "the time reserved for fencing before the lease expires"),
    key("fencing.kill_connections", Flag, Fixed("true"), Applied, "disconnect clients when the server becomes read-only"),
    key("fencing.spare_users", Texts, Unset, NeedsRestart,
        "accounts that stay connected, unless they block the fence or it needs offline_mode"),
    key("fencing.command", Command, Unset, NeedsRestart,
        "a command that kills mysqld; SIGKILL follows if mysqld is still running"),
    key("fencing.mysqld_pid_file", FILE, Unset, NeedsRestart,
        "mysqld's pid file, if the process cannot be found through the socket"),

    key("rejoin.policy", Choice(&["auto", "clone", "manual"]), Fixed("auto"), NeedsRestart,
        "how a returning server rejoins"),
    key("rejoin.rewind", Flag, Fixed("true"), NeedsRestart,
        "let prestart roll back a crashed primary's unacknowledged transactions"),

    key("hooks.pre_promote", Command, Unset, Applied, "runs before a promotion; failure vetoes it"),
    key("hooks.post_promote", Command, Unset, Applied, "runs on the new primary"),
    key("hooks.pre_demote", Command, Unset, Applied, "runs on the primary before a switchover; failure vetoes it"),
    key("hooks.switchover_aborted", Command, Unset, Applied, "undoes pre_demote if the switchover does not complete"),
    key("hooks.post_demote", Command, Unset, Applied, "runs on the old primary"),
    key("hooks.fenced", Command, Unset, Applied, "runs after the server was fenced"),
    key("hooks.failover_failed", Command, Unset, Applied, "runs if no replica takes over"),
    key("hooks.timeout", Duration(100, HOUR), Fixed("10s"), Applied, "the hook timeout"),

    key("http.listen", AddressOrOff, Fixed("127.0.0.1:8008"), Applied,
        "the address for health checks and metrics, or off"),
    key("http.allowed_hosts", Texts, Unset, Applied, "further Host names that may read data over loopback"),

    key("route.writes", Listen, Fixed("127.0.0.1:6446"), NeedsRestart,
        "the listener for connections to the primary, or off"),
    key("route.reads", Listen, Fixed("127.0.0.1:6447"), NeedsRestart, "the listener for connections to replicas, or off"),
    key("route.wait", Duration(0, HOUR), Fixed("30s"), NeedsRestart,
        "how long a new connection is held while no server is available"),
    key("route.max_lag", Duration(1, 24 * HOUR), Unset, NeedsRestart,
        "the lag above which a replica gets no new connections"),
    key("route.drain", Duration(0, HOUR), Fixed("5s"), NeedsRestart,
        "how long statements may run after a server becomes read-only; at most 5s with fencing.kill_connections"),
    key("route.max_connections", Integer(1, 1_000_000), Fixed("5000"), NeedsRestart, "the router's connection limit"),
    key("route.http", AddressOrOff, Fixed("127.0.0.1:8009"), NeedsRestart,
        "the address for the router's status, metrics and events, or off"),
    key("route.proxy_protocol", Flag, Fixed("false"), NeedsRestart, "send PROXY protocol v2 headers"),
    key("route.state_dir", FILE, Fixed("/var/lib/mysql-ha-route"), NeedsRestart,
        "caches the topology for a start without ZooKeeper"),

    key("rotation.id", Text(rule::name), Unset, Applied, "the last rotation of secrets; written by rotate"),
    key("rotation.stage", Choice(&["prepared", "switching", "finished"]), Unset, Applied,
        "this host's progress in it; written by rotate"),

    key(TAGS, Text(rule::any), Unset, Applied, "free text, shown in status"),
    key("state_dir", FILE, Fixed("/var/lib/mysql-ha-agent"), NeedsRestart, "the directory for persistent state"),
    key("run_dir", FILE, Fixed("/run/mysql-ha-agent"), NeedsRestart, "the directory for the lease file"),
    key("log.level", Choice(&["error", "warn", "info", "debug", "trace"]), Fixed("info"), NeedsRestart, "the log level"),
];

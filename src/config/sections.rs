//! The configuration: one struct for each section of the file.
//!
//! A field is a key, and its attribute gives the default and the valid values. Parsing, suggestions, `config show` and
//! the tests of the documentation all follow from that. Required keys default to a placeholder, and `validate` lists
//! them. `reload` lists the reloadable ones.
//!
//! A `#[serde(skip)]` field is not a key. [`Config::combine_keys`] fills the public ones, and the passwords.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::address::HostPort;
use super::secret::{FORMS, Secret};
use super::value::{self, Integer, LogLevel, Millis, OrOff};
pub(crate) use super::value::{CommandLine, Listen, Readers};
use super::{defaults, rule};
pub(crate) use crate::model::records::Mode;
use crate::model::records::{DurabilityMode, Rotation, Stage};
pub(crate) use crate::model::rejoin::Policy as RejoinPolicy;

const MINUTE: u64 = 60_000;
const FIVE_MINUTES: u64 = 5 * MINUTE;
const TEN_MINUTES: u64 = 10 * MINUTE;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// A validated configuration. The fields mirror `agent.yaml.example`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Config {
    /// The replica set's name.
    #[serde(default, deserialize_with = "rule::cluster")]
    pub cluster: String,
    /// This agent's name, unique within the cluster.
    #[serde(default, deserialize_with = "rule::name")]
    pub name: String,
    /// The availability zone or data centre.
    #[serde(default, deserialize_with = "rule::any")]
    pub zone: Option<String>,
    #[serde(default = "defaults::section")]
    pub zookeeper: ZooKeeper,
    #[serde(default)]
    pub mysql: Mysql,
    #[serde(default = "defaults::section")]
    pub heartbeat: Heartbeat,
    #[serde(default = "defaults::section")]
    pub failover: Failover,
    #[serde(default = "defaults::section")]
    pub replica: Replica,
    #[serde(default = "defaults::section")]
    pub switchover: Switchover,
    #[serde(default = "defaults::section")]
    pub flow_control: FlowControl,
    #[serde(default = "defaults::section")]
    pub degrade: Degrade,
    #[serde(default = "defaults::section")]
    pub fencing: Fencing,
    #[serde(default = "defaults::section")]
    pub rejoin: Rejoin,
    #[serde(default = "defaults::section")]
    pub hooks: Hooks,
    #[serde(default = "defaults::section")]
    pub http: Http,
    #[serde(default = "defaults::section")]
    pub route: Route,
    #[serde(default, rename = "rotation")]
    pub(super) rotation_keys: RotationKeys,
    /// This host's progress in the last rotation of secrets.
    #[serde(skip)]
    pub rotation: Option<Rotation>,
    #[serde(default, deserialize_with = "rule::tags")]
    pub tags: BTreeMap<String, String>,
    /// The directory for persistent state.
    #[serde(default = "defaults::state_dir", deserialize_with = "rule::path")]
    pub state_dir: PathBuf,
    /// The directory of the lease file shared with the guard.
    #[serde(default = "defaults::run_dir", deserialize_with = "rule::path")]
    pub run_dir: PathBuf,
    #[serde(default = "defaults::section")]
    pub log: Log,
    /// The passwords by the key that gives them, such as `mysql.password_file`.
    #[serde(skip)]
    pub(super) secrets: BTreeMap<String, Secret>,
    /// The omitted keys whose default is detected. It can vary, because a socket exists only while mysqld runs. A
    /// reload must not report that as a change.
    #[serde(skip)]
    pub(super) detected: BTreeSet<String>,
}

impl Config {
    /// Fills the fields that combine several keys, or that the file nests differently.
    pub(super) fn combine_keys(&mut self) {
        let Self { zookeeper, mysql, secrets, rotation_keys, rotation, .. } = self;
        let secret = |key: &str| FORMS.iter().find_map(|form| secrets.get(&format!("{key}{form}")).cloned());
        zookeeper.auth = zookeeper.auth_keys.user.clone().map(|user| Auth {
            user,
            password: secret("zookeeper.auth.password").unwrap_or_default(),
            second_password: secret("zookeeper.auth.second_password"),
        });
        zookeeper.readers = zookeeper.auth_keys.readers.clone();
        zookeeper.tls = zookeeper.tls_keys.combine();
        mysql.endpoint = match mysql.host.clone().zip(mysql.port) {
            Some((host, port)) => Endpoint::Tcp(HostPort { host, port }),
            None => Endpoint::Socket(mysql.socket.clone().unwrap_or_default()),
        };
        mysql.password = secret("mysql.password").unwrap_or_default();
        mysql.replication.password = secret("mysql.replication.password").unwrap_or_default();
        mysql.tls = mysql.tls_keys.files.combine();
        mysql.extra_names = mysql.tls_keys.extra_names.clone();
        let stage = rotation_keys.stage.unwrap_or(Stage::Finished);
        *rotation = rotation_keys.id.clone().map(|id| Rotation { id, stage });
    }
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RotationKeys {
    #[serde(deserialize_with = "rule::name")]
    id: Option<String>,
    #[serde(deserialize_with = "rule::stage")]
    stage: Option<Stage>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ZooKeeper {
    /// The ZooKeeper servers. Not empty, and without duplicates.
    #[serde(default, deserialize_with = "value::hosts")]
    pub hosts: Vec<HostPort>,
    /// The parent node of all clusters. Has no trailing slash unless it is `/`.
    #[serde(default = "defaults::root", deserialize_with = "rule::root")]
    pub root: String,
    /// The requested lease TTL. All calculations use the value that ZooKeeper granted.
    #[serde(default = "defaults::secs::<10>", with = "Millis::<1000, TEN_MINUTES>")]
    pub session_timeout: Duration,
    /// The time between lease renewals.
    #[serde(default = "defaults::secs::<1>", with = "Millis::<50, FIVE_MINUTES>")]
    pub renew_interval: Duration,
    /// The request timeout, after which another ZooKeeper server is tried.
    #[serde(default = "defaults::millis::<1200>", with = "Millis::<50, FIVE_MINUTES>")]
    pub op_timeout: Duration,
    #[serde(default, rename = "auth")]
    pub(super) auth_keys: AuthKeys,
    #[serde(default, rename = "tls")]
    tls_keys: TlsKeys,
    /// Digest authentication, if a user is set.
    #[serde(skip)]
    pub auth: Option<Auth>,
    /// Who may read `topology`, `agents` and `history`.
    #[serde(skip)]
    pub readers: Readers,
    /// TLS settings, if configured.
    #[serde(skip)]
    pub tls: Option<Tls>,
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AuthKeys {
    #[serde(deserialize_with = "rule::any")]
    pub(super) user: Option<String>,
    // These two only declare the keys. The values are in `Config::secrets`.
    #[serde(skip_deserializing)]
    password: (),
    #[serde(skip_deserializing)]
    second_password: (),
    readers: Readers,
}

/// `zookeeper.auth.user` and its password.
#[derive(Debug, Clone, PartialEq)]
pub struct Auth {
    /// The digest user.
    pub user: String,
    pub password: Secret,
    /// A further password. Sessions present both, and ACLs grant both the same.
    pub second_password: Option<Secret>,
}

impl Auth {
    /// Returns the password, and the second one if it is set.
    pub fn passwords(&self) -> impl Iterator<Item = &Secret> {
        std::iter::once(&self.password).chain(&self.second_password)
    }
}

/// `zookeeper.tls.*` and `mysql.tls.*`. Paths are absolute, but the files may not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// The only CAs trusted to sign server certificates.
    pub ca_file: PathBuf,
    /// The client certificate and its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct TlsKeys {
    #[serde(deserialize_with = "rule::path")]
    pub(super) ca_file: Option<PathBuf>,
    #[serde(deserialize_with = "rule::path")]
    cert_file: Option<PathBuf>,
    #[serde(deserialize_with = "rule::path")]
    key_file: Option<PathBuf>,
}

impl TlsKeys {
    fn combine(&self) -> Option<Tls> {
        Some(Tls { ca_file: self.ca_file.clone()?, identity: self.cert_file.clone().zip(self.key_file.clone()) })
    }
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Mysql {
    #[serde(deserialize_with = "rule::path")]
    pub(super) socket: Option<PathBuf>,
    #[serde(deserialize_with = "rule::host")]
    host: Option<String>,
    #[serde(with = "Integer::<1, 65535>")]
    pub(super) port: Option<u16>,
    /// How the agent reaches its own server.
    #[serde(skip)]
    pub endpoint: Endpoint,
    /// The agent's account, the same on all servers.
    #[serde(deserialize_with = "rule::user")]
    pub user: String,
    #[serde(skip_deserializing)]
    pub password: Secret,
    /// The server's `admin_address`, for when its connections are exhausted.
    pub admin: Option<HostPort>,
    #[serde(rename = "tls")]
    pub(super) tls_keys: MysqlTlsKeys,
    /// TLS settings for TCP connections, if configured.
    #[serde(skip)]
    pub tls: Option<Tls>,
    /// Further names in the certificates that `init` and `rotate` issue.
    #[serde(skip)]
    pub extra_names: Vec<String>,
    /// Where replicas and clients reach this server.
    pub advertise: HostPort,
    /// The account with which this server replicates.
    pub replication: Replication,
    /// mysqld's systemd unit, for restarts that a repair needs.
    #[serde(deserialize_with = "rule::unit")]
    pub service_unit: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct MysqlTlsKeys {
    #[serde(flatten)]
    pub(super) files: TlsKeys,
    #[serde(deserialize_with = "value::texts")]
    pub(super) extra_names: Vec<String>,
}

/// How the agent reaches its own server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    /// `mysql.socket`, or the detected socket. It also identifies the mysqld process to monitor.
    Socket(PathBuf),
    /// `mysql.host` and `mysql.port`.
    Tcp(HostPort),
}

impl Default for Endpoint {
    fn default() -> Self {
        Self::Socket(PathBuf::new())
    }
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Replication {
    #[serde(deserialize_with = "rule::user")]
    pub user: String,
    /// Its password, of at most 32 characters.
    #[serde(skip_deserializing)]
    pub password: Secret,
    /// Whether replicas connect with TLS. `None` keeps each channel's own setting.
    #[serde(deserialize_with = "value::flag")]
    pub tls: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The time between probes.
    #[serde(default = "defaults::secs::<1>", with = "Millis::<50, FIVE_MINUTES>")]
    pub interval: Duration,
    #[serde(default = "defaults::secs::<1>", with = "Millis::<50, FIVE_MINUTES>")]
    pub timeout: Duration,
    /// Extra probes before a running mysqld counts as failed.
    #[serde(default = "defaults::number::<_, 3>", with = "Integer::<0, 100>")]
    pub retries: u32,
    /// The time between retries.
    #[serde(default = "defaults::millis::<300>", with = "Millis::<0, MINUTE>")]
    pub retry_interval: Duration,
    /// How long a server may answer without making progress.
    #[serde(default = "defaults::secs::<30>", with = "Millis::<50, HOUR>")]
    pub stall_timeout: Duration,
    /// How long to wait for an exited mysqld to restart.
    #[serde(default, with = "Millis::<0, HOUR>")]
    pub exit_grace: Duration,
    /// Successes in a row before a failed server counts as healthy, at least 1.
    #[serde(default = "defaults::number::<_, 3>", with = "Integer::<1, 1000>")]
    pub recover_after: u32,
    /// The schema of the `heartbeat` table. Safe to use unquoted.
    #[serde(default = "defaults::schema", deserialize_with = "rule::schema")]
    pub schema: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// What the agent does automatically.
    #[serde(default, deserialize_with = "rule::mode")]
    pub mode: Mode,
    /// The requested mode. The effective mode is the one in `topology`.
    #[serde(default = "defaults::durability", deserialize_with = "rule::durability")]
    pub durability: DurabilityMode,
    /// Acknowledgements a commit waits for in `lossless`, at least 1.
    #[serde(default = "defaults::number::<_, 1>", with = "Integer::<1, 65535>")]
    pub sync_replicas: u32,
    /// The highest priority wins among equally advanced replicas. 0 prevents promotion.
    #[serde(default = "defaults::number::<_, 100>", with = "Integer::<0, 10_000>")]
    pub priority: u32,
    /// `async`: a replica further behind is not promoted automatically.
    #[serde(default = "defaults::secs::<30>", with = "Millis::<0, DAY>")]
    pub max_lag: Duration,
    /// The minimum time between automatic failovers.
    #[serde(default = "defaults::secs::<60>", with = "Millis::<0, DAY>")]
    pub cooldown: Duration,
    /// How long a candidate may take to apply its relay log.
    #[serde(default = "defaults::secs::<60>", with = "Millis::<1000, DAY>")]
    pub catch_up_timeout: Duration,
    /// Stay writable during a ZooKeeper outage while replicas acknowledge.
    #[serde(default = "defaults::yes", deserialize_with = "value::flag")]
    pub failsafe: bool,
    /// Replace an unreachable primary without waiting for its lease to expire.
    #[serde(default, deserialize_with = "value::flag")]
    pub fast_takeover: bool,
    /// Patterns for the settings that may differ between members without a warning.
    #[serde(default, deserialize_with = "value::texts")]
    pub accepted_differences: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switchover {
    /// How long to wait for open transactions before writes are disabled.
    #[serde(default = "defaults::secs::<1>", with = "Millis::<0, FIVE_MINUTES>")]
    pub drain_timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowControl {
    /// The primary slows its commits to keep the best candidate's catch-up within this time. `None` turns that off.
    #[serde(default, with = "Millis::<1000, HOUR>")]
    pub max_catch_up: Option<Duration>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Degrade {
    /// The period of the semi-sync check. Zero means twice `heartbeat.interval`.
    #[serde(default = "defaults::secs::<2>", with = "Millis::<0, HOUR>")]
    pub check_period: Duration,
    /// Consecutive failures before `lossless` degrades, and successes before it is restored. 0 means never.
    #[serde(default = "defaults::number::<_, 10>", with = "Integer::<0, 1_000_000>")]
    pub allow_times: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fencing {
    /// The time reserved for fencing before the lease expires.
    #[serde(default = "defaults::secs::<1>", with = "Millis::<50, FIVE_MINUTES>")]
    pub budget: Duration,
    /// Disconnect clients when the server becomes read-only.
    #[serde(default = "defaults::yes", deserialize_with = "value::flag")]
    pub kill_connections: bool,
    /// Accounts that stay connected unless they block the fence.
    #[serde(default, deserialize_with = "value::texts")]
    pub spare_users: Vec<String>,
    /// Runs before SIGKILL, which follows if mysqld is still running.
    pub command: Option<CommandLine>,
    /// Identifies mysqld if its process cannot be found through the socket.
    #[serde(default, deserialize_with = "rule::path")]
    pub mysqld_pid_file: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// Whether this server may acknowledge commits, vote and be promoted automatically.
    #[serde(default = "defaults::yes", deserialize_with = "value::flag")]
    pub sync: bool,
    /// The member to replicate from instead of the primary. Requires `sync` to be false.
    #[serde(default, deserialize_with = "rule::name")]
    pub source: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejoin {
    /// How a returning server rejoins.
    #[serde(default, deserialize_with = "rule::policy")]
    pub policy: RejoinPolicy,
    /// Whether `prestart` may roll back unacknowledged transactions.
    #[serde(default = "defaults::yes", deserialize_with = "value::flag")]
    pub rewind: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hooks {
    /// Runs before a promotion, and vetoes it by failing.
    pub pre_promote: Option<CommandLine>,
    /// Runs after a promotion.
    pub post_promote: Option<CommandLine>,
    /// Runs on the primary before a switchover, and vetoes it by failing.
    pub pre_demote: Option<CommandLine>,
    /// Runs after `pre_demote` if the switchover does not complete.
    pub switchover_aborted: Option<CommandLine>,
    /// Runs after a primary is demoted.
    pub post_demote: Option<CommandLine>,
    /// Runs after the server is fenced.
    pub fenced: Option<CommandLine>,
    /// Runs if no candidate could be promoted.
    pub failover_failed: Option<CommandLine>,
    /// The timeout for each hook.
    #[serde(default = "defaults::secs::<10>", with = "Millis::<100, HOUR>")]
    pub timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Http {
    /// The listen address, or `None` for `off`.
    #[serde(default = "defaults::loopback::<8008>", with = "OrOff")]
    pub listen: Option<HostPort>,
    /// Further `Host` names that may read data over loopback.
    #[serde(default, deserialize_with = "value::texts")]
    pub allowed_hosts: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The listener for read-write connections, or `None` for `off`.
    #[serde(default = "defaults::listener::<6446>", with = "OrOff")]
    pub writes: Option<Listen>,
    /// The listener for read-only connections, or `None` for `off`.
    #[serde(default = "defaults::listener::<6447>", with = "OrOff")]
    pub reads: Option<Listen>,
    /// How long a new connection is held while there is no server for it.
    #[serde(default = "defaults::secs::<30>", with = "Millis::<0, HOUR>")]
    pub wait: Duration,
    /// The lag above which a replica gets no new connections.
    #[serde(default, with = "Millis::<1, DAY>")]
    pub max_lag: Option<Duration>,
    /// How long statements may keep running after a server becomes read-only.
    #[serde(default = "defaults::secs::<5>", with = "Millis::<0, HOUR>")]
    pub drain: Duration,
    /// The maximum number of concurrent connections.
    #[serde(default = "defaults::number::<_, 5000>", with = "Integer::<1, 1_000_000>")]
    pub max_connections: usize,
    /// The router's HTTP address, or `None` for `off`.
    #[serde(default = "defaults::loopback::<8009>", with = "OrOff")]
    pub http: Option<HostPort>,
    /// Whether to send client addresses with the PROXY protocol.
    #[serde(default, deserialize_with = "value::flag")]
    pub proxy_protocol: bool,
    /// The directory for the router's persistent state.
    #[serde(default = "defaults::router_state_dir", deserialize_with = "rule::path")]
    pub state_dir: PathBuf,
    /// Whether sessions move to the next server in a switchover.
    #[serde(default, deserialize_with = "value::flag")]
    pub keep_sessions: bool,
    /// The certificate that clients see with `keep_sessions`.
    #[serde(default)]
    pub tls: RouteTls,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteTls {
    #[serde(deserialize_with = "rule::path")]
    pub cert_file: Option<PathBuf>,
    #[serde(deserialize_with = "rule::path")]
    pub key_file: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Log {
    /// The minimum severity to log.
    #[serde(default = "defaults::log_level", with = "LogLevel")]
    pub level: tracing::Level,
}

//! The validated configuration: one struct for each section of the file, in plain types.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::address::HostPort;
use super::reader::Values;
use super::secret::Secret;
pub(crate) use crate::model::records::Mode;
use crate::model::records::{DurabilityMode, Rotation};

/// A validated configuration. The fields mirror `agent.yaml.example`.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// The replica set's name.
    pub cluster: String,
    /// This agent's name, unique within the cluster.
    pub name: String,
    /// The availability zone or data centre.
    pub zone: Option<String>,
    pub zookeeper: ZooKeeper,
    pub mysql: Mysql,
    pub heartbeat: Heartbeat,
    pub failover: Failover,
    pub replica: Replica,
    pub switchover: Switchover,
    pub degrade: Degrade,
    pub fencing: Fencing,
    pub rejoin: Rejoin,
    pub hooks: Hooks,
    pub http: Http,
    pub route: Route,
    /// This host's progress in the last rotation of secrets.
    pub rotation: Option<Rotation>,
    pub tags: Tags,
    /// The directory for persistent state.
    pub state_dir: PathBuf,
    /// The directory of the lease file shared with the guard.
    pub run_dir: PathBuf,
    pub log: Log,
    /// The same values by key, for `config show` and reloads.
    pub(super) values: Values,
}

/// The router's configuration. The router can run on hosts without MySQL, so the agent's keys are optional.
#[derive(Debug, Clone, PartialEq)]
pub struct Router {
    /// The replica set's name.
    pub cluster: String,
    /// The host's name, for the log.
    pub name: String,
    pub zookeeper: ZooKeeper,
    pub route: Route,
    /// `http.allowed_hosts`.
    pub allowed_hosts: Vec<String>,
    pub log: Log,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ZooKeeper {
    /// The ZooKeeper servers. Not empty, and without duplicates.
    pub hosts: Vec<HostPort>,
    /// The parent node of all clusters. Has no trailing slash unless it is `/`.
    pub root: String,
    /// The requested lease TTL. All calculations use the value that ZooKeeper granted.
    pub session_timeout: Duration,
    /// The time between lease renewals.
    pub renew_interval: Duration,
    /// The request timeout, after which another ZooKeeper server is tried.
    pub op_timeout: Duration,
    /// Digest authentication, if a user is set.
    pub auth: Option<Auth>,
    /// Who may read `topology`, `agents` and `history`.
    pub readers: Readers,
    /// TLS settings, if configured.
    pub tls: Option<Tls>,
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

/// `zookeeper.auth.readers`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readers {
    /// Everybody.
    World,
    /// These digest identities, `user:base64`.
    Digests(Vec<String>),
}

/// `zookeeper.tls.*` and `mysql.tls.*`. Paths are absolute, but the files may not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// The only CAs trusted to sign server certificates.
    pub ca_file: PathBuf,
    /// The client certificate and its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Mysql {
    /// How the agent reaches its own server.
    pub endpoint: Endpoint,
    /// The agent's account, the same on all servers.
    pub user: String,
    pub password: Secret,
    /// The server's `admin_address`, for when its connections are exhausted.
    pub admin: Option<HostPort>,
    /// TLS settings for TCP connections, if configured.
    pub tls: Option<Tls>,
    /// Further names in the certificates that `init` and `rotate` issue.
    pub extra_names: Vec<String>,
    /// Where replicas and clients reach this server.
    pub advertise: HostPort,
    /// The account with which this server replicates.
    pub replication: Replication,
    /// mysqld's systemd unit, for restarts that a repair needs.
    pub service_unit: Option<String>,
}

/// How the agent reaches its own server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    /// `mysql.socket`, or the detected socket. It also identifies the mysqld process to monitor.
    Socket(PathBuf),
    /// `mysql.host` and `mysql.port`.
    Tcp(HostPort),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Replication {
    pub user: String,
    /// Its password, of at most 32 characters.
    pub password: Secret,
    /// Whether replicas connect with TLS. `None` keeps each channel's own setting.
    pub tls: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The time between probes.
    pub interval: Duration,
    pub timeout: Duration,
    /// Extra probes before a running mysqld counts as failed.
    pub retries: u32,
    /// The time between retries.
    pub retry_interval: Duration,
    /// How long a server may answer without making progress.
    pub stall_timeout: Duration,
    /// How long to wait for an exited mysqld to restart.
    pub exit_grace: Duration,
    /// Successes in a row before a failed server counts as healthy, at least 1.
    pub recover_after: u32,
    /// The schema of the `heartbeat` table. Safe to use unquoted.
    pub schema: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failover {
    /// What the agent does automatically.
    pub mode: Mode,
    /// The requested mode. The effective mode is the one in `topology`.
    pub durability: DurabilityMode,
    /// Acknowledgements a commit waits for in `lossless`, at least 1.
    pub sync_replicas: u32,
    /// The highest priority wins among equally advanced replicas. 0 prevents promotion.
    pub priority: u32,
    /// `async`: a replica further behind is not promoted automatically.
    pub max_lag: Duration,
    /// The minimum time between automatic failovers.
    pub cooldown: Duration,
    /// How long a candidate may take to apply its relay log.
    pub catch_up_timeout: Duration,
    /// Stay writable during a ZooKeeper outage while replicas acknowledge.
    pub failsafe: bool,
    /// Replace an unreachable primary without waiting for its lease to expire.
    pub fast_takeover: bool,
    /// Patterns for the settings that may differ between members without a warning.
    pub accepted_differences: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Switchover {
    /// How long to wait for open transactions before writes are disabled.
    pub drain_timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Degrade {
    /// The period of the semi-sync check. `None` (`0` in the file) means twice `heartbeat.interval`.
    pub check_period: Option<Duration>,
    /// Consecutive failures before `lossless` degrades, and successes before it is restored. `None` (`0`) means never.
    pub allow_times: Option<u32>,
}

/// A program with its arguments, run without a shell. Never empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandLine(pub Vec<String>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fencing {
    /// The time reserved for fencing before the lease expires.
    pub budget: Duration,
    /// Disconnect clients when the server becomes read-only.
    pub kill_connections: bool,
    /// Accounts that stay connected unless they block the fence.
    pub spare_users: Vec<String>,
    /// Runs before SIGKILL, which follows if mysqld is still running.
    pub command: Option<CommandLine>,
    /// Identifies mysqld if its process cannot be found through the socket.
    pub mysqld_pid_file: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    /// Whether this server may acknowledge commits, vote and be promoted automatically.
    pub sync: bool,
    /// The member to replicate from instead of the primary. Requires `sync` to be false.
    pub source: Option<String>,
}

pub(crate) use crate::model::rejoin::Policy as RejoinPolicy;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejoin {
    /// How a returning server rejoins.
    pub policy: RejoinPolicy,
    /// Whether `prestart` may roll back unacknowledged transactions.
    pub rewind: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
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
    pub timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Http {
    /// The listen address, or `None` for `off`.
    pub listen: Option<HostPort>,
    /// Further `Host` names that may read data over loopback.
    pub allowed_hosts: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The listener for read-write connections, or `None` for `off`.
    pub writes: Option<Listen>,
    /// The listener for read-only connections, or `None` for `off`.
    pub reads: Option<Listen>,
    /// How long a new connection is held while there is no server for it.
    pub wait: Duration,
    /// The lag above which a replica gets no new connections.
    pub max_lag: Option<Duration>,
    /// How long statements may keep running after a server becomes read-only.
    pub drain: Duration,
    /// The maximum number of concurrent connections.
    pub max_connections: usize,
    /// The router's HTTP address, or `None` for `off`.
    pub http: Option<HostPort>,
    /// Whether to send client addresses with the PROXY protocol.
    pub proxy_protocol: bool,
    /// The directory for the router's persistent state.
    pub state_dir: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listen {
    Tcp(HostPort),
    Socket(PathBuf),
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Socket(path) => path.display().fmt(f),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Log {
    /// The minimum severity to log.
    pub level: tracing::Level,
}

/// `tags.*` by name.
pub(crate) type Tags = BTreeMap<String, String>;

//! The configuration: one struct for each section of the file.
//!
//! A field is a key. `#[default]` gives its default, and `#[serde]` names the rule for its values. Parsing,
//! suggestions, `config show` and the tests of the documentation all follow from that.
//!
//! `validate` lists the required keys, whose defaults are placeholders, and fills in the passwords. `reload` lists the
//! reloadable keys.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

use super::address::HostPort;
use super::rule;
use super::secret::Secret;
use super::value::{self, Integer, LogLevel, Millis, OrOff};
pub(crate) use super::value::{CommandLine, Listen, Readers};
pub(crate) use mysql_ha_core::model::records::Mode;
use mysql_ha_core::model::records::{DurabilityMode, Rotation, Stage};
pub(crate) use mysql_ha_core::model::rejoin::Policy as RejoinPolicy;

// Limits for durations, in milliseconds.
const MINUTE: u64 = 60_000;
const FIVE_MINUTES: u64 = 5 * MINUTE;
const TEN_MINUTES: u64 = 10 * MINUTE;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
const YEAR: u64 = 365 * DAY;

/// A validated configuration. The fields mirror `agent.yaml.example`.
#[derive(Debug, Clone, PartialEq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// The replica set's name.
    #[serde(deserialize_with = "rule::cluster")]
    pub cluster: String,
    /// This agent's name, unique within the cluster.
    #[serde(deserialize_with = "rule::name")]
    pub name: String,
    /// The availability zone or data centre.
    #[serde(deserialize_with = "rule::any")]
    pub zone: Option<String>,
    pub zookeeper: ZooKeeper,
    pub mysql: Mysql,
    pub heartbeat: Heartbeat,
    pub failover: Failover,
    pub replica: Replica,
    pub switchover: Switchover,
    pub flow_control: FlowControl,
    pub degrade: Degrade,
    pub fencing: Fencing,
    pub rejoin: Rejoin,
    pub verify: Verify,
    pub hooks: Hooks,
    pub http: Http,
    pub route: Route,
    pub(super) rotation: RotationKeys,
    #[serde(deserialize_with = "rule::tags")]
    pub tags: BTreeMap<String, String>,
    /// The directory for persistent state.
    #[default("/var/lib/mysql-ha-agent")]
    #[serde(deserialize_with = "rule::path")]
    pub state_dir: PathBuf,
    /// The key of the saved data that is encrypted. It is outside `state_dir`, so that a copy of that reveals nothing.
    #[default("/var/lib/mysql-ha-keys/archive.key")]
    #[serde(deserialize_with = "rule::path")]
    pub archive_key_file: PathBuf,
    /// The directory of the lease file shared with the guard.
    #[default("/run/mysql-ha-agent")]
    #[serde(deserialize_with = "rule::path")]
    pub run_dir: PathBuf,
    pub log: Log,
    /// The omitted keys whose default is detected. It can vary, because a socket exists only while mysqld runs. A
    /// reload must not report that as a change.
    #[serde(skip)]
    pub(super) detected: BTreeSet<String>,
}

impl Config {
    /// Returns this host's progress in the last rotation of secrets, or `None` if the file records no rotation.
    pub fn rotation(&self) -> Option<Rotation> {
        Some(Rotation {
            id: self.rotation.id.clone()?,
            stage: self.rotation.stage.unwrap_or(Stage::Finished),
        })
    }

    /// Returns the passwords by the key that gives them, such as `mysql.password_file`.
    pub(super) fn secrets(&self) -> BTreeMap<String, &Secret> {
        let all = [
            ("zookeeper.auth.password", Some(&self.zookeeper.auth.password)),
            (
                "zookeeper.auth.second_password",
                self.zookeeper.auth.second_password.as_ref(),
            ),
            ("mysql.password", Some(&self.mysql.password)),
            ("mysql.replication.password", Some(&self.mysql.replication.password)),
        ];

        let mut secrets = BTreeMap::new();
        for (field, secret) in all {
            if let Some(secret) = secret
                && let Some(key) = secret.key(field)
            {
                secrets.insert(key, secret);
            }
        }
        secrets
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

#[derive(Debug, Clone, PartialEq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct ZooKeeper {
    /// The ZooKeeper servers. Not empty, and without duplicates.
    #[serde(deserialize_with = "value::hosts")]
    pub hosts: Vec<HostPort>,
    /// The parent node of all clusters. Has no trailing slash unless it is `/`.
    #[default("/mysql-ha")]
    #[serde(deserialize_with = "rule::root")]
    pub root: String,
    /// The requested lease TTL. All calculations use the value that ZooKeeper granted. Validation shortens this
    /// default where it can, and the other timings with it.
    #[default(Duration::from_secs(10))]
    #[serde(with = "Millis::<1000, TEN_MINUTES>")]
    pub session_timeout: Duration,
    /// The time between lease renewals.
    #[default(Duration::from_secs(1))]
    #[serde(with = "Millis::<50, FIVE_MINUTES>")]
    pub renew_interval: Duration,
    /// The request timeout, after which another ZooKeeper server is tried.
    #[default(Duration::from_millis(1200))]
    #[serde(with = "Millis::<50, FIVE_MINUTES>")]
    pub op_timeout: Duration,
    pub(super) auth: Auth,
    tls: Tls,
    /// Whether the owner accepts connections without TLS.
    #[serde(deserialize_with = "value::flag")]
    pub clear_text: bool,
}

impl ZooKeeper {
    /// Returns the settings for digest authentication, if a user is set.
    pub fn auth(&self) -> Option<&Auth> {
        (!self.auth.user.is_empty()).then_some(&self.auth)
    }

    /// Returns the TLS settings, if a CA is set.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.if_enabled()
    }

    /// Replaces `zookeeper.tls.ca_file`.
    pub(crate) fn trust(&mut self, ca_file: PathBuf) {
        self.tls.ca_file = ca_file;
    }
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Auth {
    /// The digest user.
    #[serde(deserialize_with = "rule::any")]
    pub user: String,
    #[serde(skip_deserializing)]
    pub password: Secret,
    /// A further password. Sessions present both, and ACLs grant both the same.
    #[serde(skip_deserializing)]
    pub second_password: Option<Secret>,
    /// Who may read `topology`, `agents` and `history`.
    pub readers: Readers,
}

impl Auth {
    /// Returns the password, and the second one if it is set.
    pub fn passwords(&self) -> impl Iterator<Item = &Secret> {
        std::iter::once(&self.password).chain(&self.second_password)
    }
}

/// `zookeeper.tls.*` and `mysql.tls.*`. Paths are absolute, but the files may not exist.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Tls {
    /// The only CAs trusted to sign server certificates.
    #[serde(deserialize_with = "rule::path")]
    pub ca_file: PathBuf,
    #[serde(flatten)]
    pub identity: KeyPair,
}

impl Tls {
    /// Returns these settings if a CA is set, which is what enables TLS.
    fn if_enabled(&self) -> Option<&Self> {
        (!self.ca_file.as_os_str().is_empty()).then_some(self)
    }
}

/// A certificate and its private key. Either both are set, or neither.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyPair {
    #[serde(deserialize_with = "rule::path")]
    cert_file: Option<PathBuf>,
    #[serde(deserialize_with = "rule::path")]
    key_file: Option<PathBuf>,
}

impl KeyPair {
    /// Returns the certificate's file and the key's, if they are set.
    pub fn files(&self) -> Option<(PathBuf, PathBuf)> {
        self.cert_file.clone().zip(self.key_file.clone())
    }
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Mysql {
    /// The given or detected socket. `None` if the agent uses TCP.
    #[serde(deserialize_with = "rule::path")]
    pub socket: Option<PathBuf>,
    #[serde(deserialize_with = "rule::host")]
    host: Option<String>,
    #[serde(with = "Integer::<1, 65535>")]
    pub(super) port: Option<u16>,
    /// The agent's account, the same on all servers.
    #[serde(deserialize_with = "rule::user")]
    pub user: String,
    #[serde(skip_deserializing)]
    pub password: Secret,
    /// The server's `admin_address`, for when its connections are exhausted.
    pub admin: Option<HostPort>,
    pub tls: MysqlTls,
    /// Where replicas and clients reach this server.
    pub advertise: HostPort,
    /// The account with which this server replicates.
    pub replication: Replication,
    /// mysqld's systemd unit, for restarts that a repair needs.
    #[serde(deserialize_with = "rule::unit")]
    pub service_unit: Option<String>,
}

impl Mysql {
    /// Returns how the agent reaches its own server.
    pub fn endpoint(&self) -> Endpoint {
        if let Some(host) = self.host.clone()
            && let Some(port) = self.port
        {
            return Endpoint::Tcp(HostPort { host, port });
        }
        Endpoint::Socket(self.socket.clone().unwrap_or_default())
    }

    /// Returns the TLS settings for TCP connections, if a CA is set.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.files.if_enabled()
    }
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MysqlTls {
    #[serde(flatten)]
    pub(super) files: Tls,
    /// Further names in the certificates that `init` and `rotate` issue.
    #[serde(deserialize_with = "value::texts")]
    pub extra_names: Vec<String>,
}

/// How the agent reaches its own server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    /// `mysql.socket`, or the detected socket. It also identifies the mysqld process to monitor.
    Socket(PathBuf),
    /// `mysql.host` and `mysql.port`.
    Tcp(HostPort),
}

#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Replication {
    #[serde(deserialize_with = "rule::user")]
    pub user: String,
    /// Its password, of at most 32 bytes.
    #[serde(skip_deserializing)]
    pub password: Secret,
    /// Whether replicas connect with TLS. `None` turns it on if every member offers it.
    #[serde(deserialize_with = "value::flag")]
    pub tls: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Heartbeat {
    /// The time between probes.
    #[default(Duration::from_secs(1))]
    #[serde(with = "Millis::<50, FIVE_MINUTES>")]
    pub interval: Duration,
    #[default(Duration::from_secs(1))]
    #[serde(with = "Millis::<50, FIVE_MINUTES>")]
    pub timeout: Duration,
    /// Extra probes before a running mysqld counts as failed.
    #[default(3)]
    #[serde(with = "Integer::<0, 100>")]
    pub retries: u32,
    /// The time between retries.
    #[default(Duration::from_millis(300))]
    #[serde(with = "Millis::<0, MINUTE>")]
    pub retry_interval: Duration,
    /// How long a server may answer without making progress.
    #[default(Duration::from_secs(30))]
    #[serde(with = "Millis::<50, HOUR>")]
    pub stall_timeout: Duration,
    /// How long to wait for an exited mysqld to restart.
    #[serde(with = "Millis::<0, HOUR>")]
    pub exit_grace: Duration,
    /// Successes in a row before a failed server counts as healthy, at least 1.
    #[default(3)]
    #[serde(with = "Integer::<1, 1000>")]
    pub recover_after: u32,
    /// The schema of the `heartbeat` table. Safe to use unquoted.
    #[default("mysql_ha")]
    #[serde(deserialize_with = "rule::schema")]
    pub schema: String,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Failover {
    /// What the agent does automatically.
    #[serde(deserialize_with = "rule::mode")]
    pub mode: Mode,
    /// The requested mode. The effective mode is the one in `topology`.
    #[default(DurabilityMode::Lossless)]
    #[serde(deserialize_with = "rule::durability")]
    pub durability: DurabilityMode,
    /// Acknowledgements a commit waits for in `lossless`, at least 1.
    #[default(1)]
    #[serde(with = "Integer::<1, 65535>")]
    pub sync_replicas: u32,
    /// The highest priority wins among equally advanced replicas. 0 prevents promotion.
    #[default(100)]
    #[serde(with = "Integer::<0, 10_000>")]
    pub priority: u32,
    /// `async`: a replica further behind is not promoted automatically.
    #[default(Duration::from_secs(30))]
    #[serde(with = "Millis::<0, DAY>")]
    pub max_lag: Duration,
    /// The minimum time between automatic failovers.
    #[default(Duration::from_secs(60))]
    #[serde(with = "Millis::<0, DAY>")]
    pub cooldown: Duration,
    /// How long a candidate may take to apply its relay log.
    #[default(Duration::from_secs(60))]
    #[serde(with = "Millis::<1000, DAY>")]
    pub catch_up_timeout: Duration,
    /// Stay writable during a ZooKeeper outage while replicas acknowledge.
    #[default(true)]
    #[serde(deserialize_with = "value::flag")]
    pub failsafe: bool,
    /// Replace an unreachable primary without waiting for its lease to expire.
    #[serde(deserialize_with = "value::flag")]
    pub fast_takeover: bool,
    /// Patterns for the settings that may differ between members without a warning.
    #[serde(deserialize_with = "value::texts")]
    pub accepted_differences: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Switchover {
    /// How long to wait for open transactions before writes are disabled.
    #[default(Duration::from_secs(1))]
    #[serde(with = "Millis::<0, FIVE_MINUTES>")]
    pub drain_timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowControl {
    /// The primary slows its commits to keep the best candidate's catch-up within this time. `None` turns that off.
    #[serde(with = "Millis::<1000, HOUR>")]
    pub max_catch_up: Option<Duration>,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Degrade {
    /// The period of the semi-sync check. Zero means twice `heartbeat.interval`.
    #[default(Duration::from_secs(2))]
    #[serde(with = "Millis::<0, HOUR>")]
    pub check_period: Duration,
    /// Consecutive failures before `lossless` degrades automatically. 0 means never.
    #[serde(with = "Integer::<0, 1_000_000>")]
    pub allow_times: u32,
    /// Whether the file sets `allow_times`.
    #[serde(skip)]
    pub(super) is_chosen: bool,
}

impl Degrade {
    /// Returns whether the owner has ruled out degrading, instead of leaving that to the default.
    pub(crate) fn is_forbidden(&self) -> bool {
        self.is_chosen && self.allow_times == 0
    }
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Fencing {
    /// The time reserved for fencing before the lease expires.
    #[default(Duration::from_secs(1))]
    #[serde(with = "Millis::<50, FIVE_MINUTES>")]
    pub budget: Duration,
    /// Disconnect clients when the server becomes read-only.
    #[default(true)]
    #[serde(deserialize_with = "value::flag")]
    pub kill_connections: bool,
    /// Accounts that stay connected unless they block the fence.
    #[serde(deserialize_with = "value::texts")]
    pub spare_users: Vec<String>,
    /// Runs before SIGKILL, which follows if mysqld is still running.
    pub command: Option<CommandLine>,
    /// Identifies mysqld if its process cannot be found through the socket.
    #[serde(deserialize_with = "rule::path")]
    pub mysqld_pid_file: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Replica {
    /// Whether this server may acknowledge commits, vote and be promoted automatically.
    #[default(true)]
    #[serde(deserialize_with = "value::flag")]
    pub sync: bool,
    /// The member to replicate from instead of the primary. Requires `sync` to be false.
    #[serde(deserialize_with = "rule::name")]
    pub source: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Rejoin {
    /// How a returning server rejoins.
    #[serde(deserialize_with = "rule::policy")]
    pub policy: RejoinPolicy,
    /// Whether `prestart` may roll back unacknowledged transactions.
    #[default(true)]
    #[serde(deserialize_with = "value::flag")]
    pub rewind: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Verify {
    /// Whether this agent compares the members' data while its server is the primary.
    #[default(true)]
    #[serde(deserialize_with = "value::flag")]
    pub automatic: bool,
    /// The age at which a comparison is repeated without a suspicion.
    #[default(Duration::from_millis(7 * DAY))]
    #[serde(with = "Millis::<1000, YEAR>")]
    pub interval: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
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
    #[default(Duration::from_secs(10))]
    #[serde(with = "Millis::<100, HOUR>")]
    pub timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Http {
    /// The listen address, or `None` for `off`.
    #[default(Some(HostPort::loopback(8008)))]
    #[serde(with = "OrOff")]
    pub listen: Option<HostPort>,
    /// Further `Host` names that may read data over loopback.
    #[serde(deserialize_with = "value::texts")]
    pub allowed_hosts: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    /// The listener for read-write connections, or `None` for `off`.
    #[default(Some(Listen::Tcp(HostPort::loopback(6446))))]
    #[serde(with = "OrOff")]
    pub writes: Option<Listen>,
    /// The listener for read-only connections, or `None` for `off`.
    #[default(Some(Listen::Tcp(HostPort::loopback(6447))))]
    #[serde(with = "OrOff")]
    pub reads: Option<Listen>,
    /// The listener for clients that read the binary log, or `None` for `off`.
    #[serde(with = "OrOff")]
    pub changes: Option<Listen>,
    /// How long a new connection is held while there is no server for it.
    #[default(Duration::from_secs(30))]
    #[serde(with = "Millis::<0, HOUR>")]
    pub wait: Duration,
    /// The lag above which a replica gets no new connections.
    #[serde(with = "Millis::<1, DAY>")]
    pub max_lag: Option<Duration>,
    /// How long statements may keep running after a server becomes read-only.
    #[default(Duration::from_secs(5))]
    #[serde(with = "Millis::<0, HOUR>")]
    pub drain: Duration,
    /// The maximum number of concurrent connections.
    #[default(5000)]
    #[serde(with = "Integer::<1, 1_000_000>")]
    pub max_connections: usize,
    /// The router's HTTP address, or `None` for `off`.
    #[default(Some(HostPort::loopback(8009)))]
    #[serde(with = "OrOff")]
    pub http: Option<HostPort>,
    /// Whether to send client addresses with the PROXY protocol.
    #[serde(deserialize_with = "value::flag")]
    pub proxy_protocol: bool,
    /// The directory for the router's persistent state.
    #[default("/var/lib/mysql-ha-route")]
    #[serde(deserialize_with = "rule::path")]
    pub state_dir: PathBuf,
    /// Whether sessions move to the next server in a switchover.
    #[serde(deserialize_with = "value::flag")]
    pub keep_sessions: bool,
    /// The certificate that clients see with `keep_sessions`.
    pub tls: KeyPair,
    pub standby: RouteStandby,
    /// Whether the standby serves reads while the active cluster serves none.
    #[serde(deserialize_with = "value::flag")]
    pub standby_reads: bool,
}

/// The cluster at the other site. The router uses whichever of the two is active.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteStandby {
    /// Its name, or empty if that is `cluster`.
    #[serde(deserialize_with = "rule::cluster")]
    pub cluster: String,
    /// Its ZooKeeper servers. Empty without another site.
    #[serde(deserialize_with = "value::hosts")]
    pub zookeeper: Vec<HostPort>,
}

#[derive(Debug, Clone, PartialEq, Eq, SmartDefault, Serialize, Deserialize)]
#[serde(default)]
pub struct Log {
    /// The minimum severity to log.
    #[default(tracing::Level::INFO)]
    #[serde(with = "LogLevel")]
    pub level: tracing::Level,
}

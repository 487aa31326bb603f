//! The identity and settings on which an agent's decisions depend.

use std::collections::BTreeMap;
use std::time::Duration;

use super::records::{DurabilityMode, DurabilitySettings, Intervals, Limits, Mode};
use super::rejoin;
use super::time::milliseconds;

/// Identity and policy, from the configuration and the host.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeConfig {
    /// `cluster`.
    pub cluster: String,
    /// `name`.
    pub name: String,
    /// `mysql.advertise`.
    pub address: String,
    /// `zone`.
    pub zone: Option<String>,
    /// `tags`.
    pub tags: BTreeMap<String, String>,
    /// The host's boot id.
    pub boot_id: String,
    /// Which `state_dir` this agent holds (`AgentRecord::home`).
    pub home: Option<String>,
    /// The id of this agent process. Changes at every start.
    pub instance: String,
    /// The program's version.
    pub agent_version: String,
    /// `failover.mode`.
    pub mode: Mode,
    /// `failover.cooldown`.
    pub cooldown: Duration,
    /// `failover.priority`.
    pub priority: u32,
    /// `failover.durability`.
    pub durability: DurabilityMode,
    /// `failover.sync_replicas`.
    pub sync_replicas: u32,
    /// `failover.max_lag`.
    pub max_lag: Duration,
    /// `failover.catch_up_timeout`.
    pub catch_up_timeout: Duration,
    /// `flow_control.max_catch_up`. `None` turns flow control off.
    pub max_catch_up: Option<Duration>,
    /// `zookeeper.renew_interval`.
    pub renew_interval: Duration,
    /// `zookeeper.op_timeout`.
    pub op_timeout: Duration,
    /// `fencing.budget`.
    pub fencing_budget: Duration,
    /// `fencing.kill_connections`.
    pub kill_connections: bool,
    /// `heartbeat.interval`.
    pub heartbeat_interval: Duration,
    /// `heartbeat.timeout`.
    pub heartbeat_timeout: Duration,
    /// `mysql.replication.user`.
    pub replication_user: String,
    /// `mysql.replication.tls` is not `false`.
    pub encrypts_replication: bool,
    /// `failover.failsafe`.
    pub failsafe: bool,
    /// `failover.fast_takeover`.
    pub fast_takeover: bool,
    /// `replica.sync` is false.
    pub non_sync: bool,
    /// `replica.source`. Set only together with `non_sync`.
    pub replica_source: Option<String>,
    /// `degrade.*`.
    pub degrade: Policy,
    /// `rejoin.policy`.
    pub rejoin: rejoin::Policy,
    /// `mysql.service_unit`.
    pub service_unit: Option<String>,
    /// `hooks.pre_promote` is set.
    pub pre_promote: bool,
    /// `hooks.pre_demote` or `hooks.switchover_aborted` is set.
    pub demotion_hooks: bool,
    /// `switchover.drain_timeout`.
    pub drain_timeout: Duration,
    /// A marker in `state_dir` shows that this server is already managed. It must then not be writable without a lease,
    /// even while ZooKeeper is unreachable.
    pub managed: bool,
}

impl NodeConfig {
    /// Returns the maximum lag of a switchover's target that has caught up. Writing and observing a heartbeat each take
    /// up to one interval. The minimum keeps a short lease from refusing a busy target.
    pub(crate) fn max_target_lag(&self) -> Duration {
        const MARGIN: Duration = Duration::from_secs(1);
        const MINIMUM: Duration = Duration::from_secs(3);

        (self.heartbeat_interval * 2 + MARGIN).max(MINIMUM)
    }

    /// Returns the configured durability settings.
    #[must_use]
    pub(crate) fn durability_settings(&self) -> DurabilitySettings {
        DurabilitySettings {
            durability: self.durability,
            sync_replicas: self.sync_replicas,
        }
    }

    /// Returns the configured limits on promoting this node.
    #[must_use]
    pub(crate) fn limits(&self) -> Limits {
        Limits {
            cooldown_ms: milliseconds(self.cooldown),
            max_lag_ms: milliseconds(self.max_lag),
        }
    }

    /// Returns how often this agent reports.
    pub(crate) fn intervals(&self) -> Intervals {
        Intervals {
            renew_ms: milliseconds(self.renew_interval),
            heartbeat_ms: milliseconds(self.heartbeat_interval),
        }
    }
}

/// `degrade.*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// `degrade.check_period`, or twice `heartbeat.interval` if that is 0.
    pub period: Duration,
    /// `degrade.allow_times`. `None` means never degrade.
    pub times: Option<u32>,
}

//! The link between a standby cluster and its source (`docs/internals/standby.md`).

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::gtid::GtidSet;
use super::message::Message;
use super::unknown::UnknownFields;
use super::unverified::Unverified;

/// A field that the agents of format 1 maintain. It is true while the other site may have agents that are too old. They
/// take a missing field for true, and then allow no failover while that site is unreachable.
const REMOTE_OUTDATED: &str = "remote_outdated";

/// The other end of a link.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Remote {
    /// A cluster with agents. It has the same `zookeeper.root` and secrets.
    Cluster {
        /// Its `cluster`.
        name: String,
        /// Its `zookeeper.hosts`, each `host:port`.
        zookeeper: Vec<String>,
    },
    /// A MySQL server without an agent.
    Server {
        /// `host:port`.
        address: String,
    },
    /// `standby remove` has ended the link. The generation still tells clients and a former source which side is
    /// active.
    #[default]
    Removed,
}

impl Remote {
    /// Returns true for [`Remote::Cluster`].
    #[must_use]
    pub fn is_cluster(&self) -> bool {
        matches!(self, Self::Cluster { .. })
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster { name, .. } => write!(f, "cluster {name}"),
            Self::Server { address } => write!(f, "server {address}"),
            Self::Removed => f.write_str("a removed standby"),
        }
    }
}

/// One cluster's side of a link, in its `topology`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// Identifies the link. Both sides have the same id.
    pub id: String,
    /// The other side.
    pub remote: Remote,
    /// Grows whenever writes move to the other side. Of two active clusters, the one with the lower value gives way.
    pub generation: u32,
    /// No server of this cluster may be writable.
    pub standby: bool,
    /// `Topology::primary` of a standby, in the JSON form only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) leader: Option<String>,
    /// The last executed set of a cluster that has handed over in a site switchover. The other side's standby leader
    /// has applied it, and takes over `generation`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub final_set: Option<GtidSet>,
    /// The other side's servers as last seen, each `host:port`. They can be asked while its ZooKeeper is down.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub servers: BTreeSet<String>,
    /// The transactions from before the link that the source lacked. They are not errant. `None` until the standby
    /// leader has recorded them.
    pub local: Option<GtidSet>,
    /// The removal of those GTIDs, while it lasts. Only the standby of an external source keeps them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gtid_reset: Option<GtidReset>,
    /// The `server_uuid` of each server whose data `standby follow` has discarded.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub discarded: BTreeSet<String>,
    /// `standby follow` was run with `--allow-data-loss`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_data_loss: bool,
    /// The member that is cloning the source. There is no standby leader until it has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<String>,
    /// Why a standby's data may differ from the source's. While this is set, a member is unverified until `verify` has
    /// compared it.
    #[serde(flatten, with = "super::unverified::in_link")]
    pub unverified: Option<Unverified>,
    /// The `server_uuid` of each server, on either side, that has passed transactions on to a standby's members and has
    /// not reported a healthy state since.
    #[serde(rename = "feeders", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub upstreams: BTreeSet<String>,
    /// `standby override`: writes may be enabled once without an answer from the standby.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub overridden: bool,
    /// The `standby promote` that this side has seen while no server was writable. Writes then need an answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub challenge: Option<String>,
    /// See [`Self::grace`]. It is recorded because both sides must use the same value.
    #[serde(default = "grace_ms")]
    pub grace_ms: u64,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// How far a standby that has kept its data is in forgetting the GTIDs that its source lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "phase", rename_all = "snake_case")]
pub enum GtidReset {
    /// The standby leader waits until all members have the same transactions.
    Requested,
    /// Each member replaces its executed set as `Topology::forgotten` says, and is detached until then.
    Running {
        /// The `server_uuid` of each member that has not finished.
        pending: BTreeSet<String>,
    },
}

/// What a [`GtidReset`] has changed. MySQL assigns the forgotten GTIDs again, to other transactions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgottenGtids {
    /// The executed set that all members had.
    pub before: GtidSet,
    /// The part of it that has come from the source.
    pub after: GtidSet,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

impl ForgottenGtids {
    /// Returns whether a server or a backup with this `executed` set dates from before the reset, and would skip those
    /// other transactions. A later copy has newer transactions of the source before it has any of them.
    #[must_use]
    pub fn are_in(&self, executed: &GtidSet) -> bool {
        self.before.contains(executed) && !self.after.contains(executed)
    }
}

/// Returns the default of [`Link::grace`], which outlasts a failover that coincides with a ZooKeeper leader election.
/// The value is an estimate, because partitioned sites cannot observe each other.
fn grace_ms() -> u64 {
    60_000
}

impl Link {
    /// Creates one side of a link, with no operation in progress.
    #[must_use]
    pub fn new(id: String, remote: Remote, generation: u32, standby: bool) -> Self {
        Self {
            id,
            remote,
            generation,
            standby,
            local: Some(GtidSet::new()),
            grace_ms: grace_ms(),
            unknown: UnknownFields::one(REMOTE_OUTDATED, false.into()),
            ..Self::default()
        }
    }

    /// Returns how long after its last write the active side may enable writes without asking the standby.
    #[must_use]
    pub fn grace(&self) -> Duration {
        Duration::from_millis(self.grace_ms)
    }

    /// Returns whether an agent of format 1 has recorded that the other site had agents that are too old.
    #[must_use]
    pub fn had_too_old_agents(&self) -> bool {
        self.remote.is_cluster() && self.unknown.get(REMOTE_OUTDATED).is_some_and(|value| value == true)
    }

    /// Returns this side with a new generation and role. The state of any operation in progress is dropped.
    #[must_use]
    pub fn with_role(&self, generation: u32, standby: bool) -> Self {
        let stays_standby = self.standby && standby;
        let unverified = if stays_standby { self.unverified.clone() } else { None };

        let fresh = Self::new(self.id.clone(), self.remote.clone(), generation, standby);
        Self {
            servers: self.servers.clone(),
            grace_ms: self.grace_ms,
            unverified,
            unknown: self.unknown.clone(),
            ..fresh
        }
    }

    /// Returns whether this side is active, and must give way to the `other`.
    #[must_use]
    pub fn is_superseded_by(&self, other: &Self) -> bool {
        if self.standby {
            return false;
        }

        let other_is_newer = other.generation > self.generation;
        let other_is_active_in_same_generation = other.generation == self.generation && !other.standby;
        other_is_newer || other_is_active_in_same_generation
    }

    /// Returns the final executed set of the `other` side if it is handing over to this standby, and `None` otherwise.
    #[must_use]
    pub fn offer<'a>(&self, other: &'a Self) -> Option<&'a GtidSet> {
        if self.standby && other.generation > self.generation {
            other.final_set.as_ref()
        } else {
            None
        }
    }

    /// Returns the key by which clients compare the two sides. The side with the higher key is active, or was last.
    #[must_use]
    pub fn rank(&self) -> (u32, bool, bool) {
        let is_active = !self.standby;
        let has_handed_over = self.final_set.is_some();
        (self.generation, is_active, has_handed_over)
    }
}

/// The state of a link, in the record of the agent that holds the lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkReport {
    /// How far the standby's leader is behind the source, in milliseconds. `None` if unknown.
    pub lag_ms: Option<u64>,
    /// Why the link does not work, with a hint.
    pub problem: Option<Message>,
    /// Why a site switchover would not succeed now. A `problem` is repeated here.
    pub obstacle: Option<Message>,
}

impl LinkReport {
    /// Returns the report of a link that does not work.
    #[must_use]
    pub fn broken(problem: impl Into<Message>) -> Self {
        let problem = problem.into();
        Self {
            lag_ms: None,
            obstacle: Some(problem.clone()),
            problem: Some(problem),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;
    use crate::model::records::{DurabilityMode, Topology};

    #[test]
    fn a_standby_of_0_3_0_gets_its_own_durability_mode() {
        let old = json!({
            "format": 1, "cluster": "c", "epoch": 1, "primary": null, "since": "", "reason": "standby", "members": {},
            "last_writer": null, "durability": {"mode": "lossless", "degraded": true, "sync_replicas": 1},
            "link": {"id": "x", "remote": {"kind": "removed"}, "generation": 1, "standby": true, "local": ""},
        });
        let topology: Topology = from_value(old).unwrap();
        let new = to_value(&topology).unwrap();
        assert_eq!(
            [&new["durability"]["mode"], &new["durability"]["degraded"]],
            [&json!("standby"), &json!(false)]
        );
        assert_eq!(from_value::<Topology>(new).unwrap(), topology);
        assert!(
            from_value::<DurabilityMode>(json!("standby")).is_err(),
            "it cannot be configured"
        );
    }

    #[test]
    fn a_link_from_an_older_agent_is_unverified_until_its_role_changes() {
        let mut json = serde_json::to_value(Link::new("id".into(), Remote::Removed, 1, true)).unwrap();
        assert_eq!(serde_json::from_value::<Link>(json.clone()).unwrap().unverified, None);
        json.as_object_mut().unwrap().remove("unverified");
        let link: Link = serde_json::from_value(json).unwrap();
        assert!(link.with_role(1, true).unverified.is_some());
        assert_eq!(link.with_role(2, false).with_role(3, true).unverified, None);
    }
}

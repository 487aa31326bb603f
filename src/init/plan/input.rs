//! The observations from which the plan is made.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::config::Config;
use crate::init::authority::Identity;
use crate::init::layout::{Read, Units};
use crate::init::options::Options;
use crate::mysql::admin::provision::Server;
use crate::mysql::admin::restored::Leftovers;
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{AgentRecord, DurabilityMode, Mode};
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node};

/// Everything that the plan depends on.
pub(crate) struct Input<'a> {
    pub args: &'a Options,
    pub config: &'a Config,
    /// The configuration file.
    pub path: &'a Path,
    /// The content of the configuration file and of the secrets file, if they are new.
    pub agent_yaml: Option<String>,
    pub secrets: Option<String>,
    /// Whether `agent_yaml` replaces that of an earlier run.
    pub is_corrected: bool,
    pub tls: Option<Tls>,
    /// The certificate of the CA that `init --ensemble` has created, if this host is to use that.
    pub ensemble_ca: Option<String>,
    /// The server, without what came with a backup.
    pub server: &'a Server,
    /// What came with a backup, and the server as it is now.
    pub backup: Option<(&'a Backup, &'a Server)>,
    /// The state of each wanted account that exists on this server, by user.
    pub accounts: BTreeMap<String, Account>,
    /// The users that a member has to repair, or why it must not.
    pub broken: Result<Vec<String>, Message>,
    pub cluster: &'a ClusterSnapshot,
    /// Whether the agent with this host's name, if there is one, runs on this host and with this `state_dir`.
    pub is_agent_local: bool,
    /// Why this host cannot log in to the [`primary`] or the donor with the cluster's accounts.
    pub login_error: Option<Message>,
    /// mysqld's `--defaults-file`.
    pub defaults_file: Option<PathBuf>,
    /// `None` unless systemd runs mysqld.
    pub systemd: Option<Systemd>,
    pub read: Read<'a>,
}

impl Input<'_> {
    pub(super) fn cluster_exists(&self) -> bool {
        !matches!(self.cluster.topology, Node::Absent)
    }

    /// Returns whether this host's agent is running already.
    pub(super) fn is_agent_running(&self) -> bool {
        self.cluster.agents.contains_key(&self.config.name)
    }

    /// Returns whether this server's own agent is running and cannot use it. Such an agent still reports the last
    /// server that it could read.
    pub(super) fn is_agent_locked_out(&self) -> bool {
        let Some(agent) = self.cluster.agents.get(&self.config.name) else {
            return false;
        };

        let agent = &agent.record;
        let is_own_agent = self.is_agent_local && agent.address == self.config.mysql.advertise.to_string();
        is_own_agent && agent.server.as_ref().is_some_and(|server| !server.healthy)
    }

    /// Returns the agents of the other hosts.
    pub(super) fn other_agents(&self) -> impl Iterator<Item = &AgentRecord> {
        let agents = self.cluster.agents.values().map(|node| &node.record);
        agents.filter(|agent| agent.name != self.config.name)
    }

    /// Returns whether the server is a working primary, which the agent can adopt without a bootstrap.
    pub(super) fn is_writable_with_replicas(&self) -> bool {
        self.server.replicas > 0 && !self.server.is_on("read_only")
    }

    pub(super) fn is_observing(&self) -> bool {
        self.config.failover.mode == Mode::Observe
    }

    pub(super) fn is_lossless(&self) -> bool {
        self.config.failover.durability == DurabilityMode::Lossless
    }

    /// Returns our systemd units, or `None` if they are not installed or systemd does not run mysqld.
    pub(super) fn units(&self) -> Option<&Units> {
        self.systemd.as_ref()?.units.as_ref()
    }

    /// Returns whether the agent and the guard must restart, because their configuration or state is replaced.
    pub(super) fn needs_restart(&self) -> bool {
        self.is_corrected || self.backup.is_some_and(|(backup, _)| backup.discards_state)
    }

    /// Describes a rotation of secrets that this or another host has not finished, if there is one.
    pub(super) fn unfinished_rotation(&self) -> Option<Message> {
        let agents = self.cluster.agents.values();
        let published = agents.filter_map(|node| node.record.rotation.as_ref());
        findings::unfinished_rotation(published.chain(&self.config.rotation()))
    }

    pub(super) fn file_exists(&self, path: &Path) -> bool {
        (self.read)(path).is_some()
    }
}

/// Why a server with a backup is set up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The server came from another cluster, and starts or joins this one.
    Copy,
    /// A dump has replaced the grant tables of a member.
    Accounts,
}

/// What a server has from a backup.
pub(crate) struct Backup {
    pub purpose: Purpose,
    pub leftovers: Leftovers,
    /// Whether `state_dir` describes other data.
    pub discards_state: bool,
    /// The other cluster's keys, certificates and secrets.
    pub files: Vec<PathBuf>,
}

/// The certificates of a cluster that has its own CA.
pub(crate) struct Tls {
    /// The certificate of the cluster's CA.
    pub ca: String,
    /// The content of mysqld's `ssl_ca`.
    pub server_cas: String,
    /// A new certificate for this server.
    pub identity: Identity,
    /// Whether the server uses a certificate that mysqld did not generate.
    pub has_certificate: bool,
}

/// The state of mysqld's systemd unit and of ours.
pub(crate) struct Systemd {
    /// mysqld's unit.
    pub unit: String,
    /// Whether the files of that unit or of ours have changed since systemd read them.
    pub needs_reload: bool,
    /// The guard, agent and handover units, if they are installed.
    pub units: Option<Units>,
    /// Whether all three are enabled and active.
    pub started: bool,
}

/// The state of an existing MySQL account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Account {
    Ready,
    /// It accepts our password, but lacks its privileges.
    Incomplete,
    /// It rejects our password.
    Foreign,
}

/// Returns the agent of the server that the host `me` would replicate from: the writable primary, or the standby
/// leader. Returns `None` if no other host runs such an agent.
pub(crate) fn primary<'a>(cluster: &'a ClusterSnapshot, me: &str) -> Option<&'a AgentRecord> {
    let agents = cluster.agents.values().map(|node| &node.record);
    agents.filter(|agent| agent.name != me).find(|agent| {
        let is_writable = agent.server.as_ref().is_some_and(|server| server.writable);
        let Some(topology) = cluster.topology.record() else {
            return is_writable;
        };

        let is_primary = topology.primary.as_ref() == Some(&agent.name);
        is_primary && (is_writable || topology.standby().is_some())
    })
}

/// Compares two host names, of which one may lack the domain.
pub(crate) fn is_same_host(one: &str, other: &str) -> bool {
    one == other || one.split('.').next() == Some(other) || other.split('.').next() == Some(one)
}

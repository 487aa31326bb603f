//! What the plan knows.

use std::collections::BTreeMap;

use super::volume::Volume;
use crate::container::state::Phase;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

/// The kind of backup from which a new cluster starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Restore {
    Dump,
    Volumes,
}

/// How far this process has come with `init`, which runs once after each start of the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    Starting,
    JoinFailed,
    Joined,
    Done,
}

/// The password with which root has logged in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Login {
    InUse,
    /// That of the secret, which is not recorded as being in use yet.
    Wanted,
    Temporary,
}

#[derive(Debug, Clone)]
pub(crate) enum Server {
    /// It does not answer, or is the stock image's temporary server, or there was no reason to ask it.
    Unknown,
    DeniesRoot,
    Running(ServerFacts),
}

#[derive(Debug, Clone)]
pub(crate) struct ServerFacts {
    pub login: Login,
    pub executed: GtidSet,
    /// The transactions in the relay log. Empty if the applier is delayed or has failed.
    pub applicable: GtidSet,
    pub has_user_schemas: bool,
    /// Whether `super_read_only` is in effect.
    pub is_fenced: bool,
    pub is_writable: bool,
    /// Whether `mysqld_exporter` is enabled, and has no account yet.
    pub lacks_exporter: bool,
}

impl ServerFacts {
    pub(super) fn is_empty(&self) -> bool {
        self.executed.is_empty() && !self.has_user_schemas
    }
}

/// A healthy server, as its agent reports it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Peer {
    /// The transactions that it has executed, or has in its relay log.
    pub received: GtidSet,
    /// Whether it is waiting for its clone, or taking it.
    pub is_joining: bool,
}

/// What ZooKeeper says.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cluster {
    /// Whether there is a topology, even an unreadable one.
    pub exists: bool,
    pub primary: Option<String>,
    /// Whether the topology has this member's name with this server's UUID.
    pub is_member: bool,
    /// By name, including our own.
    pub servers: BTreeMap<String, Peer>,
    /// Whether other members have begun a rotation, and this one has never been in any.
    pub rotates_without_us: bool,
    /// Whether `restore` has taken any member back in time.
    pub has_restore: bool,
    /// Whether ZooKeeper denies writes with the password in use. A member does not ask.
    pub rejects_password: bool,
}

/// How the secret differs from the passwords in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Secret {
    InUse,
    /// Root's password differs, and maybe others do.
    RootChanged,
    OthersChanged,
    Invalid(Message),
}

#[derive(Debug, Clone)]
pub(in crate::container) struct Input {
    pub name: String,
    /// The first of them starts a new cluster.
    pub members: Vec<String>,
    pub restore: Option<Restore>,
    /// See `initial_data::version`.
    pub initial_version: u32,
    pub secret: Secret,
    pub volume: Volume,
    pub server: Server,
    pub cluster: Cluster,
    pub progress: Progress,
}

impl Input {
    pub(super) fn first_member(&self) -> &str {
        self.members.first().unwrap_or(&self.name)
    }

    pub(super) fn is_first(&self) -> bool {
        self.first_member() == self.name
    }

    pub(super) fn others(&self) -> impl Iterator<Item = &String> {
        self.members.iter().filter(|member| **member != self.name)
    }

    pub(super) fn is_primary(&self, server: &ServerFacts) -> bool {
        self.cluster.is_member && self.cluster.primary.as_ref() == Some(&self.name) && server.is_writable
    }

    pub(super) fn is_set_up(&self) -> bool {
        self.progress == Progress::Done && self.volume.phase() == Phase::Ready
    }

    pub(super) fn has_password_work(&self) -> bool {
        // The others also wait for a member that has joined with the new passwords.
        let is_awaited = self.cluster.is_member && self.cluster.rotates_without_us;
        self.secret != Secret::InUse || self.volume.is_changing_passwords() || is_awaited
    }

    /// Returns whether the plan depends on `server`. Root does not log in to a member that needs nothing.
    pub(in crate::container) fn needs_server(&self) -> bool {
        // A part of a dump may have broken any query.
        if self.volume.phase() == Phase::Loading {
            return false;
        }
        !self.is_set_up() || self.has_password_work()
    }
}

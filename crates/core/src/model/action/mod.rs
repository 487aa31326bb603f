//! The actions that a decision asks the runtime to perform. They are plain data, so the simulation executes them too.
//!
//! Each action belongs to one executor, which runs one action at a time. An executor stays busy until the result has
//! been read back into the view. Actions for a busy executor are dropped, and the next step repeats them if they
//! are still needed. [`Action::Fence`] has its own executor so that it never waits. [`Action::StartUnit`] has one so
//! that nothing waits for systemd.

mod mysql;
mod zookeeper;

use serde::{Deserialize, Serialize};

pub use mysql_ha_topology::model::path::Path;

pub use self::mysql::{ActionError, ActionId, ActionResult, MysqlAction, MysqlKind, Tries};
pub use self::zookeeper::{Op, Purpose, Record, Write};
use super::message::Message;
use super::reason::Reason;
use super::rejoin::RejoinResult;

/// A side effect requested by a decision.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Fence the local server now, escalating as far as necessary.
    Fence(Reason),
    /// Run SQL statements.
    Mysql(MysqlAction),
    /// Run a ZooKeeper transaction.
    Write(Write),
    /// Finish a `rejoin` request and remove it from `state_dir`.
    Rejoined(RejoinResult),
    /// Start mysqld's systemd unit ([`crate::recovery::restart`]), ignoring its start rate limit. The unit is
    /// rechecked first, and an operator's job is never replaced. Dropped if another start is in progress.
    StartUnit,
    /// Run a hook and record its result.
    RunHook(AwaitedHook),
    /// Exit with code 5 without changing anything.
    Refuse(Message),
}

/// An executor that runs one action at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Executor {
    /// Runs a [`MysqlAction`].
    Mysql,
    /// Runs a [`Write`].
    Zookeeper,
}

impl Action {
    /// Returns the executor that this action occupies, or `None` if no other action has to wait for it. Nothing waits
    /// for an incident or a history record.
    #[must_use]
    pub(crate) fn executor(&self) -> Option<Executor> {
        match self {
            Self::Mysql(_) => Some(Executor::Mysql),
            Self::Write(Write {
                purpose: Purpose::Incident | Purpose::History,
                ..
            }) => None,
            Self::Write(_) => Some(Executor::Zookeeper),
            _ => None,
        }
    }
}

/// A hook whose result the controller waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AwaitedHook {
    /// `pre_promote`, with the id of the promotion attempt ([`crate::hooks::pre_promote`]).
    PrePromote(String),
    /// `pre_demote` ([`crate::hooks::pre_demote`]). Fails unless its argument has been persisted.
    PreDemote(Demotion),
    /// `switchover_aborted`, with the argument of the `pre_demote` that it undoes.
    SwitchoverAborted(Demotion),
}

impl AwaitedHook {
    /// Returns the id under which the run is recorded.
    #[must_use]
    pub fn occasion(&self) -> String {
        match self {
            Self::PrePromote(attempt) => attempt.clone(),
            Self::PreDemote(demotion) | Self::SwitchoverAborted(demotion) => demotion.attempt.clone(),
        }
    }
}

/// One attempt of a switchover to demote this server. Persisted in `state_dir`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demotion {
    /// The request's operation id, a space, and a number that differs between attempts.
    pub attempt: String,
    /// The epoch that would end.
    pub epoch: u64,
    /// The target's name.
    pub to: String,
    /// The target's `host:port`.
    pub to_address: String,
}

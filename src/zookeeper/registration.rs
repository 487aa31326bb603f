//! Registers this agent's name and publishes its observations.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tracing::info;
use zookeeper_client::{Error, Stat};

use super::Clock;
use super::session::{CallError, LiveSession};
use super::tree::decode;
use super::writer::{Outcome, Refusal, Writer};
use mysql_ha_core::model::action::{Op, Path, Record};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::AgentRecord;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::model::time::Moment;

/// Matches any version. We are the node's only writer while we own the name.
const ANY_VERSION: i32 = -1;

/// Stands for the session id while the name is not registered.
const NO_SESSION: i64 = 0;

/// Maximum retries of a write that conflicts with what was just read.
const MAX_RETRIES: u32 = 20;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub enum RegistrationError {
    /// Another agent uses the name (exit code 5).
    Taken { name: String, other: String },
    /// ZooKeeper rejected the request.
    Refused { node: String, why: Refusal },
    /// ZooKeeper did not respond. Retry once connected. The retry detects if this attempt succeeded.
    NoAnswer(Message),
}

impl RegistrationError {
    pub fn message(&self) -> Message {
        match self {
            Self::Taken { name, other } => Message::new(format!("another agent named \"{name}\" is running ({other})"))
                .with_hint("set a unique `name`, or stop the other agent and wait for its session to expire"),
            Self::Refused { node, why } => why.message().context(format!("creating {node}")),
            Self::NoAnswer(why) => why.clone().context("registering the agent name"),
        }
    }
}

impl From<RegistrationError> for Message {
    fn from(error: RegistrationError) -> Self {
        error.message()
    }
}

/// Our first observation of another agent's node under our name.
#[derive(Debug, Clone, Copy)]
struct Sighting {
    stat: Stat,
    at: Moment,
}

/// This agent's `agents/<name>` node.
#[derive(Debug)]
pub struct Registration {
    writer: Writer,
    clock: Clock,
    name: String,
    /// See [`Registration::after`].
    predecessor: Option<String>,
    /// The session that registered the name, or [`NO_SESSION`].
    session: AtomicI64,
}

impl Registration {
    /// Creates the handle for the agent `name`. Writes nothing.
    pub fn new(writer: Writer, name: String, clock: Clock) -> Self {
        Registration {
            writer,
            clock,
            name,
            predecessor: None,
            session: AtomicI64::new(NO_SESSION),
        }
    }

    /// Sets the instance id of a predecessor that is proven dead by something other than the `state_dir` lock. Its node
    /// is replaced immediately, whatever directory it names.
    #[must_use]
    pub fn after(self, predecessor: Option<String>) -> Self {
        Registration { predecessor, ..self }
    }

    /// Registers the name. Call it in every new session, because an ephemeral node cannot change its owner.
    ///
    /// An existing node is replaced immediately if it belongs to this process or to the one given to
    /// [`Registration::after`]. If `predecessor_is_dead` (the caller has locked `state_dir`), so is a node with our
    /// boot id and `state_dir`. Otherwise this waits as long as a dead agent's session can last. If the node survives
    /// or is refreshed, its owner is alive. `view` is used only for wakeups.
    pub async fn claim(
        &self,
        record: &AgentRecord,
        predecessor_is_dead: bool,
        view: &mut watch::Receiver<Arc<ClusterSnapshot>>,
    ) -> Result<(), RegistrationError> {
        let node = self.writer.tree.node(&self.path());
        let mut first_sighting = None;
        let mut retries = 0;

        loop {
            view.mark_unchanged();
            let live = self.writer.session_handle.live().map_err(RegistrationError::NoAnswer)?;
            let existing = read_registration(&live, &node).await?;

            let ops = match &existing {
                None => vec![self.create_op(record)],
                Some((_, stat)) if stat.ephemeral_owner == live.id => vec![self.set_op(record, stat.version)],
                Some((bytes, stat)) => {
                    if let Some(other) = self.other_agent(record, predecessor_is_dead, bytes) {
                        let wait = self.remaining_wait(&live, stat, other, &mut first_sighting)?;
                        // Read the node again after either a change or the timeout.
                        let _ = timeout(wait, view.changed()).await;
                        continue;
                    }
                    vec![Op::Delete(self.path(), stat.version), self.create_op(record)]
                }
            };

            let why = match self.writer.transact(&live, &ops).await {
                Outcome::Done { .. } => {
                    self.session.store(live.id, Ordering::Release);
                    return Ok(());
                }
                Outcome::Unknown { why } | Outcome::NotDone { why } => return Err(RegistrationError::NoAnswer(why)),
                Outcome::Rejected { why, .. } => why,
            };

            let conflicts_with_read = match why {
                Refusal::NodeExists | Refusal::BadVersion => true,
                // For a create, `NoNode` means that the parent is missing.
                Refusal::NoNode => existing.is_some(),
                _ => false,
            };
            if !conflicts_with_read {
                return Err(RegistrationError::Refused { node, why });
            }

            // Either another client was faster, or our server disagrees with the leader despite the sync.
            if retries == MAX_RETRIES {
                self.writer.suspect_server(&format!("{node}: {why}"));
                let text = format!("{node}: ZooKeeper reads and writes are inconsistent: {why}");
                return Err(RegistrationError::NoAnswer(text.into()));
            }
            retries += 1;
        }
    }

    /// Returns how much longer to wait for the node of the `other` agent to expire. The first call starts the wait, and
    /// records that in `first_sighting`.
    ///
    /// # Errors
    /// The other agent is alive: it has refreshed its node, or the node has outlasted a dead agent's session.
    fn remaining_wait(
        &self,
        live: &LiveSession,
        stat: &Stat,
        other: String,
        first_sighting: &mut Option<Sighting>,
    ) -> Result<Duration, RegistrationError> {
        let is_first_sighting = first_sighting.is_none();
        let first = first_sighting.get_or_insert(Sighting {
            stat: *stat,
            at: (self.clock)(),
        });

        let deadline = first.at + session_expiry_wait(live.granted);
        let remaining = deadline.until((self.clock)());
        if refreshed(&first.stat, stat) || remaining.is_zero() {
            return Err(RegistrationError::Taken {
                name: self.name.clone(),
                other,
            });
        }

        if is_first_sighting {
            let node = self.writer.tree.node(&self.path());
            info!(
                event = "name_taken",
                node, other, "agent name in use; waiting for the other session to expire"
            );
        }
        Ok(remaining)
    }

    /// Describes the agent that wrote `bytes`. Returns `None` for this process or its dead predecessor.
    fn other_agent(&self, record: &AgentRecord, predecessor_is_dead: bool, bytes: &[u8]) -> Option<String> {
        let other = match decode::<AgentRecord>(bytes) {
            Ok(other) => other,
            Err(why) => return Some(format!("unreadable agent record: {}", why.text())),
        };

        let is_this_process = other.instance == record.instance;
        let is_named_predecessor = self.predecessor.as_ref() == Some(&other.instance);
        let held_our_lock = predecessor_is_dead && same_state_dir(record, &other);
        if is_this_process || is_named_predecessor || held_our_lock {
            return None;
        }

        Some(format!("{}, instance {}", other.address, other.instance))
    }

    /// Publishes an observation. A lease holder publishes as part of its renewal instead.
    pub async fn publish(&self, record: &AgentRecord) -> Outcome {
        let live = match self.writer.session_handle.live() {
            Ok(live) => live,
            Err(why) => return Outcome::NotDone { why },
        };
        let Some(set) = self.publish_op(record, &live) else {
            return Outcome::NotDone {
                why: "the agent is not registered in this session yet".into(),
            };
        };

        match self.writer.transact(&live, &[set]).await {
            Outcome::Rejected {
                why: Refusal::NoNode, ..
            } if self.is_registered_in(&live) => {
                // The node was deleted manually.
                let create = self.create_op(record);
                self.writer.transact(&live, &[create]).await
            }
            outcome => outcome,
        }
    }

    /// Deletes the node before an orderly stop. The session outlives the process, so an election would otherwise still
    /// expect this agent's vote.
    pub async fn unregister(&self) {
        let registered_session = self.session.swap(NO_SESSION, Ordering::AcqRel);
        if let Ok(live) = self.writer.session_handle.live()
            && live.id == registered_session
        {
            let delete = Op::Delete(self.path(), ANY_VERSION);
            self.writer.transact(&live, &[delete]).await;
        }
    }

    /// Returns the operation that publishes `record`, or `None` if the name is not registered in this session.
    pub(super) fn publish_op(&self, record: &AgentRecord, live: &LiveSession) -> Option<Op> {
        if !self.is_registered_in(live) {
            return None;
        }
        Some(self.set_op(record, ANY_VERSION))
    }

    fn is_registered_in(&self, live: &LiveSession) -> bool {
        self.session.load(Ordering::Acquire) == live.id
    }

    fn create_op(&self, record: &AgentRecord) -> Op {
        Op::Create(self.path(), Record::Agent(Box::new(record.clone())))
    }

    fn set_op(&self, record: &AgentRecord, version: i32) -> Op {
        Op::Set(self.path(), Record::Agent(Box::new(record.clone())), version)
    }

    fn path(&self) -> Path {
        Path::Agent(self.name.clone())
    }
}

/// Reads an agent's node after a `sync`. Returns `None` if it does not exist.
async fn read_registration(live: &LiveSession, node: &str) -> Result<Option<(Vec<u8>, Stat)>, RegistrationError> {
    match live.read_back(node).await {
        Ok(found) => Ok(found),
        Err(CallError::Zookeeper(Error::NoAuth)) => Err(RegistrationError::Refused {
            node: node.to_owned(),
            why: Refusal::NoAuth,
        }),
        Err(error) => Err(RegistrationError::NoAnswer(error.into())),
    }
}

/// Returns whether `other` held the `state_dir` lock that we hold now. The boot id is not enough, since containers
/// share it. The address may change at a restart, and a primary's agent that waited for its predecessor would lose the
/// lease.
fn same_state_dir(record: &AgentRecord, other: &AgentRecord) -> bool {
    other.home.is_some() && other.home == record.home && other.boot_id == record.boot_id
}

/// Returns whether updates prove the owner alive. One write may have been in flight when it died, but not two.
fn refreshed(first: &Stat, now: &Stat) -> bool {
    let was_recreated = now.czxid != first.czxid;
    let was_written_twice = now.version > first.version.saturating_add(1);
    was_recreated || was_written_twice
}

/// Returns how long a dead client's session can last: the timeout, rounded up to a ZooKeeper tick. Clients cannot query
/// the tick, but it is at most half the minimum session timeout.
fn session_expiry_wait(granted: Duration) -> Duration {
    granted * 3 / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(address: &str, boot_id: &str, home: Option<&str>) -> AgentRecord {
        let json = serde_json::json!({
            "name": "db1", "address": address, "boot_id": boot_id, "home": home, "instance": "i", "agent_version": "0",
            "format": 1, "intervals": {"renew_ms": 1000, "heartbeat_ms": 1000},
            "proposes": {"durability": "async", "sync_replicas": 1}, "replication_user": "repl",
            "limits": {"cooldown_ms": 60_000, "max_lag_ms": 30_000},
            "at": "2026-11-30T10:00:00.000Z", "priority": 100, "role": "primary", "row": "SteadyPrimary",
            "reason": "primary", "detail": "",
            "server": null,
        });
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn predecessor_is_identified_by_state_dir_not_address() {
        let record = agent("db1:3306", "boot", Some("home"));
        for (other, expected) in [
            (agent("10.0.0.1:3306", "boot", Some("home")), true),
            (agent("db1:3306", "boot", Some("another")), false),
            (agent("db1:3306", "another", Some("home")), false),
            (agent("db1:3306", "boot", None), false),
        ] {
            assert_eq!(same_state_dir(&record, &other), expected, "{other:?}");
        }
    }
}

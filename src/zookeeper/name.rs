//! Our own name among the agents: taking it at the start, and publishing observations under it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tracing::info;
use zookeeper_client::{Error, Stat};

use super::Clock;
use super::session::{CallError, Live};
use super::tree::decode;
use super::writer::{Outcome, Refusal, Writer};
use crate::core::action::{Op, Path, Record};
use crate::core::records::AgentRecord;
use crate::core::time::Moment;
use crate::core::view::Ensemble;

/// Any version: nobody else writes this node as long as the name is ours.
const ANY: i32 = -1;

/// How often in a row what was read just now may be refused as no longer true.
const TRIES: u32 = 20;

/// Why the name could not be taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Another agent uses it (exit code 5).
    #[error(
        "another agent named \"{name}\" is running ({other}); \
         hint: set a unique `name`, or stop the other agent and wait for its session to expire"
    )]
    Taken {
        /// The name.
        name: String,
        /// Who uses it, as far as can be read.
        other: String,
    },
    /// The server does not allow it.
    #[error("creating {node}: {why}")]
    Refused {
        /// The node.
        node: String,
        /// Why.
        why: Refusal,
    },
    /// ZooKeeper did not answer. To be tried again when it is connected; a name that was taken without our knowing is
    /// then found to be ours.
    #[error("registering the agent name: {0}")]
    NoAnswer(String),
}

/// `agents/<name>`, our own.
#[derive(Debug)]
pub struct Name {
    writer: Writer,
    clock: Clock,
    name: String,
    /// See [`Name::after`].
    predecessor: Option<String>,
    /// The session in which it was taken; 0 for none.
    session: AtomicI64,
}

/// What the node says of its owner.
enum Owner {
    /// Present session.
    Ours,
    /// An earlier session of this process, or our dead predecessor.
    Former,
    Stranger(String),
}

impl Name {
    /// For the agent `name`. Nothing is written yet.
    #[must_use]
    pub fn new(writer: Writer, name: String, clock: Clock) -> Self {
        Name { writer, clock, name, predecessor: None, session: AtomicI64::new(0) }
    }

    /// With the instance of this agent's last process, where the caller knows that it is dead by another proof than the lock on
    /// `state_dir`: its node is replaced at once, whatever it says of its directory.
    #[must_use]
    pub fn after(self, predecessor: Option<String>) -> Self {
        Name { predecessor, ..self }
    }

    /// Takes the name: at the start, and again in every new session (an ephemeral node cannot change its owner).
    ///
    /// A node of a former session of this process is replaced at once; so is one with our boot id and `state_dir` when
    /// `predecessor_is_dead` (the caller holds the lock on that directory), and that of [`Name::after`]. Any other gets the time within which a dead
    /// agent's session must end; when it is still there by then, or is being refreshed, its owner lives.
    /// `view` only wakes this up.
    ///
    /// # Errors
    /// [`NameError`]; nothing was changed.
    pub async fn claim(
        &self,
        own: &AgentRecord,
        predecessor_is_dead: bool,
        view: &mut watch::Receiver<Arc<Ensemble>>,
    ) -> Result<(), NameError> {
        let path = Path::Agent(self.name.clone());
        let node = self.writer.tree.node(&path);
        let mut stranger: Option<(Stat, Moment)> = None;
        let mut tries = 0..TRIES;
        loop {
            view.mark_unchanged();
            let live = self.writer.link.live().map_err(NameError::NoAnswer)?;
            let found = match live.read_back(&node).await {
                Ok(found) => found,
                Err(CallError::Zookeeper(Error::NoAuth)) => {
                    return Err(NameError::Refused { node, why: Refusal::NoAuth });
                }
                Err(error) => return Err(NameError::NoAnswer(error.to_string())),
            };
            let record = || Record::Agent(Box::new(own.clone()));
            let ops = match &found {
                None => vec![Op::Create(path.clone(), record())],
                Some((bytes, stat)) => match self.owner(own, predecessor_is_dead, bytes, stat, &live) {
                    Owner::Ours => vec![Op::Set(path.clone(), record(), stat.version)],
                    Owner::Former => {
                        vec![Op::Delete(path.clone(), stat.version), Op::Create(path.clone(), record())]
                    }
                    Owner::Stranger(other) => {
                        let known = stranger.is_some();
                        let (first, since) = stranger.get_or_insert((*stat, (self.clock)()));
                        let left = (*since + patience(&live)).until((self.clock)());
                        if refreshed(first, stat) || left.is_zero() {
                            return Err(NameError::Taken { name: self.name.clone(), other });
                        }
                        if !known {
                            info!(
                                event = "name_taken",
                                node, other, "agent name in use; waiting for the other session to expire"
                            );
                        }
                        // Whatever ends the waiting, the node is looked at again.
                        let _ = timeout(left, view.changed()).await;
                        continue;
                    }
                },
            };
            match self.writer.transact(&live, &ops).await {
                Outcome::Done { .. } => {
                    self.session.store(live.id, Ordering::Release);
                    return Ok(());
                }
                // Without its parent a create says the same.
                Outcome::Rejected { why: Refusal::NoNode, .. } if found.is_none() => {
                    return Err(NameError::Refused { node, why: Refusal::NoNode });
                }
                // Somebody was faster, or what we read (after a sync) is not what the leader knows.
                Outcome::Rejected {
                    why: why @ (Refusal::NodeExists | Refusal::BadVersion | Refusal::NoNode), ..
                } => {
                    if tries.next().is_none() {
                        self.writer.doubt(&format!("{node}: {why}"));
                        return Err(NameError::NoAnswer(format!(
                            "{node}: ZooKeeper reads and writes are inconsistent: {why}"
                        )));
                    }
                }
                Outcome::Rejected { why, .. } => return Err(NameError::Refused { node, why }),
                Outcome::Unknown { why } | Outcome::NotDone { why } => return Err(NameError::NoAnswer(why)),
            }
        }
    }

    fn owner(&self, own: &AgentRecord, predecessor_is_dead: bool, bytes: &[u8], stat: &Stat, live: &Live) -> Owner {
        if stat.ephemeral_owner == live.id {
            return Owner::Ours;
        }
        match decode::<AgentRecord>(bytes) {
            Ok(other) => {
                let known = other.instance == own.instance || self.predecessor.as_ref() == Some(&other.instance);
                if known || (predecessor_is_dead && same_place(own, &other)) {
                    Owner::Former
                } else {
                    Owner::Stranger(format!("{}, instance {}", other.address, other.instance))
                }
            }
            Err(why) => Owner::Stranger(format!("unreadable agent record: {why}")),
        }
    }

    /// Publishes an observation: for agents that hold no lease (with one it rides along in the renewal).
    pub async fn publish(&self, record: &AgentRecord) -> Outcome {
        let live = match self.writer.link.live() {
            Ok(live) => live,
            Err(why) => return Outcome::NotDone { why },
        };
        let Some(set) = self.carried(record, &live) else {
            return Outcome::NotDone { why: "the agent is not registered in this session yet".to_owned() };
        };
        match self.writer.transact(&live, &[set]).await {
            Outcome::Rejected { why: Refusal::NoNode, .. } => {
                self.writer.transact(&live, &[self.created(record)]).await
            }
            outcome => outcome,
        }
    }

    /// The operation that publishes `record`; none while the name is not taken in this session.
    pub(super) fn carried(&self, record: &AgentRecord, live: &Live) -> Option<Op> {
        let taken = self.session.load(Ordering::Acquire) == live.id;
        taken.then(|| Op::Set(Path::Agent(self.name.clone()), Record::Agent(Box::new(record.clone())), ANY))
    }

    /// The same for a node that has vanished (somebody removed it by hand).
    pub(super) fn created(&self, record: &AgentRecord) -> Op {
        Op::Create(Path::Agent(self.name.clone()), Record::Agent(Box::new(record.clone())))
    }
}

/// Whether the lock that proves our predecessor dead is the one that `other` held. The boot id alone does not tell: several agents on one host
/// (containers, namespaces) share it. Nor does the address, which a restart may change: a primary's agent that waited for its own predecessor
/// would let the lease run out. It tells where an agent of an older version does not name its `state_dir`.
fn same_place(own: &AgentRecord, other: &AgentRecord) -> bool {
    let same_home = if other.home.is_some() { other.home == own.home } else { other.address == own.address };
    same_home && other.boot_id == own.boot_id
}

/// Whether the owner is alive. One more version may have been under way when it died; a second one was not.
fn refreshed(first: &Stat, now: &Stat) -> bool {
    now.czxid != first.czxid || now.version > first.version.saturating_add(1)
}

/// A session ends T after its last sign of life, rounded up to a tick of the ensemble, which a client cannot learn but
/// which is at the most half of the shortest T that the ensemble grants.
fn patience(live: &Live) -> Duration {
    live.granted * 3 / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(address: &str, boot_id: &str, home: Option<&str>) -> AgentRecord {
        let json = serde_json::json!({
            "name": "db1", "address": address, "boot_id": boot_id, "home": home, "instance": "i", "agent_version": "0",
            "at": "2026-11-30T10:00:00.000Z", "priority": 100, "role": "primary", "row": "P11", "reason": "primary", "detail": "",
            "server": null,
        });
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn a_predecessor_is_known_by_its_state_dir_whatever_its_address() {
        let own = agent("db1:3306", "boot", Some("home"));
        for (other, expected) in [
            (agent("10.0.0.1:3306", "boot", Some("home")), true),
            (agent("db1:3306", "boot", Some("another")), false),
            (agent("db1:3306", "another", Some("home")), false),
            (agent("db1:3306", "boot", None), true),
            (agent("10.0.0.1:3306", "boot", None), false),
        ] {
            assert_eq!(same_place(&own, &other), expected, "{other:?}");
        }
    }
}

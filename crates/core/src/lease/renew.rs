//! One renewal of the lease.

use std::time::Duration;

use super::keeper::{
    Attempt, Connection, Event, Keeper, LeaseNode, Operation, ReadResult, Resolved, Step, describe_loss,
};
use super::outcome::{Outcome, Refusal};
use crate::model::action::{Op, Path, Record};
use crate::model::gtid::GtidSet;
use crate::model::message::Message;
use crate::model::records::Lease;
use crate::model::time::{Moment, milliseconds};

/// The version that `master` must have. Agents create and delete that node, but never rewrite it.
pub(crate) const MASTER_VERSION: i32 = 0;

/// A pause to record in the lease at the next renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PauseTerm {
    /// The operation id of the `pause` request.
    pub operation: String,
    /// When the pause expires.
    pub until: Moment,
}

/// The values that the controller wants in the next renewal.
#[derive(Debug, Clone, Copy, Default)]
pub struct Wanted<'a> {
    /// The server is writable, or is about to be.
    pub writes_enabled: bool,
    /// The pause to record in the lease.
    pub pause: Option<&'a PauseTerm>,
    /// The failsafe window (`failsafe_window_ms`). `None` keeps the current one.
    pub failsafe_window: Option<Duration>,
    /// The epoch and version of `topology`, as last read. Needed to replace a damaged `lease`.
    pub topology: Option<(u64, i32)>,
    /// Drops all other GTIDs from the watermark, which otherwise only grows.
    pub watermark_limit: Option<&'a GtidSet>,
}

/// The result of a renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Renewal {
    /// Confirmed by the response or by reading the node back.
    Renewed {
        /// Time from sending to confirmation.
        took: Duration,
    },
    /// We hold no lease. The driver must publish the agent record itself.
    NotHeld,
    /// The lease is definitely lost. [`Keeper::lease`] is now `None`.
    Lost {
        /// What happened to the lease.
        why: Message,
    },
    /// An earlier session owns our `master` node. Renewals resume once a transaction recreates it and writes the lease.
    /// The lease stays valid until it expires. The driver must publish the agent record itself.
    OtherSession,
    /// No response. The lease stays valid until it expires. The next renewal first resolves this one.
    Unknown {
        /// Why no response arrived.
        why: Message,
    },
    /// Not applied so far. The lease stays valid until it expires.
    NotDone {
        /// What prevented the renewal.
        why: Message,
    },
}

/// A renewal in progress. One transaction checks that `master` exists, requires the `lease` version of our last write,
/// and updates `agents/<name>`.
///
/// A pause extends the TTL to the rest of the pause. The next renewal without it restores the normal TTL.
#[derive(Debug)]
pub struct Renew {
    connection: Connection,
    writes_enabled: bool,
    pause: Option<PauseTerm>,
    failsafe_window: Option<Duration>,
    /// See [`Wanted::topology`].
    topology: Option<(u64, i32)>,
    /// Set if this renewal replaces a damaged `lease`.
    replacing: Option<Replacement>,
    watermark: GtidSet,
    watermark_limit: Option<GtidSet>,
    agent_update: Option<Op>,
    /// When the transaction was last sent.
    sent: Moment,
    reading: Reading,
}

/// The versions that a renewal requires when it replaces an unreadable or deleted `lease`.
#[derive(Debug, Clone, Copy)]
struct Replacement {
    /// `None` if the node was deleted.
    lease_version: Option<i32>,
    topology_version: i32,
}

/// Why the renewal reads the node.
#[derive(Debug)]
enum Reading {
    /// The outcome of an earlier write is unknown.
    EarlierWrite,
    /// The session that held the lease has ended. No renewal can detect a takeover, because none is sent until we own
    /// `master` again. Without this read, the local lease would stay stale forever.
    Takeover,
    /// This renewal got no response, for this reason.
    OwnWrite(Message),
    /// Another client has written or deleted the node.
    Conflict,
}

impl Renew {
    /// Starts a renewal. `agent_update` writes our agent record, and is `None` until this session has registered it.
    pub fn start(
        keeper: &mut Keeper,
        connection: Connection,
        wanted: Wanted<'_>,
        watermark: GtidSet,
        agent_update: Option<Op>,
        now: Moment,
    ) -> Step<Self> {
        let renew = Self {
            connection,
            writes_enabled: wanted.writes_enabled,
            pause: wanted.pause.cloned(),
            failsafe_window: wanted.failsafe_window,
            topology: wanted.topology,
            replacing: None,
            watermark,
            watermark_limit: wanted.watermark_limit.cloned(),
            agent_update,
            sent: now,
            reading: Reading::EarlierWrite,
        };

        if keeper.has_pending() {
            Step::Read(renew)
        } else {
            renew.send(keeper, now)
        }
    }

    /// Asks the driver to execute the renewal, provided that we hold the lease in the current session.
    fn send(self, keeper: &mut Keeper, now: Moment) -> Step<Self> {
        let Some(last) = keeper.confirmed().cloned() else {
            return Step::Done(Renewal::NotHeld);
        };
        if last.session != self.connection.session {
            // Another session owns `master` (`docs/internals/hazards.md#1-stale-renewal`).
            return self.read(Reading::Takeover);
        }

        // Count from before the call. Other agents may start their wait before the response arrives.
        let record = Lease {
            sent: keeper.stamp(now),
            ..self.next_record(keeper, &last.record, now)
        };
        let expected_version = match self.replacing {
            Some(replacement) => replacement.lease_version,
            None => Some(last.version),
        };

        let mut ops = vec![
            Op::Check(Path::Master, MASTER_VERSION),
            Op::put(Path::Lease, Record::Lease(record.clone()), expected_version),
        ];
        if let Some(replacement) = self.replacing {
            ops.push(Op::Check(Path::Topology, replacement.topology_version));
        }
        if let Some(agent_update) = &self.agent_update {
            ops.push(agent_update.clone());
        }

        let attempt = Attempt {
            record,
            sent: now,
            version: expected_version.map_or(0, |version| version + 1),
            session: last.session,
        };
        keeper.begin(attempt);
        Step::Write(Self { sent: now, ..self }, ops)
    }

    /// Asks the driver to read `lease`, and remembers why.
    fn read(self, reading: Reading) -> Step<Self> {
        Step::Read(Self { reading, ..self })
    }

    /// Ends the renewal successfully.
    fn renewed(&self, now: Moment) -> Step<Self> {
        let took = now.since(self.sent);
        Step::Done(Renewal::Renewed { took })
    }

    /// Ends the renewal by giving up the local lease.
    fn lose_lease(keeper: &mut Keeper, why: Message) -> Step<Self> {
        keeper.lose(why.clone());
        Step::Done(Renewal::Lost { why })
    }

    /// Ends a renewal that was not sent because an earlier session owns `master`. The lease is lost if `node` shows
    /// that someone else has written it.
    fn check_for_takeover(keeper: &mut Keeper, node: Option<&LeaseNode>) -> Step<Self> {
        // A missing node is no takeover (`docs/internals/hazards.md#32-empty-ensemble`).
        let Some(node) = node else {
            return Step::Done(Renewal::OtherSession);
        };

        let is_our_last_write = keeper
            .confirmed()
            .is_some_and(|last| node.is(&last.record, last.version));
        if is_our_last_write {
            Step::Done(Renewal::OtherSession)
        } else {
            Self::lose_lease(keeper, describe_loss(Some(node)))
        }
    }

    /// Continues after ZooKeeper has rejected the transaction because of its operation on `path`.
    fn on_rejected(mut self, keeper: &mut Keeper, path: Path, refusal: Refusal, now: Moment) -> Step<Self> {
        // The agent record must not cost the lease. Recreate it if it was deleted, or else leave it out.
        if matches!(path, Path::Agent(_)) {
            keeper.report(Event::AgentRecordRejected(refusal.message()));
            self.agent_update = match self.agent_update.take() {
                Some(Op::Set(path, record, _)) if refusal == Refusal::NoNode => Some(Op::Create(path, record)),
                _ => None,
            };
            return self.send(keeper, now);
        }

        if path == Path::Lease && matches!(refusal, Refusal::BadVersion | Refusal::NoNode) {
            keeper.discard();
            return self.read(Reading::Conflict);
        }

        let why = refusal.message().context(format!("{}/{path}", keeper.directory()));
        let is_master_deleted = refusal == Refusal::NoNode && path != Path::Topology;
        if is_master_deleted {
            return Self::lose_lease(keeper, why);
        }

        // No agent rewrites `master`, so another version of it is no takeover. The controller recreates it.
        keeper.discard();
        Step::Done(Renewal::NotDone { why })
    }

    /// Tries once to replace an unreadable or deleted `lease`, provided that `topology` is still in our epoch. The node
    /// no longer shows whether another member has claimed the role, but every claim begins an epoch.
    fn replace(mut self, keeper: &mut Keeper, node: Option<&LeaseNode>, now: Moment) -> Step<Self> {
        let why = describe_loss(node);

        if self.replacing.is_none()
            && let Some((topology_epoch, topology_version)) = self.topology
            && keeper
                .confirmed()
                .is_some_and(|last| last.record.epoch == topology_epoch)
        {
            keeper.report(Event::Replacing(why));
            self.replacing = Some(Replacement {
                lease_version: node.map(|node| node.version),
                topology_version,
            });
            return self.send(keeper, now);
        }

        if node.is_none() {
            // The other members do not wait for a lease that they cannot see.
            return Self::lose_lease(keeper, why);
        }
        Step::Done(Renewal::NotDone { why })
    }

    /// Returns the record that follows `last`. The caller sets its send time.
    fn next_record(&self, keeper: &mut Keeper, last: &Lease, now: Moment) -> Lease {
        // The granted timeout can change with `session_timeout` or the ensemble's limits.
        let granted = self.connection.granted;
        let ttl = match &self.pause {
            Some(pause) => {
                let rest_of_pause = pause.until.until(now);
                rest_of_pause.max(granted)
            }
            None => granted,
        };

        let failsafe_window_ms = match self.failsafe_window.map(milliseconds) {
            None => last.failsafe_window_ms,
            Some(wanted) if last.writes_enabled => keeper.next_window_ms(last, wanted, granted, now),
            // The previous holder may still be in failsafe mode, and our successor must wait for that too.
            Some(wanted) => wanted.max(last.failsafe_window_ms),
        };

        // Earlier acknowledgements still count, even if this process has seen no heartbeat yet.
        let mut watermark = last.watermark.union(&self.watermark);
        if let Some(limit) = &self.watermark_limit {
            watermark = watermark.intersection(limit);
        }

        Lease {
            sequence: last.sequence + 1,
            ttl_ms: milliseconds(ttl).min(Lease::FOREVER_MS),
            failsafe_window_ms,
            // Never clear `writes_enabled`: the request may predate the acquisition.
            writes_enabled: last.writes_enabled || self.writes_enabled,
            watermark,
            paused: self.pause.as_ref().map(|pause| pause.operation.clone()),
            ..last.clone()
        }
    }
}

impl Operation for Renew {
    type Output = Renewal;

    fn on_read(self, keeper: &mut Keeper, result: ReadResult, now: Moment) -> Step<Self> {
        let node = match result {
            Ok(node) => node,
            Err(read_error) => {
                let why = match self.reading {
                    Reading::OwnWrite(write_error) => write_error,
                    _ => read_error,
                };
                return Step::Done(Renewal::Unknown { why });
            }
        };
        let node = node.as_ref();

        if matches!(self.reading, Reading::Takeover | Reading::Conflict) {
            match keeper.resolve_unseen(node) {
                Some(Resolved::Lost(why)) => return Step::Done(Renewal::Lost { why }),
                Some(_) => return self.send(keeper, now),
                None => {}
            }
        }

        match &self.reading {
            Reading::EarlierWrite => match keeper.resolve(node) {
                Resolved::Acquired | Resolved::Applied | Resolved::NotApplied => self.send(keeper, now),
                Resolved::Lost(why) => Step::Done(Renewal::Lost { why }),
            },
            Reading::OwnWrite(write_error) => match keeper.resolve(node) {
                Resolved::Acquired | Resolved::Applied => self.renewed(now),
                Resolved::NotApplied => Step::Done(Renewal::NotDone {
                    why: write_error.clone().context("the renewal was not applied"),
                }),
                Resolved::Lost(why) => Step::Done(Renewal::Lost { why }),
            },
            Reading::Takeover => Self::check_for_takeover(keeper, node),
            Reading::Conflict => {
                let is_deleted_or_unreadable = node.is_none_or(|node| node.record.is_err());
                if is_deleted_or_unreadable {
                    self.replace(keeper, node, now)
                } else {
                    Self::lose_lease(keeper, describe_loss(node))
                }
            }
        }
    }

    fn on_write(self, keeper: &mut Keeper, outcome: Outcome, now: Moment) -> Step<Self> {
        match outcome {
            Outcome::Done { .. } => {
                keeper.confirm();
                self.renewed(now)
            }
            Outcome::Rejected { path, why, .. } => self.on_rejected(keeper, path, why, now),
            Outcome::NotDone { why } => {
                keeper.discard();
                Step::Done(Renewal::NotDone { why })
            }
            Outcome::Unknown { why } => self.read(Reading::OwnWrite(why)),
        }
    }
}

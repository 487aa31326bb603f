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

/// `master` is created and deleted, never rewritten.
pub const MASTER_VERSION: i32 = 0;

/// A pause to record in the lease at the next renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PauseTerm {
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
    Lost { why: Message },
    /// An earlier session owns our `master` node. Renewals resume once a transaction recreates it and writes the lease.
    /// The lease stays valid until it expires. The driver must publish the agent record itself.
    OtherSession,
    /// No response. The lease stays valid until it expires. The next renewal first resolves this one.
    Unknown { why: Message },
    /// Definitely not applied. The lease stays valid until it expires.
    NotDone { why: Message },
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
    topology: Option<(u64, i32)>,
    /// The versions of the damaged `lease` that this renewal replaces (`None` if it was deleted), and of `topology`.
    replacing: Option<(Option<i32>, i32)>,
    watermark: GtidSet,
    watermark_limit: Option<GtidSet>,
    agent_update: Option<Op>,
    /// When the transaction was last sent.
    sent: Moment,
    reading: Reading,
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
        let Wanted {
            writes_enabled,
            pause,
            failsafe_window,
            topology,
            watermark_limit,
        } = wanted;
        let (pause, reading, replacing, sent) = (pause.cloned(), Reading::EarlierWrite, None, now);
        let renew = Self {
            connection,
            writes_enabled,
            pause,
            failsafe_window,
            topology,
            replacing,
            watermark,
            watermark_limit: watermark_limit.cloned(),
            agent_update,
            sent,
            reading,
        };
        if keeper.has_pending() {
            Step::Read(renew)
        } else {
            renew.send(keeper, now)
        }
    }

    fn send(self, keeper: &mut Keeper, now: Moment) -> Step<Self> {
        let Some(last) = keeper.confirmed() else {
            return Step::Done(Renewal::NotHeld);
        };
        if last.session != self.connection.session {
            // Another session owns `master` (`docs/internals/hazards.md#1-stale-renewal`).
            return Step::Read(Self {
                reading: Reading::Takeover,
                ..self
            });
        }
        // Count from before the call. Other agents may start their wait before the response arrives.
        let record = Lease {
            sent: keeper.stamp(now),
            ..self.next_record(&last.record, now)
        };
        let version = self.replacing.map_or(Some(last.version), |(version, _)| version);
        let (write, version) = match version {
            Some(version) => (
                Op::Set(Path::Lease, Record::Lease(record.clone()), version),
                version + 1,
            ),
            None => (Op::Create(Path::Lease, Record::Lease(record.clone())), 0),
        };
        let mut ops = vec![Op::Check(Path::Master, MASTER_VERSION), write];
        ops.extend(self.replacing.map(|(_, topology)| Op::Check(Path::Topology, topology)));
        ops.extend(self.agent_update.clone());
        let attempt = Attempt {
            record,
            sent: now,
            version,
            session: last.session,
        };
        keeper.begin(attempt);
        Step::Write(Self { sent: now, ..self }, ops)
    }

    /// Replaces an unreadable or deleted node. It no longer shows whether another member has claimed the role, but
    /// every claim begins an epoch.
    fn replace(self, keeper: &mut Keeper, node: Option<&LeaseNode>, now: Moment) -> Step<Self> {
        let (epoch, why) = (keeper.confirmed().map(|last| last.record.epoch), describe_loss(node));
        match self
            .topology
            .filter(|(current, _)| Some(*current) == epoch && self.replacing.is_none())
        {
            Some((_, topology)) => {
                keeper.report(Event::Replacing(why));
                Self {
                    replacing: Some((node.map(|node| node.version), topology)),
                    ..self
                }
                .send(keeper, now)
            }
            None if node.is_some() => Step::Done(Renewal::NotDone { why }),
            // The other members do not wait for a lease that they cannot see.
            None => {
                keeper.lose(why.clone());
                Step::Done(Renewal::Lost { why })
            }
        }
    }

    fn next_record(&self, last: &Lease, now: Moment) -> Lease {
        // The granted timeout can change with `session_timeout` or the ensemble's limits.
        let granted = self.connection.granted;
        let ttl = self
            .pause
            .as_ref()
            .map_or(granted, |pause| pause.until.until(now).max(granted));
        let failsafe_window_ms = match self.failsafe_window.map(milliseconds) {
            None => last.failsafe_window_ms,
            Some(wanted) if last.writes_enabled => wanted,
            // The previous holder may still be in failsafe mode, and our successor must wait for that too.
            Some(wanted) => wanted.max(last.failsafe_window_ms),
        };
        // Earlier acknowledgements still count, even if this process has seen no heartbeat yet.
        let watermark = last.watermark.union(&self.watermark);
        Lease {
            sequence: last.sequence + 1,
            ttl_ms: milliseconds(ttl).min(Lease::FOREVER_MS),
            failsafe_window_ms,
            // Never clear `writes_enabled`: the request may predate the acquisition.
            writes_enabled: last.writes_enabled || self.writes_enabled,
            watermark: self
                .watermark_limit
                .iter()
                .fold(watermark, |all, limit| all.intersection(limit)),
            paused: self.pause.as_ref().map(|pause| pause.operation.clone()),
            ..last.clone()
        }
    }
}

impl Operation for Renew {
    type Output = Renewal;

    fn on_read(self, keeper: &mut Keeper, result: ReadResult, now: Moment) -> Step<Self> {
        Step::Done(match (&self.reading, result) {
            (Reading::OwnWrite(why), Err(_)) => Renewal::Unknown { why: why.clone() },
            (_, Err(why)) => Renewal::Unknown { why },
            (Reading::EarlierWrite, Ok(node)) => match keeper.resolve(node.as_ref()) {
                Resolved::Lost(why) => Renewal::Lost { why },
                Resolved::Acquired | Resolved::Applied | Resolved::NotApplied => return self.send(keeper, now),
            },
            // A missing node is no takeover (`docs/internals/hazards.md#32-empty-ensemble`).
            (Reading::Takeover, Ok(None)) => Renewal::OtherSession,
            (Reading::Takeover, Ok(Some(node)))
                if keeper
                    .confirmed()
                    .is_some_and(|last| node.is(&last.record, last.version)) =>
            {
                Renewal::OtherSession
            }
            (Reading::Conflict, Ok(node)) if node.as_ref().is_none_or(|node| node.record.is_err()) => {
                return self.replace(keeper, node.as_ref(), now);
            }
            (Reading::Takeover | Reading::Conflict, Ok(node)) => {
                let why = describe_loss(node.as_ref());
                keeper.lose(why.clone());
                Renewal::Lost { why }
            }
            (Reading::OwnWrite(why), Ok(node)) => match keeper.resolve(node.as_ref()) {
                Resolved::Acquired | Resolved::Applied => Renewal::Renewed {
                    took: now.since(self.sent),
                },
                Resolved::NotApplied => Renewal::NotDone {
                    why: why.clone().context("the renewal was not applied"),
                },
                Resolved::Lost(why) => Renewal::Lost { why },
            },
        })
    }

    fn on_write(mut self, keeper: &mut Keeper, outcome: Outcome, now: Moment) -> Step<Self> {
        Step::Done(match outcome {
            Outcome::Done { .. } => {
                keeper.confirm();
                Renewal::Renewed {
                    took: now.since(self.sent),
                }
            }
            // The agent record must not cost the lease. Recreate it if it was deleted, or else leave it out.
            Outcome::Rejected {
                path: Path::Agent(_),
                why,
                ..
            } => {
                keeper.report(Event::AgentRecordRejected(why.message()));
                self.agent_update = match (self.agent_update.take(), why) {
                    (Some(Op::Set(path, record, _)), Refusal::NoNode) => Some(Op::Create(path, record)),
                    _ => None,
                };
                return self.send(keeper, now);
            }
            Outcome::Rejected {
                path: Path::Lease,
                why: Refusal::BadVersion | Refusal::NoNode,
                ..
            } => {
                keeper.discard();
                return Step::Read(Self {
                    reading: Reading::Conflict,
                    ..self
                });
            }
            // No agent rewrites `master`, so another version of it is no takeover. The controller recreates it.
            Outcome::Rejected { path, why: refusal, .. } => {
                let why = refusal.message().context(format!("{}/{path}", keeper.directory()));
                if refusal == Refusal::NoNode && path != Path::Topology {
                    keeper.lose(why.clone());
                    Renewal::Lost { why }
                } else {
                    keeper.discard();
                    Renewal::NotDone { why }
                }
            }
            Outcome::NotDone { why } => {
                keeper.discard();
                Renewal::NotDone { why }
            }
            Outcome::Unknown { why } => {
                return Step::Read(Self {
                    reading: Reading::OwnWrite(why),
                    ..self
                });
            }
        })
    }
}

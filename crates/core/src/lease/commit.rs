//! A transaction of the controller that writes the lease: a claim, a takeover or a release.

use super::keeper::{Attempt, Connection, Event, Keeper, Operation, ReadResult, Resolved, Step};
use super::outcome::Outcome;
use crate::model::action::{Op, Path, Record};
use crate::model::message::Message;
use crate::model::records::Lease;
use crate::model::time::Moment;

/// Returns whether a transaction writes the lease, and so must run as a [`Commit`].
pub fn writes_lease(ops: &[Op]) -> bool {
    ops.iter().any(|op| {
        matches!(
            op,
            Op::Set(Path::Lease, Record::Lease(_), _) | Op::Create(Path::Lease, Record::Lease(_))
        )
    })
}

/// A transaction in progress. On success it acquires, extends or releases the local lease.
///
/// After a lost response the node is read back. If that is inconclusive, usually because the connection is down, the
/// result is [`Outcome::Unknown`] and the next operation resolves it.
#[derive(Debug)]
pub struct Commit {
    session: i64,
    ops: Vec<Op>,
    /// The lease write that was sent. `None` while an earlier write is being resolved.
    sent: Option<LeaseWrite>,
    /// Why the transaction got no response.
    unanswered: Message,
}

/// The state of the `lease` node once a transaction is applied.
#[derive(Debug, Clone)]
struct LeaseWrite {
    record: Lease,
    version: i32,
}

impl Commit {
    /// Starts a transaction for which [`writes_lease`] holds.
    pub fn start(keeper: &mut Keeper, connection: Connection, ops: Vec<Op>, now: Moment) -> Step<Self> {
        let commit = Self {
            session: connection.session,
            ops,
            sent: None,
            unanswered: Message::default(),
        };

        if keeper.has_pending() {
            Step::Read(commit)
        } else {
            commit.send(keeper, now)
        }
    }

    /// Records the lease write as pending, and asks the driver to execute the transaction.
    fn send(mut self, keeper: &mut Keeper, now: Moment) -> Step<Self> {
        let Some(write) = complete_lease_write(&mut self.ops, keeper, now) else {
            return Step::Done(Outcome::NotDone {
                why: "the lease can only be created or updated".into(),
            });
        };

        let creates_master = self.ops.iter().any(|op| matches!(op, Op::Create(Path::Master, _)));
        let master_session = match keeper.confirmed() {
            Some(last) if !creates_master => last.session,
            _ => self.session,
        };
        self.sent = Some(write.clone());
        keeper.begin(Attempt {
            record: write.record,
            sent: now,
            version: write.version,
            session: master_session,
        });

        let ops = self.ops.clone();
        Step::Write(self, ops)
    }

    /// Resolves an earlier unanswered write. Then sends this transaction, unless the read failed or showed that the
    /// lease has been acquired or lost.
    fn resolve_earlier_write(self, keeper: &mut Keeper, result: ReadResult, now: Moment) -> Step<Self> {
        let node = match result {
            Ok(node) => node,
            Err(error) => {
                let write = if keeper.confirmed().is_some() {
                    "renewal"
                } else {
                    "acquisition"
                };
                let why = error.context(format!("the outcome of the last lease {write} is unknown"));
                return Step::Done(Outcome::NotDone { why });
            }
        };

        match keeper.resolve(node.as_ref()) {
            Resolved::Applied | Resolved::NotApplied => self.send(keeper, now),
            // The controller planned this write without knowing that we hold the lease.
            Resolved::Acquired => Step::Done(Outcome::NotDone {
                why: "an earlier transaction already acquired the lease".into(),
            }),
            Resolved::Lost(why) => Step::Done(Outcome::NotDone {
                why: why.context("the lease was already lost"),
            }),
        }
    }
}

impl Operation for Commit {
    type Output = Outcome;

    fn on_read(self, keeper: &mut Keeper, result: ReadResult, now: Moment) -> Step<Self> {
        let Some(LeaseWrite { record, version }) = &self.sent else {
            return self.resolve_earlier_write(keeper, result, now);
        };

        // Our transaction got no response, so infer its outcome from the node.
        let is_unchanged = match result {
            Ok(Some(node)) if node.is(record, *version) => {
                keeper.report(Event::CommitConfirmed);
                let outcome = confirmed_outcome(&self.ops);
                return self.on_write(keeper, outcome, now);
            }
            Ok(Some(node)) => node.version == version - 1,
            Ok(None) => *version == 0,
            Err(_) => false,
        };
        if !is_unchanged {
            // The read failed, or another agent has written since, possibly after our write.
            return Step::Done(Outcome::Unknown { why: self.unanswered });
        }

        keeper.mark_unseen();
        Step::Done(Outcome::NotDone {
            why: self.unanswered.context("the lease update was not applied"),
        })
    }

    fn on_write(self, keeper: &mut Keeper, outcome: Outcome, _: Moment) -> Step<Self> {
        match &outcome {
            Outcome::Done { .. } => keeper.confirm(),
            // After an unseen write, the conflict may be with ourselves. The next renewal reads the node.
            Outcome::Rejected {
                path: Path::Lease, why, ..
            } if keeper.confirmed().is_some() && !keeper.has_unseen() => {
                keeper.lose(why.message().context("lease"));
            }
            Outcome::Rejected { .. } | Outcome::NotDone { .. } => keeper.discard(),
            Outcome::Unknown { why } => {
                keeper.report(Event::CommitUnanswered(why.clone()));
                return Step::Read(Self {
                    unanswered: why.clone(),
                    ..self
                });
            }
        }

        Step::Done(outcome)
    }
}

/// Sets the send time of the lease write in `ops`. While we hold the lease, also updates its version, sequence number
/// and watermark, because renewals have continued since the controller's snapshot. Returns `None` if `ops` neither
/// create nor update the lease.
fn complete_lease_write(ops: &mut [Op], keeper: &Keeper, now: Moment) -> Option<LeaseWrite> {
    for op in ops {
        match op {
            Op::Set(Path::Lease, Record::Lease(lease), expected_version) => {
                if let Some(last) = keeper.confirmed() {
                    *expected_version = last.version;
                    lease.sequence = lease.sequence.max(last.record.sequence + 1);
                    if lease.epoch == last.record.epoch {
                        lease.watermark = lease.watermark.union(&last.record.watermark);
                    }

                    // Only a renewal may shrink such a window (`Keeper::next_window_ms`).
                    if last.record.failsafe_window_ms > last.record.ttl_ms {
                        lease.failsafe_window_ms = lease.failsafe_window_ms.max(last.record.failsafe_window_ms);
                    }
                }

                lease.sent = keeper.stamp(now);
                return Some(LeaseWrite {
                    record: lease.clone(),
                    version: *expected_version + 1,
                });
            }
            Op::Create(Path::Lease, Record::Lease(lease)) => {
                lease.sent = keeper.stamp(now);
                return Some(LeaseWrite {
                    record: lease.clone(),
                    version: 0,
                });
            }
            _ => {}
        }
    }

    None
}

/// Builds the outcome for `ops` that were confirmed by reading back.
fn confirmed_outcome(ops: &[Op]) -> Outcome {
    let mut created = Vec::new();
    let mut versions = Vec::new();

    for op in ops {
        match op {
            Op::Create(Path::NewLock | Path::NewIncident, _) | Op::Check(..) | Op::Delete(..) => {}
            Op::Create(path, _) => {
                created.push(path.clone());
                versions.push((path.clone(), 0));
            }
            Op::Set(path, _, version) => versions.push((path.clone(), version + 1)),
        }
    }

    Outcome::Done { created, versions }
}

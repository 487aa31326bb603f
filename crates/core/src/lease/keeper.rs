//! The local lease and the writes to it that are not confirmed yet.
//!
//! The lease is valid until `sent + T − drift` of the last confirmed write. T is the record's `ttl_ms`, which is also
//! how long the others wait after they first see that record.
//!
//! Only the node's version reveals a takeover, since a recreated `master` has version 0 again
//! (`docs/internals/hazards.md#1-stale-renewal`). Each attempt has a unique sequence number, so after a lost reply the
//! node shows which attempt was applied.

use std::collections::VecDeque;
use std::time::Duration;

use super::outcome::Outcome;
use crate::model::action::Op;
use crate::model::message::Message;
use crate::model::records::{Lease, Sent};
use crate::model::time::Moment;
use crate::model::timing::lease_length;
use crate::model::view::LocalLease;

/// The ZooKeeper session in which all requests of an operation are sent.
#[derive(Debug, Clone, Copy)]
pub struct Connection {
    pub session: i64,
    /// The session timeout that ZooKeeper granted.
    pub granted: Duration,
}

/// The `lease` node as read from ZooKeeper.
#[derive(Debug, Clone)]
pub struct LeaseNode {
    /// The record, or why it cannot be parsed.
    pub record: Result<Lease, Message>,
    pub version: i32,
}

impl LeaseNode {
    /// Returns whether the node is exactly the result of this write.
    pub(super) fn is(&self, record: &Lease, version: i32) -> bool {
        self.version == version && self.record.as_ref() == Ok(record)
    }
}

/// The `lease` node, `None` if it does not exist, or why the read failed.
pub type ReadResult = Result<Option<LeaseNode>, Message>;

/// A series of ZooKeeper requests that changes a [`Keeper`].
pub trait Operation: Sized {
    type Output;

    /// Continues after [`Step::Read`].
    fn on_read(self, keeper: &mut Keeper, result: ReadResult, now: Moment) -> Step<Self>;

    /// Continues after [`Step::Write`].
    fn on_write(self, keeper: &mut Keeper, outcome: Outcome, now: Moment) -> Step<Self>;
}

/// What an operation needs next.
#[must_use]
pub enum Step<O: Operation> {
    /// Read `lease` after a `sync`, and call [`Operation::on_read`].
    Read(O),
    /// Execute this transaction, and call [`Operation::on_write`].
    Write(O, Vec<Op>),
    /// The operation has finished.
    Done(O::Output),
}

/// Something that the driver should log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The lease is definitely lost, for this reason.
    Lost(Message),
    /// A [`super::Commit`] got no response, for this reason. The node is read back.
    CommitUnanswered(Message),
    /// That read showed that the write was applied.
    CommitConfirmed,
    /// A later operation found that an unanswered write had acquired the lease.
    ClaimConfirmed,
    /// ZooKeeper rejected the agent record in a renewal, for this reason.
    AgentRecordRejected(Message),
    /// A renewal replaces a `lease` that is damaged in this way.
    Replacing(Message),
}

/// A lease write that was sent.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    pub(super) record: Lease,
    pub(super) sent: Moment,
    /// The node's version once this write is applied.
    pub(super) version: i32,
    /// The session that owns our `master` once this write is applied.
    pub(super) session: i64,
}

impl Attempt {
    fn until(&self) -> Moment {
        // Allows for 2% clock drift.
        self.sent + lease_length(Duration::from_millis(self.record.ttl_ms))
    }

    fn extends(&self, earlier: &Self) -> bool {
        let is_same_pause = self.record.paused.is_some() && self.record.paused == earlier.record.paused;
        (is_same_pause || self.until() >= earlier.until())
            && self.record.failsafe_window_ms >= earlier.record.failsafe_window_ms
    }
}

/// What became of a write whose outcome was unknown.
pub(super) enum Resolved {
    /// It acquired the lease.
    Acquired,
    /// It updated the lease that we held.
    Applied,
    /// It was not applied, and no longer can be.
    NotApplied,
    /// The lease was taken over, deleted or released.
    Lost(Message),
}

/// The lease of one agent process.
#[derive(Debug)]
pub struct Keeper {
    name: String,
    instance: String,
    directory: String,
    /// Our last confirmed write. `None` if we hold no lease.
    confirmed: Option<Attempt>,
    /// A later write whose outcome is unknown.
    pending: Option<Attempt>,
    events: VecDeque<Event>,
}

impl Keeper {
    /// Creates the keeper for process `instance` of agent `name`. `directory` is the cluster's node, for messages.
    pub fn new(name: String, instance: String, directory: String) -> Self {
        Self {
            name,
            instance,
            directory,
            confirmed: None,
            pending: None,
            events: VecDeque::new(),
        }
    }

    /// Returns the local lease. `None` means never held, released or lost. An expired lease remains `Some`.
    ///
    /// Other agents may see a pending write before we get its response. A release, a shorter TTL or a shorter failsafe
    /// window therefore applies as soon as it is sent.
    pub fn lease(&self) -> Option<LocalLease> {
        let confirmed = self.confirmed.as_ref()?;
        let latest = self.pending.as_ref().unwrap_or(confirmed);
        self.is_ours(&latest.record).then(|| LocalLease {
            epoch: confirmed.record.epoch,
            until: confirmed.until().min(latest.until()),
            writes_enabled: confirmed.record.writes_enabled,
            inherited: false,
            failsafe_window: Duration::from_millis(
                confirmed
                    .record
                    .failsafe_window_ms
                    .min(latest.record.failsafe_window_ms),
            ),
        })
    }

    /// Returns whether we hold the lease, or an unanswered write may have acquired it.
    pub fn may_hold(&self) -> bool {
        self.confirmed.is_some() || self.pending.is_some()
    }

    /// Returns the next event to log.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    pub(super) fn report(&mut self, event: Event) {
        self.events.push_back(event);
    }

    pub(super) fn directory(&self) -> &str {
        &self.directory
    }

    pub(super) fn confirmed(&self) -> Option<&Attempt> {
        self.confirmed.as_ref()
    }

    pub(super) fn has_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns the `sent` field of a record that is sent now.
    pub(super) fn stamp(&self, now: Moment) -> Option<Sent> {
        Some(Sent::new(&self.instance, now))
    }

    fn is_ours(&self, record: &Lease) -> bool {
        record.name == self.name && !record.released
    }

    /// Records a write before it is sent, unless it can neither acquire nor change a lease of ours.
    pub(super) fn begin(&mut self, attempt: Attempt) {
        let affects_our_lease = self.confirmed.is_some() || self.is_ours(&attempt.record);
        self.pending = affects_our_lease.then_some(attempt);
    }

    /// Records that the pending write was applied.
    pub(super) fn confirm(&mut self) {
        if let Some(attempt) = self.pending.take() {
            self.confirmed = self.is_ours(&attempt.record).then_some(attempt);
        }
    }

    /// Records that the pending write was not applied.
    pub(super) fn discard(&mut self) {
        self.pending = None;
    }

    pub(super) fn lose(&mut self, why: Message) {
        (self.confirmed, self.pending) = (None, None);
        self.report(Event::Lost(why));
    }

    /// Resolves the pending write from the node that was read after it.
    ///
    /// A write that is not visible now can no longer be applied. ZooKeeper executes a session's calls in order, and
    /// rejects those sent through a server that the session has left.
    pub(super) fn resolve(&mut self, node: Option<&LeaseNode>) -> Resolved {
        let Some(pending) = &self.pending else {
            return Resolved::NotApplied;
        };
        let Some(confirmed) = &self.confirmed else {
            if node.is_some_and(|node| node.is(&pending.record, pending.version)) {
                self.confirm();
                self.report(Event::ClaimConfirmed);
                return Resolved::Acquired;
            }
            self.discard();
            return Resolved::NotApplied;
        };
        let why = match node {
            Some(node) if node.is(&pending.record, pending.version) => {
                self.confirm();
                if self.confirmed.is_some() {
                    return Resolved::Applied;
                }
                "this agent released the lease".into()
            }
            Some(node) if node.version == confirmed.version || node.version == pending.version - 1 => {
                self.discard();
                return Resolved::NotApplied;
            }
            // Nobody can tell any more whether it was applied. For a plain renewal, that does not matter.
            None if self.is_ours(&pending.record) && pending.extends(confirmed) => {
                self.discard();
                return Resolved::NotApplied;
            }
            node => describe_loss(node),
        };
        self.lose(why.clone());
        Resolved::Lost(why)
    }
}

/// Describes what happened to a lost lease.
pub(super) fn describe_loss(node: Option<&LeaseNode>) -> Message {
    match node.map(|node| &node.record) {
        Some(Ok(other)) => Message::new(format!("{} holds the lease in epoch {}", other.name, other.epoch)),
        Some(Err(why)) => why.clone().context("the lease node was overwritten"),
        None => "the lease node was deleted".into(),
    }
}

/// Returns until when the server may be writable: the later of the lease deadline and the failsafe deadline. Unless
/// the lease records `writes_enabled`, it may not.
pub fn writable_until(lease: Option<&LocalLease>, failsafe: Option<Moment>) -> Option<Moment> {
    let until = lease.filter(|lease| lease.writes_enabled)?.until;
    Some(failsafe.map_or(until, |failsafe| until.max(failsafe)))
}

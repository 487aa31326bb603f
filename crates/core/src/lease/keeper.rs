//! The local lease and the writes to it that are not confirmed yet.
//!
//! The lease is valid until `sent + T − drift` of the last confirmed write. T is the record's `ttl_ms`, which is also
//! how long the others wait after they first see that record.
//!
//! Only the node's version reveals a takeover, since a recreated `master` has version 0 again
//! (`docs/internals/hazards.md#1-stale-renewal`). Each attempt has a unique sequence number, so after a lost reply the
//! node shows which attempt was applied. An attempt that the node does not show may still land, until another write has
//! used up the version that it requires (`docs/internals/hazards.md#20-ambiguous-write`).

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
    /// The session id.
    pub session: i64,
    /// The session timeout that ZooKeeper granted.
    pub granted: Duration,
}

/// The `lease` node as read from ZooKeeper.
#[derive(Debug, Clone)]
pub struct LeaseNode {
    /// The record, or why it cannot be parsed.
    pub record: Result<Lease, Message>,
    /// The znode's version: 0 when it is created, and one more after each write.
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
    /// The result with which the operation finishes.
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
    /// Returns when the lease that this write grants expires for its holder.
    fn until(&self) -> Moment {
        // Allows for 2% clock drift.
        self.sent + lease_length(Duration::from_millis(self.record.ttl_ms))
    }

    /// Returns whether this write shortens neither the lease nor the failsafe window of `earlier`.
    fn extends(&self, earlier: &Self) -> bool {
        let is_same_pause = self.record.paused.is_some() && self.record.paused == earlier.record.paused;
        let keeps_deadline = is_same_pause || self.until() >= earlier.until();
        let keeps_failsafe_window = self.record.failsafe_window_ms >= earlier.record.failsafe_window_ms;
        keeps_deadline && keeps_failsafe_window
    }
}

/// A shorter failsafe window that the holder already uses, but may not record yet.
#[derive(Debug, Clone, Copy)]
struct Shrinking {
    to_ms: u64,
    since: Moment,
}

/// What became of a write whose outcome was unknown.
pub(super) enum Resolved {
    /// It acquired the lease.
    Acquired,
    /// It updated the lease that we held.
    Applied,
    /// It has not been applied so far.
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
    /// The unanswered writes since `confirmed` that a read has not shown. At most one of them can still land.
    unseen: Vec<Attempt>,
    shrinking: Option<Shrinking>,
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
            unseen: Vec::new(),
            shrinking: None,
            events: VecDeque::new(),
        }
    }

    /// Returns the local lease. `None` means never held, released or lost. An expired lease remains `Some`.
    ///
    /// Other agents may see a pending write before we get its response. A release, a shorter TTL or a shorter failsafe
    /// window therefore applies as soon as it is sent.
    pub fn lease(&self) -> Option<LocalLease> {
        let confirmed = self.confirmed.as_ref()?;
        let mut until = confirmed.until();
        let mut failsafe_window_ms = confirmed.record.failsafe_window_ms;
        for attempt in self.pending.iter().chain(&self.unseen) {
            if !self.is_ours(&attempt.record) {
                return None;
            }
            until = until.min(attempt.until());
            failsafe_window_ms = failsafe_window_ms.min(attempt.record.failsafe_window_ms);
        }
        if let Some(shrinking) = self.shrinking {
            failsafe_window_ms = failsafe_window_ms.min(shrinking.to_ms);
        }

        Some(LocalLease {
            epoch: confirmed.record.epoch,
            until,
            writes_enabled: confirmed.record.writes_enabled,
            inherited: false,
            failsafe_window: Duration::from_millis(failsafe_window_ms),
        })
    }

    /// Returns the failsafe window for a renewal that follows `last`, and lasts at least `ttl`.
    ///
    /// The guard may hold a deadline from the last window. If that can be later than the renewal's expiry, the window
    /// stays on record until it has been unused for its own length (`docs/internals/hazards.md#48-shrinking-window`).
    pub(super) fn next_window_ms(&mut self, last: &Lease, wanted_ms: u64, ttl: Duration, now: Moment) -> u64 {
        let last_window = Duration::from_millis(last.failsafe_window_ms);
        if wanted_ms >= last.failsafe_window_ms || last_window <= ttl {
            self.shrinking = None;
            return wanted_ms;
        }

        let since = self.shrinking.map_or(now, |shrinking| shrinking.since);
        self.shrinking = Some(Shrinking {
            to_ms: wanted_ms,
            since,
        });
        if now < since + last_window {
            last.failsafe_window_ms
        } else {
            wanted_ms
        }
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

    /// Returns whether `record` names this agent as the holder, and is not released.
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
            self.unseen.clear();
        }
    }

    /// Records that a read has not shown the pending write.
    pub(super) fn mark_unseen(&mut self) {
        let attempt = self.pending.take();
        // Without a lease, a late claim only leaves a `master` node, which the controller removes.
        if self.confirmed.is_some() {
            self.unseen.extend(attempt);
        }
    }

    /// Returns whether an earlier write may have changed the node's version unnoticed.
    pub(super) fn has_unseen(&self) -> bool {
        !self.unseen.is_empty()
    }

    /// Confirms the unseen write that `node` shows. `None` if it shows none.
    pub(super) fn resolve_unseen(&mut self, node: Option<&LeaseNode>) -> Option<Resolved> {
        let node = node?;
        let landed = self.unseen.iter().find(|write| node.is(&write.record, write.version))?;
        self.pending = Some(landed.clone());
        Some(self.resolve_as_applied())
    }

    /// Records that the pending write was not applied.
    pub(super) fn discard(&mut self) {
        self.pending = None;
    }

    /// Forgets the lease and any pending write, and reports the loss.
    pub(super) fn lose(&mut self, why: Message) {
        self.confirmed = None;
        self.pending = None;
        self.unseen.clear();
        self.report(Event::Lost(why));
    }

    /// Resolves the pending write from the node that was read after it.
    pub(super) fn resolve(&mut self, node: Option<&LeaseNode>) -> Resolved {
        let Some(pending) = self.pending.clone() else {
            return Resolved::NotApplied;
        };

        let was_applied = node.is_some_and(|node| node.is(&pending.record, pending.version));
        if was_applied {
            return self.resolve_as_applied();
        }

        // An earlier write has used up the version that the pending one requires.
        match self.resolve_unseen(node) {
            Some(Resolved::Lost(why)) => return Resolved::Lost(why),
            Some(_) => return Resolved::NotApplied,
            None => {}
        }

        if let Some(confirmed) = &self.confirmed {
            let still_holds_lease = match node {
                // The node has the version of our last write, or the version that the pending write was to replace.
                Some(node) => node.version == confirmed.version || node.version == pending.version - 1,
                // A deleted node does not show whether the write was applied. For a plain renewal, that is harmless.
                None => self.is_ours(&pending.record) && pending.extends(confirmed),
            };
            if !still_holds_lease {
                let why = describe_loss(node);
                self.lose(why.clone());
                return Resolved::Lost(why);
            }
        }

        self.mark_unseen();
        Resolved::NotApplied
    }

    /// Confirms the pending write, and returns whether it acquired, updated or released the lease.
    fn resolve_as_applied(&mut self) -> Resolved {
        let held_before = self.confirmed.is_some();
        self.confirm();
        let holds_now = self.confirmed.is_some();

        if !held_before {
            self.report(Event::ClaimConfirmed);
            return Resolved::Acquired;
        }
        if holds_now {
            return Resolved::Applied;
        }

        let why = Message::new("this agent released the lease");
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

/// Returns until when the server may be writable: the later of the lease deadline and the failsafe deadline. Returns
/// `None` if it must be read-only, because there is no lease that records `writes_enabled`.
pub fn writable_until(lease: Option<&LocalLease>, failsafe: Option<Moment>) -> Option<Moment> {
    let lease = lease?;
    if !lease.writes_enabled {
        return None;
    }

    match failsafe {
        Some(failsafe) => Some(lease.until.max(failsafe)),
        None => Some(lease.until),
    }
}

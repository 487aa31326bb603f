//! Detects stalled replication threads on the local server by comparing consecutive readings.

use std::time::Duration;

use crate::context::Context;
use crate::model::facts::{IoState, IoThread};
use crate::model::message::Message;
use crate::model::records::IoStall;
use crate::model::time::Moment;

/// How long a running replication thread may go without progress.
const NO_PROGRESS: Duration = Duration::from_secs(30);

/// How long a replica may receive nothing behind the primary before it reports that. It exceeds the age of a report.
const RECEIVE_TIME: Duration = Duration::from_secs(3);

/// The counters that show whether the replication threads make progress.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Counters {
    /// The number of received transactions.
    received: u64,
    /// The number of executed transactions.
    executed: u64,
    /// Advances while the IO thread receives one large transaction.
    read_position: u64,
    /// Advances while the applier executes one large transaction.
    row_operations: u64,
}

/// Tracks the progress of the replication threads across readings.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ReplicationProgress {
    /// When the last processed reading started.
    read_at: Option<Moment>,
    /// The counters in that reading.
    counters: Counters,
    /// When the running applier stalled with a backlog.
    applier_stalled_since: Option<Moment>,
    /// When the running IO thread stalled behind the primary.
    receiver_stalled_since: Option<Moment>,
    /// Since when the primary has been ahead and no transaction has arrived. The IO thread may still be reading.
    behind_since: Option<Moment>,
    /// Since when the IO thread has been writing the same event.
    writing_since: Option<Moment>,
    awaits_disk_space: bool,
}

impl ReplicationProgress {
    /// Processes the latest reading, unless it was already processed.
    pub(crate) fn observe(&mut self, ctx: &Context<'_>) {
        let Some((facts, read_at)) = &ctx.view.server.facts else {
            return;
        };
        if self.read_at >= Some(*read_at) {
            return;
        }
        self.read_at = Some(*read_at);

        let channel = facts.channel.as_ref();
        let received = facts.received();
        let current = Counters {
            received: received.count(),
            executed: facts.executed.count(),
            read_position: channel.map_or(0, |channel| channel.read_position),
            row_operations: channel.map_or(0, |channel| channel.row_operations),
        };
        let previous = std::mem::replace(&mut self.counters, current);

        let applier_runs = channel.is_some_and(|channel| channel.sql_running && channel.delay.is_zero());
        let has_backlog = current.executed < current.received;
        let applier_is_idle =
            current.executed == previous.executed && current.row_operations == previous.row_operations;
        let applier_is_stalled = applier_runs && has_backlog && applier_is_idle;
        track(&mut self.applier_stalled_since, applier_is_stalled, *read_at);

        let primary_is_ahead = ctx
            .lease_node()
            .is_some_and(|lease| lease.record.name != ctx.me() && !received.contains(&lease.record.watermark));
        let nothing_arrived = current.received == previous.received;
        track(&mut self.behind_since, primary_is_ahead && nothing_arrived, *read_at);

        let receiver_runs = channel.is_some_and(|channel| channel.io == IoThread::Yes);
        let receiver_is_idle = nothing_arrived && current.read_position == previous.read_position;
        let receiver_is_stalled = receiver_runs && primary_is_ahead && receiver_is_idle;
        track(&mut self.receiver_stalled_since, receiver_is_stalled, *read_at);

        let io_state = channel.map_or(IoState::Other, |channel| channel.io_state);
        let writes_same_event = io_state == IoState::Writing && receiver_is_idle;
        track(&mut self.writing_since, writes_same_event, *read_at);
        self.awaits_disk_space = io_state == IoState::AwaitingDiskSpace;
    }

    /// Returns what the IO thread is stalled on, if it is stalled. This is published as `ServerRecord::io_stall`.
    pub(crate) fn io_stall(&self) -> Option<IoStall> {
        if self.awaits_disk_space || self.has_lasted(self.writing_since, RECEIVE_TIME) {
            return Some(IoStall::Disk);
        }
        if self.has_lasted(self.receiver_stalled_since, RECEIVE_TIME) {
            return Some(IoStall::Source);
        }
        None
    }

    /// Returns whether a condition that began at `since` had lasted for `duration` at the last reading.
    fn has_lasted(&self, since: Option<Moment>, duration: Duration) -> bool {
        let Some(since) = since else { return false };
        self.read_at.is_some_and(|read_at| read_at >= since + duration)
    }

    /// Returns whether no transaction has arrived for [`RECEIVE_TIME`] although the primary is ahead. This is published
    /// as `ServerRecord::receives_nothing`.
    pub(crate) fn receives_nothing(&self) -> bool {
        self.has_lasted(self.behind_since, RECEIVE_TIME)
    }

    /// Returns whether the running applier has been stalled with a backlog for at least `duration`.
    pub(crate) fn is_stalled(&self, duration: Duration) -> bool {
        self.has_lasted(self.applier_stalled_since, duration)
    }
}

/// Sets `since` to `now` when a condition begins to hold, and clears it when the condition ends.
fn track(since: &mut Option<Moment>, holds: bool, now: Moment) {
    if !holds {
        *since = None;
    } else if since.is_none() {
        *since = Some(now);
    }
}

/// Describes a replication thread that has been stalled for [`NO_PROGRESS`], if there is one.
pub(super) fn no_progress(ctx: &Context<'_>, progress: &ReplicationProgress) -> Option<Message> {
    if progress.has_lasted(progress.applier_stalled_since, NO_PROGRESS) {
        let seconds = ctx.now.since(progress.applier_stalled_since?).as_secs();
        let hint = "check SHOW PROCESSLIST and the error log for long-running DDL, a lock or a full disk";
        return Some(Message::new(format!("the applier has made no progress for {seconds} s")).with_hint(hint));
    }

    if progress.has_lasted(progress.receiver_stalled_since, NO_PROGRESS) {
        let seconds = ctx.now.since(progress.receiver_stalled_since?).as_secs();
        let problem = format!("the IO thread has received nothing for {seconds} s although the primary is ahead");
        return Some(Message::new(problem).with_hint("check the MySQL error log for a full disk"));
    }
    None
}

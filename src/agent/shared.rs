//! What the tasks share. Each part has one writer.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::{Mutex, Notify, watch};
use tracing::{info, warn};

use super::note::Kept;
use crate::core::fenced::{Killed, Told, Word};
use crate::core::gtid::GtidSet;
use crate::core::holdings::Holdings;
use crate::core::left_out::LeftOut;
use crate::core::outcome::Decision;
use crate::core::reason::Reason;
use crate::core::time::Moment;
use crate::core::unit::OwnEnd;
use crate::core::view::{Own, Server, ServerFacts};
use crate::host::beside::Beside;
use crate::host::{clock, presence};
use crate::http::tally::Tally;

/// Persisted for a fence that may not have returned. The next process may find the statement still waiting or already
/// complete, and must not mistake either for an operator's change (case 9 in [`crate::core::fenced`]).
const BEGUN: &str = "begun";

/// What the next process is to know.
fn noted(server: &Server) -> Option<&'static str> {
    server.fenced.map(Reason::code).or(server.fence_begun.map(|_| BEGUN))
}

/// Our own server as last seen. The watcher writes health and process; whoever has read the server writes the facts.
#[derive(Debug, Clone)]
pub struct ServerCell {
    sender: Arc<watch::Sender<Server>>,
    notes: Option<Notes>,
}

/// What of it outlives a restart.
#[derive(Debug, Clone)]
pub struct Notes {
    /// [`Server::fenced`], or that a fence has begun.
    pub fence: Kept,
    /// [`Server::holdings`].
    pub holdings: Kept,
    /// [`Server::own_end`].
    pub own_end: Kept,
    /// [`Server::left_out`].
    pub left_out: Kept,
}

impl ServerCell {
    /// Nothing seen yet, but what a predecessor noted: that it had fenced the server, or was about to, and what that held. `notes`:
    /// where this is kept.
    #[must_use]
    pub fn new(noted: Option<&str>, holdings: Holdings, notes: Option<Notes>) -> Self {
        let mut server = Server { holdings, ..Server::default() };
        match noted {
            Some(BEGUN) => server.fence_begins(now()),
            noted => server.fenced = noted.map(Reason::from_code),
        }
        Self { sender: Arc::new(watch::Sender::new(server)), notes }
    }

    /// A copy of what is known now.
    #[must_use]
    pub fn get(&self) -> Server {
        self.sender.borrow().clone()
    }

    /// Whether clients could write when it was read last. One that was never read counts as writable until it has been fenced: an agent that
    /// was restarted and is not let in has taken the lease over with it.
    #[must_use]
    pub fn may_be_writable(&self) -> bool {
        let server = self.sender.borrow();
        server.facts.as_ref().map_or(server.fenced.is_none(), |(facts, _)| facts.writable())
    }

    /// Whether we have made it read-only.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.sender.borrow().fenced.is_some()
    }

    /// Whether the next process finds noted that we have made it read-only.
    pub async fn fence_is_noted(&self) -> bool {
        match &self.notes {
            Some(notes) => notes.fence.settle().await,
            None => false,
        }
    }

    /// Whether the marker of the verb `fence` was there when it was looked for last.
    #[must_use]
    pub fn is_fenced_by_hand(&self) -> bool {
        self.sender.borrow().fenced_by_hand
    }

    /// Part of what is known now, without a copy of all: for who looks again and again.
    #[must_use]
    pub fn look<T>(&self, at: impl FnOnce(&Server) -> T) -> T {
        at(&self.sender.borrow())
    }

    /// Every change.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Server> {
        self.sender.subscribe()
    }

    /// Notes what the server has shown to hold.
    pub fn note_holdings(&self) {
        if let Some(notes) = &self.notes {
            let text = self.sender.borrow().holdings.text();
            notes.holdings.set(text.as_deref());
        }
    }

    /// Waits until the notes are on the disk, or the disk hangs: for whoever is about to end the process.
    pub async fn settle(&self) {
        self.note_holdings();
        if let Some(notes) = &self.notes {
            notes.fence.settle().await;
            notes.own_end.settle().await;
            notes.holdings.settle().await;
            notes.left_out.settle().await;
        }
    }

    /// Changes a part; those who wait are woken only where something differs.
    pub fn change(&self, edit: impl FnOnce(&mut Server)) {
        self.sender.send_if_modified(|server| {
            let before = server.clone();
            edit(server);
            // Queue the update here, so that changes are persisted in order (case 11 in `core::fenced`).
            if let Some(notes) = self.notes.as_ref().filter(|_| noted(server) != noted(&before)) {
                notes.fence.set(noted(server));
            }
            if let Some(notes) = self.notes.as_ref().filter(|_| server.own_end != before.own_end) {
                notes.own_end.set(server.own_end.as_ref().map(OwnEnd::text).as_deref());
            }
            // At once: the next process must not count this life as the one before.
            if server.holdings.losses() != before.holdings.losses() {
                warn!(
                    event = "data_replaced",
                    "the server has lost transactions (clone, restore or reset?); its vote does not count until it \
                     catches up with the primary"
                );
                if let Some(notes) = &self.notes {
                    notes.holdings.set(server.holdings.text().as_deref());
                }
            }
            if server.left_out != before.left_out {
                note_left_out(server.left_out.as_ref(), self.notes.as_ref());
            }
            *server != before
        });
    }
}

/// At once, since the filter may be gone before the next process looks.
fn note_left_out(left_out: Option<&LeftOut>, notes: Option<&Notes>) {
    match left_out {
        Some(LeftOut { filters, .. }) => warn!(
            event = "left_out",
            filters, "the server has replication filters: it can be promoted only if all members share them"
        ),
        None => info!(event = "left_out", "the server's data is considered complete again"),
    }
    if let Some(notes) = notes {
        notes.left_out.set(left_out.map(LeftOut::text).as_deref());
    }
}

/// Everything the tasks have in common.
#[derive(Debug, Clone)]
pub struct Shared {
    /// Who we are; replaced whole by a reload.
    pub own: watch::Receiver<Arc<Own>>,
    /// Our server.
    pub server: ServerCell,
    /// The present decision; none before the first step.
    pub decision: watch::Receiver<Option<Arc<Decision>>>,
    /// The executed set, read before the last acknowledged heartbeat was sent
    /// (`docs/hazards.md#17-inflated-watermark`).
    pub watermark: watch::Receiver<GtidSet>,
    /// Where the guard says what it has fenced.
    pub guard: GuardsFile,
    /// What `/metrics` counts.
    pub tally: Arc<Tally>,
}

/// Until when our server may take writes, for those who must wait for nobody: the lease's end or, with the failsafe, that of the
/// last acknowledged heartbeat, whichever is later. Without a lease acknowledgements prolong nothing.
#[derive(Debug, Clone)]
pub struct Deadline {
    /// The lease's end in nanoseconds, 0 for none; written by the renewals.
    lease: Arc<AtomicU64>,
    /// The same of acknowledgements; written by the decision loop.
    acknowledged: Arc<AtomicU64>,
}

impl Deadline {
    /// With the lease as the renewals write it.
    #[must_use]
    pub fn new(lease: Arc<AtomicU64>) -> Self {
        Self { lease, acknowledged: Arc::default() }
    }

    /// The later end; none without a lease.
    #[must_use]
    pub fn get(&self) -> Option<Moment> {
        let lease = self.lease.load(Ordering::Acquire);
        (lease != 0).then(|| Moment(lease.max(self.acknowledged.load(Ordering::Acquire))))
    }

    /// What acknowledgements allow from now on.
    pub fn acknowledged(&self, until: Option<Moment>) {
        self.acknowledged.store(until.map_or(0, |until| until.0), Ordering::Release);
    }
}

/// The guard's own file, as the agent reads it.
#[derive(Debug, Clone)]
pub struct GuardsFile {
    path: PathBuf,
    boot_id: String,
    reading: Arc<Mutex<Beside<Option<String>>>>,
}

impl GuardsFile {
    /// At `path`; what it says counts in this boot alone.
    #[must_use]
    pub fn new(path: PathBuf, boot_id: &str) -> Self {
        Self { path, boot_id: boot_id.to_owned(), reading: Arc::default() }
    }

    /// What the guard says of its last fence.
    async fn word(&self) -> Option<Word> {
        self.told().await?.word
    }

    /// The mysqld that it has ended.
    pub async fn killed(&self) -> Option<Killed> {
        self.told().await?.killed
    }

    async fn told(&self) -> Option<Told> {
        let path = self.path.clone();
        let line = self.reading.lock().await.run(move || presence::line(&path)).await.flatten()?;
        Some(Told::of(&line, &self.boot_id))
    }
}

impl Shared {
    /// The guard's word on a reading, where it matters: read-only, and not by us. Before the view is locked, since it reads a file.
    pub async fn guards_word(&self, facts: Option<&ServerFacts>) -> Option<Word> {
        let matters = facts.is_some_and(|facts| facts.super_read_only) && !self.server.is_fenced();
        if matters { self.guard.word().await } else { None }
    }
}

/// A lane: one thing at a time; a second one is turned away and comes again with the next step.
#[derive(Debug, Clone, Default)]
pub struct Busy {
    flag: Arc<AtomicBool>,
    freed: Arc<Notify>,
}

impl Busy {
    /// Takes the lane; `None` where it is taken.
    #[must_use]
    pub fn take(&self) -> Option<Taken> {
        (!self.flag.swap(true, Ordering::AcqRel)).then(|| Taken(self.clone()))
    }

    /// Waits until the lane has been freed.
    pub async fn freed(&self) {
        self.freed.notified().await;
    }
}

/// A lane that is taken; free again when this is dropped, also by a panic or a cancelled task.
#[derive(Debug)]
pub struct Taken(Busy);

impl Drop for Taken {
    fn drop(&mut self) {
        self.0.flag.store(false, Ordering::Release);
        self.0.freed.notify_one();
    }
}

/// Now, on the clock that decisions use.
#[must_use]
pub fn now() -> Moment {
    clock::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deadline_is_the_later_end_and_none_without_a_lease() {
        let lease = Arc::new(AtomicU64::new(0));
        let deadline = Deadline::new(lease.clone());
        deadline.acknowledged(Some(Moment(9)));
        assert_eq!(deadline.get(), None);
        for (until, acknowledged, expected) in [(5, Some(9), 9), (12, Some(9), 12), (5, None, 5)] {
            lease.store(until, Ordering::Release);
            deadline.acknowledged(acknowledged.map(Moment));
            assert_eq!(deadline.get(), Some(Moment(expected)));
        }
    }
}

//! Who is told of changes, and how, so that nobody can hold the others up.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::runtime::Handle;
use tracing::error;

use super::state::DsState;

/// A server's state has changed.
///
/// ```
/// # use mysql_ha_agent::datasource::*;
/// /// Whether this is the new primary.
/// fn is_promoted(change: &DsChangeEvent) -> bool {
///     change.new.is_writable() && !change.old.is_writable()
/// }
/// assert!(is_promoted(&DsChangeEvent { name: "db2".into(), old: DsState::Read, new: DsState::ReadWrite, epoch: 7 }));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DsChangeEvent {
    /// The server's name in `topology`.
    pub name: String,
    /// What it was.
    pub old: DsState,
    /// What it is now.
    pub new: DsState,
    /// The epoch of the `topology` that says so.
    pub epoch: u64,
}

/// Is told of changes. Each listener has a queue of its own and hears of every change in its order, on a thread where it may
/// block; where it panics that is logged, and the next change comes all the same. Neither holds up anybody else.
///
/// Any `Fn(DsChangeEvent)` is one:
///
/// ```
/// use mysql_ha_agent::datasource::{DsChangeEvent, DsListener, DsState};
///
/// let pager = |change: DsChangeEvent| println!("{} is {}", change.name, change.new);
/// pager.on_change(DsChangeEvent { name: "db1".into(), old: DsState::ReadWrite, new: DsState::Na, epoch: 7 });
/// ```
pub trait DsListener: Send + Sync {
    /// A server's state has changed.
    fn on_change(&self, change: DsChangeEvent);
}

impl<F: Fn(DsChangeEvent) + Send + Sync> DsListener for F {
    fn on_change(&self, change: DsChangeEvent) {
        self(change);
    }
}

/// The listeners of one data source.
#[derive(Default)]
pub(super) struct Listeners(Mutex<Vec<Arc<Line>>>);

/// A listener and what it has not heard yet. Unbounded: an event a role change is nothing, and none may be left out.
struct Line {
    listener: Arc<dyn DsListener>,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    changes: VecDeque<DsChangeEvent>,
    /// A thread is at it; it looks here again before it goes.
    being_told: bool,
}

impl Listeners {
    pub(super) fn add(&self, listener: Arc<dyn DsListener>) {
        locked(&self.0).push(Arc::new(Line { listener, waiting: Mutex::default() }));
    }

    /// Returns at once.
    pub(super) fn notify(&self, runtime: &Handle, change: &DsChangeEvent) {
        for line in locked(&self.0).iter() {
            let mut waiting = locked(&line.waiting);
            waiting.changes.push_back(change.clone());
            if !std::mem::replace(&mut waiting.being_told, true) {
                let line = Arc::clone(line);
                runtime.spawn_blocking(move || line.tell());
            }
        }
    }
}

impl Line {
    fn tell(&self) {
        loop {
            let change = {
                let mut waiting = locked(&self.waiting);
                let next = waiting.changes.pop_front();
                waiting.being_told = next.is_some();
                next
            };
            let Some(change) = change else { return };
            let told = catch_unwind(AssertUnwindSafe(|| self.listener.on_change(change.clone())));
            if told.is_err() {
                error!(?change, "a data source listener panicked and stays registered");
            }
        }
    }
}

/// Nothing is left half done under these locks, whoever panicked.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn change(epoch: u64) -> DsChangeEvent {
        DsChangeEvent { name: "db1".into(), old: DsState::Read, new: DsState::Na, epoch }
    }

    /// Without a queue and a thread for each, the second listener waits for ever; without the catch, the first hears once.
    #[tokio::test]
    async fn one_that_blocks_or_panics_holds_nobody_up() {
        let listeners = Listeners::default();
        let (let_go, blocked) = mpsc::channel::<()>();
        let blocked = Mutex::new(blocked);
        listeners.add(Arc::new(move |_| blocked.lock().unwrap().recv().unwrap()));
        let (tell, heard) = mpsc::channel();
        listeners.add(Arc::new(move |change: DsChangeEvent| {
            tell.send(change.epoch).unwrap();
            assert_ne!(change.epoch, 1, "on purpose");
        }));
        (1..=3).for_each(|epoch| listeners.notify(&Handle::current(), &change(epoch)));
        let patience = std::time::Duration::from_secs(30);
        let all: Vec<u64> = (0..3).map(|_| heard.recv_timeout(patience).unwrap()).collect();
        assert_eq!(all, [1, 2, 3]);
        (0..3).for_each(|_| let_go.send(()).unwrap());
    }
}

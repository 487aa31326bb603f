//! Delivers state changes to listeners so that none can delay another.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::runtime::Handle;
use tracing::error;

use super::state::DsState;

/// A server's state has changed.
///
/// ```
/// # use mysql_ha_client::*;
/// /// Whether this is the new primary.
/// fn is_promoted(change: &DsChangeEvent) -> bool {
///     change.new.is_writable() && !change.old.is_writable()
/// }
/// assert!(is_promoted(&DsChangeEvent::new("db2", DsState::Read, DsState::ReadWrite, 7)));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DsChangeEvent {
    /// The server's name in `topology`.
    pub name: String,
    /// The previous state.
    pub old: DsState,
    /// The new state.
    pub new: DsState,
    /// The epoch of the `topology` that contained the change.
    pub epoch: u64,
}

impl DsChangeEvent {
    /// Creates an event, for a custom data source or to test a listener.
    #[must_use]
    pub fn new(name: impl Into<String>, old: DsState, new: DsState, epoch: u64) -> Self {
        Self {
            name: name.into(),
            old,
            new,
            epoch,
        }
    }
}

/// Receives state changes. Each listener has its own queue and gets every change in order, on a thread where it may
/// block. A panic is logged, and delivery continues. Neither affects other listeners.
///
/// Any `Fn(DsChangeEvent)` is a listener:
///
/// ```
/// use mysql_ha_client::{DsChangeEvent, DsListener, DsState};
///
/// let pager = |change: DsChangeEvent| println!("{} is {}", change.name, change.new);
/// pager.on_change(DsChangeEvent::new("db1", DsState::ReadWrite, DsState::Na, 7));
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
pub(super) struct Listeners(Mutex<Vec<Arc<Subscription>>>);

/// A listener and its pending events. The queue is unbounded, because events are rare and must not be dropped.
struct Subscription {
    listener: Arc<dyn DsListener>,
    queue: Mutex<EventQueue>,
}

#[derive(Default)]
struct EventQueue {
    changes: VecDeque<DsChangeEvent>,
    /// A thread is draining the queue, and checks it again before exiting.
    draining: bool,
}

impl Listeners {
    pub(super) fn add(&self, listener: Arc<dyn DsListener>) {
        locked(&self.0).push(Arc::new(Subscription {
            listener,
            queue: Mutex::default(),
        }));
    }

    /// Queues the change without waiting for its delivery.
    pub(super) fn notify(&self, runtime: &Handle, change: &DsChangeEvent) {
        for subscription in locked(&self.0).iter() {
            let mut queue = locked(&subscription.queue);
            queue.changes.push_back(change.clone());

            if !queue.draining {
                queue.draining = true;
                let subscription = Arc::clone(subscription);
                runtime.spawn_blocking(move || subscription.drain());
            }
        }
    }
}

impl Subscription {
    /// Delivers the queued changes until none is left.
    fn drain(&self) {
        while let Some(change) = self.next_change() {
            let result = catch_unwind(AssertUnwindSafe(|| self.listener.on_change(change.clone())));
            if result.is_err() {
                error!(?change, "a data source listener panicked and stays registered");
            }
        }
    }

    /// Takes the oldest change. If there is none, clears `draining` under the same lock, so that the next change starts
    /// a new thread.
    fn next_change(&self) -> Option<DsChangeEvent> {
        let mut queue = locked(&self.queue);
        let next = queue.changes.pop_front();
        queue.draining = next.is_some();
        next
    }
}

/// Locks `mutex`, ignoring poisoning. A panic cannot leave the data under these locks inconsistent.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn change(epoch: u64) -> DsChangeEvent {
        DsChangeEvent {
            name: "db1".into(),
            old: DsState::Read,
            new: DsState::Na,
            epoch,
        }
    }

    /// Without per-listener queues and threads, the second listener starves. Without `catch_unwind`, it gets one event.
    #[tokio::test]
    async fn blocking_or_panicking_listener_does_not_delay_others() {
        let listeners = Listeners::default();
        let (release, blocked) = mpsc::channel::<()>();
        let blocked = Mutex::new(blocked);
        listeners.add(Arc::new(move |_| blocked.lock().unwrap().recv().unwrap()));
        let (sender, receiver) = mpsc::channel();
        listeners.add(Arc::new(move |change: DsChangeEvent| {
            sender.send(change.epoch).unwrap();
            assert_ne!(change.epoch, 1, "on purpose");
        }));
        (1..=3).for_each(|epoch| listeners.notify(&Handle::current(), &change(epoch)));
        let max_wait = std::time::Duration::from_secs(30);
        let all: Vec<u64> = (0..3).map(|_| receiver.recv_timeout(max_wait).unwrap()).collect();
        assert_eq!(all, [1, 2, 3]);
        (0..3).for_each(|_| release.send(()).unwrap());
    }
}

//! Bounded, non-blocking queue for log messages and systemd notifications. Drops and counts messages when full.
//!
//! Writing to a stalled journal or an unread pipe eventually blocks. That would stop the agent and the guard at the
//! same time, leaving this server writable while another is promoted. A dedicated thread therefore does the writing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

enum Job<T> {
    Write(T),
    /// A barrier, signalled once all earlier items are written.
    Flush(SyncSender<()>),
}

/// The sending end of the queue. Clones share one writer thread.
#[derive(Debug)]
pub(crate) struct Queue<T> {
    jobs: SyncSender<Job<T>>,
    dropped: Arc<AtomicU64>,
}

impl<T> Clone for Queue<T> {
    fn clone(&self) -> Self {
        Self {
            jobs: self.jobs.clone(),
            dropped: self.dropped.clone(),
        }
    }
}

impl<T: Send + 'static> Queue<T> {
    /// Starts the writer thread `name` with room for `capacity` items. If that fails, all items are dropped.
    ///
    /// `open` runs on the thread and returns the writer, which gets each item and the number dropped since its last
    /// call.
    pub(crate) fn start<W: FnMut(T, u64)>(
        name: &str,
        capacity: usize,
        open: impl FnOnce() -> W + Send + 'static,
    ) -> Self {
        let (jobs, receiver) = sync_channel(capacity);
        let dropped = Arc::<AtomicU64>::default();

        let shared_dropped = dropped.clone();
        let thread = std::thread::Builder::new().name(name.to_owned());
        let _ = thread.spawn(move || run_writer(&receiver, &shared_dropped, open()));

        Self { jobs, dropped }
    }

    /// Enqueues an item without blocking.
    pub(crate) fn put(&self, item: T) {
        if self.jobs.try_send(Job::Write(item)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits up to `limit` for queued items to be written, before the process exits. Returns at once if the queue is
    /// full.
    pub(crate) fn settle(&self, limit: Duration) {
        let (flushed, done) = sync_channel(1);
        if self.jobs.try_send(Job::Flush(flushed)).is_ok() {
            let _ = done.recv_timeout(limit);
        }
    }
}

/// Runs the queued jobs until every sender is gone. `write` also gets the number of items dropped since its last call.
fn run_writer<T>(receiver: &Receiver<Job<T>>, dropped: &AtomicU64, mut write: impl FnMut(T, u64)) {
    for job in receiver {
        match job {
            Job::Write(item) => write(item, dropped.swap(0, Ordering::Relaxed)),
            Job::Flush(done) => drop(done.send(())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    const LONG: Duration = Duration::from_secs(30);

    #[test]
    fn stalled_reader_does_not_block_and_drops_are_reported() {
        let (unblock, blocked) = channel::<()>();
        let (sender, written) = channel();
        let queue = Queue::start("test", 2, move || {
            move |item: u32, dropped| {
                sender.send((item, dropped)).unwrap();
                blocked.recv().unwrap();
            }
        });
        queue.put(1);
        assert_eq!(
            written.recv_timeout(LONG),
            Ok((1, 0)),
            "the writer blocks on the first item"
        );
        for item in 2..=9 {
            queue.put(item);
        }
        queue.settle(Duration::from_millis(1)); // dropped if the queue is full
        for _ in 0..3 {
            unblock.send(()).unwrap();
        }
        assert_eq!(written.recv_timeout(LONG), Ok((2, 6)));
        assert_eq!(written.recv_timeout(LONG), Ok((3, 0)));
        queue.settle(LONG);
        queue.put(10);
        assert_eq!(written.recv_timeout(LONG), Ok((10, 0)));
    }

    #[test]
    fn queued_items_are_flushed_at_exit() {
        let (sender, written) = channel();
        let queue = Queue::start("test", 100, move || move |item: u32, _| sender.send(item).unwrap());
        (0..50).for_each(|item| queue.put(item));
        queue.settle(LONG);
        assert_eq!(written.try_iter().count(), 50);
    }
}

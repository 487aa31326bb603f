//! Notifies tasks when the files in a directory change.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

/// The longest time between notifications. inotify misses a mount over the directory, and writes from other hosts.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The time from a change to its notification. It merges bursts, and lets a subcommand finish what it does after
/// writing its file. It is also the polling interval while the directory is missing or inotify is unavailable.
const DELAY: Duration = Duration::from_millis(100);

/// Returns a channel that signals whenever a file in `directory` may have been written, renamed or removed. It never
/// closes. Must run within tokio.
pub(crate) fn changes(directory: PathBuf) -> watch::Receiver<()> {
    changes_after(directory, DELAY)
}

/// Like [`changes`], with `delay` from a change to its notification.
pub(crate) fn changes_after(directory: PathBuf, delay: Duration) -> watch::Receiver<()> {
    let (sender, receiver) = watch::channel(());
    tokio::spawn(notify_changes(directory, delay, sender));
    receiver
}

/// Signals `sender` after each change, and after [`RECHECK_INTERVAL`] without one. Polls if `directory` cannot be
/// watched.
async fn notify_changes(directory: PathBuf, delay: Duration, sender: watch::Sender<()>) {
    let events = open_inotify().ok();

    loop {
        // Watch before notifying, so that no change after a receiver's read is missed.
        let is_watched = match &events {
            Some(events) => add_watch(events, &directory).await.is_ok(),
            None => false,
        };
        sender.send_replace(());

        if is_watched && let Some(events) = &events {
            let _ = timeout(RECHECK_INTERVAL, next_events(events)).await;
            sleep(delay).await;
        } else {
            sleep(DELAY).await;
        }
    }
}

/// An inotify instance, which becomes readable when it has events.
type Events = AsyncFd<Arc<OwnedFd>>;

fn open_inotify() -> io::Result<Events> {
    let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    #[expect(
        deprecated,
        reason = "its replacement is unsafe; an OwnedFd keeps its descriptor, as required"
    )]
    AsyncFd::new(Arc::new(inotify))
}

/// Watches the directory that is at this path now. The lookup can block on a stalled disk.
async fn add_watch(events: &Events, directory: &Path) -> io::Result<()> {
    let file_changes = WatchFlags::CREATE | WatchFlags::CLOSE_WRITE | WatchFlags::MOVE | WatchFlags::DELETE;
    let directory_changes = WatchFlags::MOVE_SELF | WatchFlags::DELETE_SELF;

    let inotify = events.get_ref().clone();
    let directory = directory.to_owned();
    spawn_blocking(move || inotify::add_watch(inotify, directory, file_changes | directory_changes)).await??;
    Ok(())
}

/// Waits for events and discards them.
async fn next_events(events: &Events) -> io::Result<usize> {
    let read = |inotify: &Arc<OwnedFd>| Ok(rustix::io::read(inotify, &mut [0; 4096])?);
    events.async_io(tokio::io::Interest::READABLE, read).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waits until the notifications for earlier changes have ended.
    async fn settle(changes: &mut watch::Receiver<()>) {
        changes.changed().await.unwrap();
        while timeout(DELAY * 3, changes.changed()).await.is_ok() {}
    }

    #[tokio::test]
    async fn changes_are_reported_before_the_recheck_even_in_a_replaced_directory() {
        let parent = tempfile::tempdir().unwrap();
        let (directory, file) = (parent.path().join("state"), parent.path().join("state/marker"));
        std::fs::create_dir(&directory).unwrap();
        let mut changes = changes(directory.clone());
        settle(&mut changes).await;
        let replace = || std::fs::remove_dir(&directory).and_then(|()| std::fs::create_dir(&directory));
        let (write, remove) = (|| std::fs::write(&file, ""), || std::fs::remove_file(&file));
        for edit in [&write as &dyn Fn() -> io::Result<()>, &remove, &replace, &write] {
            edit().unwrap();
            timeout(RECHECK_INTERVAL * 4 / 5, settle(&mut changes)).await.unwrap();
        }
    }
}

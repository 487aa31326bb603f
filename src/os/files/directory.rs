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
/// The time from a change to its notification. It merges bursts, and lets a subcommand finish what it does after writing
/// its file. It is also the polling interval while the directory is missing or inotify is unavailable.
const DELAY: Duration = Duration::from_millis(100);

/// Returns a channel that signals whenever a file in `directory` may have been written, renamed or removed. It never
/// closes. Must run within tokio.
pub(crate) fn changes(directory: PathBuf) -> watch::Receiver<()> {
    let (sender, receiver) = watch::channel(());
    tokio::spawn(async move {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)
            .ok()
            .map(Arc::new);
        #[expect(
            deprecated,
            reason = "its replacement is unsafe; an OwnedFd keeps its descriptor, as required"
        )]
        let events = events.and_then(|events| AsyncFd::new(events).ok());
        loop {
            // Watch before notifying, so that no change after a receiver's read is missed.
            let watching = add_watch(events.as_ref(), &directory).await;
            sender.send_replace(());
            if let Some(events) = watching {
                let _ = timeout(RECHECK_INTERVAL, next_events(events)).await;
            }
            sleep(DELAY).await;
        }
    });
    receiver
}

type Events = AsyncFd<Arc<OwnedFd>>;

/// Watches the directory that is at this path now. The lookup can block on a stalled disk.
async fn add_watch<'a>(events: Option<&'a Events>, directory: &Path) -> Option<&'a Events> {
    let (inotify, directory) = (events?.get_ref().clone(), directory.to_owned());
    let files = WatchFlags::CREATE | WatchFlags::CLOSE_WRITE | WatchFlags::MOVE | WatchFlags::DELETE;
    let flags = files | WatchFlags::MOVE_SELF | WatchFlags::DELETE_SELF;
    spawn_blocking(move || inotify::add_watch(inotify, directory, flags))
        .await
        .ok()?
        .ok()?;
    events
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

//! State that survives an agent restart: the manual fence marker, the time of the last promotion (`failover.cooldown`),
//! and the managed-server marker.

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{info, warn};

use super::note::{Kept, Note};
use super::shared::ServerCell;
use crate::core::memory::OpenedEpoch;
use crate::core::time::Moment;
use crate::host::state_dir::{Member, StateDir, fence_marker};

/// Polling interval for the manual fence marker. `fence` makes the server read-only itself. Within this time the agent
/// learns that it must keep it so and release the lease.
const LOOK: Duration = Duration::from_millis(100);

/// Polls the manual fence marker. This is a separate task, so that a stalled `state_dir` cannot block decisions. They
/// use the last known value meanwhile.
pub async fn watch_fence_marker(state_dir: PathBuf, server: ServerCell) {
    let marker = fence_marker(&state_dir);
    let mut complained = false;
    loop {
        match tokio::fs::try_exists(&marker).await {
            Ok(there) => {
                complained = false;
                // Compare with the view, so that each poll corrects a wrong value. Update only on a difference, because
                // an update clones the view twice.
                if server.is_fenced_by_hand() != there {
                    info!(event = "fence_marker", there, "the manual fence was set or cleared");
                    server.change(|server| server.fenced_by_hand = there);
                }
            }
            Err(error) if !complained => {
                complained = true;
                warn!(
                    event = "marker_unreadable", %error, marker = %marker.display(),
                    "cannot check for a manual fence; keeping the last known state"
                );
            }
            Err(_) => {}
        }
        sleep(LOOK).await;
    }
}

/// Retry interval for writing the managed-server marker.
const MARK_AGAIN: Duration = Duration::from_secs(5);

/// Starts the only writer of the managed-server marker. Must run within tokio.
///
/// The latest value is retried until it is written. The guard relies on the marker, so a briefly full disk must not
/// leave the server unguarded until the agent restarts.
#[must_use]
pub fn keep_marker(state_dir: StateDir) -> watch::Sender<Option<Member>> {
    keep_marker_by(move |marker| state_dir.set_member(marker), MARK_AGAIN)
}

fn keep_marker_by<E: Display + Send + 'static>(
    write: impl Fn(&Member) -> Result<(), E> + Send + Sync + 'static,
    rest: Duration,
) -> watch::Sender<Option<Member>> {
    let write = Arc::new(write);
    let (wanted, mut wants) = watch::channel(None);
    tokio::spawn(async move {
        let mut complained = false;
        while wants.changed().await.is_ok() {
            let Some(marker) = wants.borrow_and_update().clone() else { continue };
            let write = write.clone();
            let Ok(Err(error)) = spawn_blocking(move || write(&marker)).await else {
                complained = false;
                continue;
            };
            if !std::mem::replace(&mut complained, true) {
                warn!(
                    event = "not_marked", %error,
                    "cannot mark this server as managed, retrying; until then, neither the guard nor an agent \
                     started without ZooKeeper will fence it; \
                     hint: make state_dir writable"
                );
            }
            sleep(rest).await;
            wants.mark_changed();
        }
    });
    wanted
}

/// Interval for persisting the GTID high-water mark. If the agent is killed, the loss of newer GTIDs goes unnoticed.
const HOLDINGS: Duration = Duration::from_secs(10);

/// Periodically persists the GTID high-water mark.
pub async fn keep_holdings(server: ServerCell) {
    loop {
        sleep(HOLDINGS).await;
        server.note_holdings();
    }
}

/// Reads the persisted epoch. A timestamp from another boot is meaningless and is replaced by the later `now`.
#[must_use]
pub fn opened_epoch(note: &Note, boot_id: &str, now: Moment) -> Option<OpenedEpoch> {
    let text = note.read()?;
    let mut words = text.splitn(5, ' ');
    let epoch = words.next()?.parse().ok()?;
    let failover = words.next()? == "failover";
    let same_boot = words.next()? == boot_id;
    let at: u64 = words.next()?.parse().ok()?;
    let primary = words.next()?.to_owned();
    Some(OpenedEpoch { epoch, primary, at: if same_boot { Moment(at) } else { now }, failover })
}

/// Persists the epoch for the next process.
pub fn keep_opened_epoch(note: &Kept, boot_id: &str, opened: &OpenedEpoch) {
    let kind = if opened.failover { "failover" } else { "asked-for" };
    note.set(Some(&format!("{} {kind} {boot_id} {} {}", opened.epoch, opened.at.0, opened.primary)));
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::mpsc;

    use super::*;
    use crate::agent::note::keep;

    #[tokio::test]
    async fn a_marker_that_cannot_be_written_is_tried_until_it_stands() {
        let (tried, mut tries) = mpsc::unbounded_channel();
        let count = AtomicU32::new(0);
        let write = move |marker: &Member| {
            tried.send(marker.server_uuid.clone()).unwrap();
            if count.fetch_add(1, Ordering::Relaxed) < 2 { Err("the disk is full") } else { Ok(()) }
        };
        let marker = keep_marker_by(write, Duration::ZERO);
        marker.send_replace(Some(Member { cluster: "orders".into(), server_uuid: "uuid".into(), adopted: true }));
        // The writer finishes the pending value before it exits.
        drop(marker);
        let mut all = Vec::new();
        while let Some(uuid) = tries.recv().await {
            all.push(uuid);
        }
        assert_eq!(all, ["uuid"; 3]);
    }

    #[tokio::test]
    async fn the_epoch_is_found_again_and_counts_anew_after_a_reboot() {
        let folder = tempfile::tempdir().unwrap();
        let note = Note::of_epoch(folder.path());
        assert_eq!(opened_epoch(&note, "boot", Moment(9)), None);
        let opened = OpenedEpoch { epoch: 7, primary: "db 1".into(), at: Moment(5), failover: true };
        let kept = keep(note.clone());
        keep_opened_epoch(&kept, "boot", &opened);
        // A single `settle` can time out on a busy disk.
        for _ in 0..100 {
            if kept.settle().await {
                break;
            }
        }
        assert_eq!(opened_epoch(&note, "boot", Moment(9)), Some(opened.clone()));
        assert_eq!(opened_epoch(&note, "later", Moment(9)), Some(OpenedEpoch { at: Moment(9), ..opened }));
    }
}

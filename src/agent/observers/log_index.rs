//! Notices at once when the local server begins a binary log whose name does not sort after the previous one. Commits
//! may stop waiting then (`docs/internals/hazards.md#46-unreported-bypass`), which a probe would show much later.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::agent::shared::ServerCell;
use crate::os::files::directory;
use crate::os::mysqld::datadir::{self, Inversion};
use mysql_ha_core::model::facts::ServerFiles;

/// The time from a change in the index's directory to reading the index. It bounds the work if files keep changing.
const DELAY: Duration = Duration::from_millis(2);
/// How often to look again for the server's files, while they are not on this host.
const LOCATE_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a channel that receives each new inversion. It stays silent if the agent cannot read the index.
pub(super) fn inversions(server: ServerCell) -> mpsc::Receiver<Inversion> {
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(watch_index(server, sender));
    receiver
}

async fn watch_index(server: ServerCell, sender: mpsc::Sender<Inversion>) {
    let files = local_files(&server).await;
    let Some(parent) = Path::new(&files.index).parent() else {
        return;
    };

    let mut changes = directory::changes_after(parent.to_owned(), DELAY);
    let mut known: Option<Vec<PathBuf>> = None;
    while changes.changed().await.is_ok() {
        // MySQL deletes the index before it moves the new one into place, which is another change.
        let files = files.clone();
        let read = move || datadir::binary_logs(files.index.as_ref(), files.datadir.as_ref());
        let Ok(Ok(logs)) = spawn_blocking(read).await else {
            continue;
        };

        // A purge only removes entries from the beginning.
        let has_rotated = known.is_some_and(|known| !known.ends_with(&logs));
        if has_rotated && let Some(inversion) = datadir::last_inversion(&logs) {
            let _ = sender.try_send(inversion);
        }
        known = Some(logs);
    }
}

/// Waits until the server's data directory is found on this host.
async fn local_files(server: &ServerCell) -> ServerFiles {
    loop {
        let _ = server.changes().wait_for(|server| server.facts.is_some()).await;
        let facts = server.inspect(|server| server.facts.clone());
        let locate = move || {
            let (facts, _) = facts?;
            let files = facts.files?;
            let is_local = datadir::server_uuid(files.datadir.as_ref()) == Some(facts.server_uuid);
            is_local.then_some(files)
        };

        if let Ok(Some(files)) = spawn_blocking(locate).await {
            return files;
        }
        sleep(LOCATE_INTERVAL).await;
    }
}

//! One-line state files in `state_dir`, which survive an agent restart.
//!
//! They are read at startup. Only [`keep`] writes them, on a blocking thread, so a stalled disk delays no decision,
//! fence or renewal. The latest value wins, and intermediate values may never be written.
//!
//! Each update goes to a journal in `run_dir` first, and stays there until `state_dir` has accepted it. A restarted
//! agent therefore reads current state even if `state_dir` is full, read-only or stalled. See `docs/state-files.md`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::config::Config;
use crate::host::beside::BRIEFLY;
use crate::host::state_dir::replace;

/// The delay before a failed write is retried.
const RETRY: Duration = Duration::from_secs(1);

/// A one-line state file.
#[derive(Debug, Clone)]
pub struct Note {
    path: PathBuf,
    /// Whether to fsync. Facts about the data must survive a power loss. The other files concern only this boot, and
    /// syncing them would delay a promotion.
    synced: bool,
    /// Holds an update that has not reached `path` yet. An empty journal stands for a deletion.
    journal: Option<PathBuf>,
}

impl Note {
    /// The reason for a fence. Tells a restarted agent that it, not an operator, made the server read-only.
    #[must_use]
    pub fn of_fence(state_dir: &Path) -> Self {
        Self { path: state_dir.join("fenced"), synced: false, journal: None }
    }

    /// The incarnation on which writes were enabled. Lets a restarted agent detect a mysqld restart.
    #[must_use]
    pub fn of_opening(state_dir: &Path) -> Self {
        Self { path: state_dir.join("opened"), synced: false, journal: None }
    }

    /// The current epoch and when it was first seen with a primary (see [`super::kept`]).
    #[must_use]
    pub fn of_epoch(state_dir: &Path) -> Self {
        Self { path: state_dir.join("epoch"), synced: false, journal: None }
    }

    /// The GTID high-water mark ([`crate::core::holdings`]).
    #[must_use]
    pub fn of_holdings(state_dir: &Path) -> Self {
        Self { path: state_dir.join("holdings"), synced: true, journal: None }
    }

    /// The mysqld incarnation that a fence or clone terminated ([`crate::core::unit`]).
    #[must_use]
    pub fn of_own_end(state_dir: &Path) -> Self {
        Self { path: state_dir.join("ended"), synced: false, journal: None }
    }

    /// Records that replication filters skipped received changes ([`crate::core::left_out`]).
    #[must_use]
    pub fn of_left_out(state_dir: &Path) -> Self {
        Self { path: state_dir.join("left_out"), synced: true, journal: None }
    }

    /// The epoch for which `post_promote` has run but `post_demote` has not.
    #[must_use]
    pub fn of_term(state_dir: &Path) -> Self {
        Self { path: state_dir.join("term"), synced: false, journal: None }
    }

    /// The replicas for which the ack count is raised ([`crate::core::unmanaged`]).
    #[must_use]
    pub fn of_unmanaged(state_dir: &Path) -> Self {
        Self { path: state_dir.join("unmanaged_replicas"), synced: false, journal: None }
    }

    /// Returns all of these state files.
    #[must_use]
    pub fn all(state_dir: &Path) -> [Self; 8] {
        let all = [
            Self::of_fence,
            Self::of_opening,
            Self::of_epoch,
            Self::of_holdings,
            Self::of_own_end,
            Self::of_left_out,
            Self::of_term,
            Self::of_unmanaged,
        ];
        all.map(|of| of(state_dir))
    }

    /// Adds the journal in `run_dir`.
    #[must_use]
    pub fn journaled(self, config: &Config) -> Self {
        let file = self.path.file_name().unwrap_or_default().to_string_lossy();
        let journal = config.run_dir.join(format!("{}-{}.{file}.pending", config.cluster, config.name));
        Self { journal: Some(journal), ..self }
    }

    /// The state file and its journal.
    pub fn into_paths(self) -> impl Iterator<Item = PathBuf> {
        [self.path].into_iter().chain(self.journal)
    }

    /// The latest value.
    #[must_use]
    pub fn read(&self) -> Option<String> {
        let text = self.read_journal().or_else(|| std::fs::read_to_string(&self.path).ok())?;
        Some(text.trim().to_owned()).filter(|text| !text.is_empty())
    }

    fn read_journal(&self) -> Option<String> {
        std::fs::read_to_string(self.journal.as_ref()?).ok()
    }

    fn write(&self, text: Option<&str>) -> io::Result<()> {
        let result = match text {
            Some(text) => replace(&self.path, text.as_bytes(), self.synced),
            None => remove(&self.path),
        };
        result.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.path.display())))
    }
}

fn remove(path: &Path) -> io::Result<()> {
    // On a read-only file system, unlinking fails even if the file does not exist.
    std::fs::remove_file(path).or_else(|error| if matches!(path.try_exists(), Ok(false)) { Ok(()) } else { Err(error) })
}

/// A sequence number and a value.
type Update = (u64, Option<String>);

/// How far the writer has got, in sequence numbers.
#[derive(Debug, Default)]
struct Progress {
    /// The last update whose write to `state_dir` has returned, successfully or not.
    attempted: u64,
    /// The last update that a restarted agent would read.
    recoverable: u64,
}

struct Journal {
    path: Option<PathBuf>,
    /// The last update written. The lock keeps `discard` from deleting a newer one.
    sequence: Mutex<u64>,
}

impl Journal {
    fn write(&self, (sequence, text): &Update) -> bool {
        let mut written = self.sequence.lock().unwrap_or_else(PoisonError::into_inner);
        let content = text.as_deref().unwrap_or_default().as_bytes();
        let succeeded = self.path.as_ref().is_some_and(|path| replace(path, content, false).is_ok());
        if succeeded {
            *written = *sequence;
        }
        succeeded
    }

    fn discard(&self, up_to: u64) -> io::Result<()> {
        let written = self.sequence.lock().unwrap_or_else(PoisonError::into_inner);
        self.path.as_deref().filter(|_| *written <= up_to).map_or(Ok(()), remove)
    }
}

/// A handle to a state file's writer.
#[derive(Debug, Clone)]
pub struct Kept {
    wanted: watch::Sender<Update>,
    written: watch::Receiver<Progress>,
}

/// Starts the file's only writer, and replays a journal that the previous process left. Must run within tokio.
#[must_use]
pub fn keep(note: Note) -> Kept {
    let pending = note.read_journal().map(|_| note.read());
    let kept = keep_by(note.journal.clone(), move |text| note.write(text));
    if let Some(text) = pending {
        kept.set(text.as_deref());
    }
    kept
}

/// Uses two tasks, so that a stalled `state_dir` does not hold up the journal.
fn keep_by(journal: Option<PathBuf>, write: impl Fn(Option<&str>) -> io::Result<()> + Send + Sync + 'static) -> Kept {
    let journal = Arc::new(Journal { path: journal, sequence: Mutex::new(0) });
    let (wanted, updates) = watch::channel((0, None));
    let (forward, journaled) = watch::channel((0, None));
    let (progress, written) = watch::channel(Progress::default());
    tokio::spawn(journal_updates(journal.clone(), updates, forward, progress.clone()));
    let store = move |(sequence, text): Update| write(text.as_deref()).and_then(|()| journal.discard(sequence));
    tokio::spawn(store_updates(Arc::new(store), journaled, progress));
    Kept { wanted, written }
}

async fn journal_updates(
    journal: Arc<Journal>,
    mut updates: watch::Receiver<Update>,
    forward: watch::Sender<Update>,
    progress: watch::Sender<Progress>,
) {
    while updates.changed().await.is_ok() {
        let update = updates.borrow_and_update().clone();
        let (journal, copy) = (journal.clone(), update.clone());
        if journal.path.is_some() && spawn_blocking(move || journal.write(&copy)).await.unwrap_or(false) {
            progress.send_modify(|progress| progress.recoverable = update.0);
        }
        forward.send_replace(update);
    }
}

async fn store_updates(
    store: Arc<impl Fn(Update) -> io::Result<()> + Send + Sync + 'static>,
    mut updates: watch::Receiver<Update>,
    progress: watch::Sender<Progress>,
) {
    let mut failing = false;
    loop {
        tokio::select! {
            changed = updates.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY), if failing => {}
        }
        let (update, store) = (updates.borrow_and_update().clone(), store.clone());
        let sequence = update.0;
        let Ok(result) = spawn_blocking(move || store(update)).await else { return };
        if let Some(error) = result.as_ref().err().filter(|_| !failing) {
            tracing::warn!(event = "not_noted", %error, "cannot write a state file, retrying; hint: repair state_dir");
        }
        failing = result.is_err();
        progress.send_modify(|progress| {
            progress.attempted = sequence;
            if !failing {
                progress.recoverable = progress.recoverable.max(sequence);
            }
        });
    }
}

impl Kept {
    /// Sets or clears the value without blocking. The last call wins.
    pub fn set(&self, text: Option<&str>) {
        self.wanted.send_modify(|(count, wanted)| {
            *count += 1;
            *wanted = text.map(str::to_owned);
        });
    }

    /// Waits up to [`BRIEFLY`] for `state_dir`. Returns whether a restarted agent would read the latest value.
    pub async fn settle(&self) -> bool {
        let latest = self.wanted.borrow().0;
        let _ = timeout(BRIEFLY, self.written.clone().wait_for(|progress| progress.attempted >= latest)).await;
        self.written.borrow().recoverable >= latest
    }

    /// Waits until a restarted agent would read the latest value. Returns false after `limit`.
    pub async fn recoverable_within(&self, limit: Duration) -> bool {
        let latest = self.wanted.borrow().0;
        let mut written = self.written.clone();
        matches!(timeout(limit, written.wait_for(|progress| progress.recoverable >= latest)).await, Ok(Ok(_)))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// A single `settle` can time out on a busy disk.
    async fn settled(kept: &Kept, done: impl Fn() -> bool) {
        for _ in 0..100 {
            if kept.settle().await && done() {
                return;
            }
        }
        panic!("it was not written");
    }

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn the_journal_overrides_a_stale_file_and_is_replayed_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let note = Note { journal: Some(folder.path().join("journal")), ..Note::of_fence(folder.path()) };
        note.write(Some("stale")).unwrap();
        let kept = keep_by(note.journal.clone(), |_| Err(io::Error::other("disk full")));
        for text in [None, Some("current")] {
            kept.set(text);
            assert!(kept.recoverable_within(LONG).await);
            assert_eq!(note.read().as_deref(), text);
        }
        keep(note.clone()).written.wait_for(|progress| progress.attempted > 0).await.unwrap();
        assert_eq!((note.read_journal(), note.read().as_deref()), (None, Some("current")));
    }

    #[tokio::test]
    async fn a_failed_write_is_retried() {
        let folder = tempfile::tempdir().unwrap();
        let missing = folder.path().join("missing");
        let mut kept = keep(Note::of_fence(&missing));
        kept.set(Some("one"));
        kept.written.changed().await.unwrap();
        std::fs::create_dir(missing).unwrap();
        assert!(kept.recoverable_within(LONG).await);
    }

    /// Holds even after the write attempt has returned.
    #[tokio::test]
    async fn what_cannot_be_written_is_not_said_to_stand() {
        let folder = tempfile::tempdir().unwrap();
        let mut kept = keep(Note::of_fence(&folder.path().join("missing")));
        kept.set(Some("one"));
        kept.written.changed().await.unwrap();
        assert!(!kept.settle().await);
    }

    #[tokio::test]
    async fn the_last_text_is_found_by_the_next_process() {
        let folder = tempfile::tempdir().unwrap();
        let note = Note::of_fence(folder.path());
        let kept = keep(note.clone());
        for (text, expected) in [(Some("one"), Some("one")), (Some("two"), Some("two")), (None, None), (None, None)] {
            kept.set(text);
            settled(&kept, || note.read().as_deref() == expected).await;
        }
    }

    /// The first write blocks until the test receives its text.
    #[tokio::test]
    async fn a_disk_that_hangs_holds_nobody_up_and_gets_the_last_text() {
        let (disk, written) = std::sync::mpsc::sync_channel(0);
        let kept = keep_by(None, move |text| disk.send(text.map(str::to_owned)).map_err(io::Error::other));
        for text in ["one", "two", "three"] {
            kept.set(Some(text));
            kept.settle().await;
        }
        let all = tokio::task::spawn_blocking(move || [(); 2].map(|()| written.recv().unwrap().unwrap()));
        assert_eq!(all.await.unwrap(), ["one", "three"]);
    }

    /// A symlink is replaced, not followed, and other users cannot read the file.
    #[tokio::test]
    async fn a_note_is_private_and_no_link_is_followed() {
        let folder = tempfile::tempdir().unwrap();
        let (foreign, path) = (folder.path().join("foreign"), folder.path().join("holdings"));
        std::fs::write(&foreign, "not ours").unwrap();
        std::os::unix::fs::symlink(&foreign, &path).unwrap();
        let kept = keep(Note::of_holdings(folder.path()));
        kept.set(Some("one"));
        settled(&kept, || !std::fs::symlink_metadata(&path).unwrap().is_symlink()).await;
        let metadata = std::fs::symlink_metadata(&path).unwrap();
        assert!(metadata.is_file() && metadata.permissions().mode() & 0o007 == 0, "{metadata:?}");
        assert_eq!(std::fs::read_to_string(&foreign).unwrap(), "not ours");
    }
}

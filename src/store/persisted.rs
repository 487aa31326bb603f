//! Writes a state file on a blocking thread, so that a stalled disk delays no decision, fence or renewal. The latest
//! value wins, and intermediate values may never be written.
//!
//! If the file has a journal in `run_dir`, each update goes there first, and stays until `state_dir` has accepted it. A
//! restarted agent therefore reads current state even if `state_dir` is full, read-only or stalled.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::error::StoreError;
use super::file::{RawFile, StateFile};
use crate::os::files::background_io::IO_TIMEOUT;

/// The delay before a failed write is retried.
const RETRY: Duration = Duration::from_secs(1);

/// A sequence number and the file's content. `None` removes the file.
type Update = (u64, Option<Vec<u8>>);

/// How far the writer has got, in sequence numbers.
#[derive(Debug, Default)]
struct Progress {
    /// The last update whose write to `state_dir` has returned, successfully or not.
    attempted: u64,
    /// The last update that a restarted agent would read.
    recoverable: u64,
}

/// A handle to a state file's only writer.
#[derive(Debug, Clone)]
pub struct Persisted<T> {
    encode: fn(&T) -> String,
    wanted: watch::Sender<Update>,
    written: watch::Receiver<Progress>,
}

impl<T> Persisted<T> {
    /// Starts the writer, and replays a journal that the previous process left. Reads the file, so it blocks on the
    /// disk. Must run within tokio.
    pub fn start(file: StateFile<T>) -> Self {
        Self::start_with_warning(file, |error| {
            tracing::warn!(event = "not_noted", %error, "cannot write a state file, retrying; hint: repair state_dir");
        })
    }

    /// Like [`Self::start`]. `warn` logs the first of a series of failed writes.
    pub fn start_with_warning(file: StateFile<T>, warn: fn(&StoreError)) -> Self {
        let raw = file.raw.clone();
        Self::spawn(&file, warn, move |content| match content {
            Some(content) => raw.write(content),
            None => raw.remove().map(drop),
        })
    }

    /// Uses two tasks, so that a stalled `state_dir` does not hold up the journal.
    fn spawn(
        file: &StateFile<T>,
        warn: fn(&StoreError),
        write: impl Fn(Option<&[u8]>) -> Result<(), StoreError> + Send + Sync + 'static,
    ) -> Self {
        let (wanted, mut updates) = watch::channel(match file.read_journal() {
            Some(pending) => (1, pending),
            None => (0, file.raw.read().unwrap_or_default()),
        });
        if wanted.borrow().0 > 0 {
            updates.mark_changed();
        }
        let journal = Arc::new(Journal { file: file.journal.clone(), sequence: Mutex::new(0) });
        let (forward, journaled) = watch::channel((0, None));
        let (progress, written) = watch::channel(Progress::default());
        tokio::spawn(journal_updates(journal.clone(), updates, forward, progress.clone()));
        let store =
            move |(sequence, content): Update| write(content.as_deref()).and_then(|()| journal.discard(sequence));
        tokio::spawn(store_updates(Arc::new(store), journaled, progress, warn));
        Self { encode: file.encode, wanted, written }
    }

    /// Sets or clears the value without blocking. The last call wins, and an unchanged value is not written again.
    pub fn set(&self, value: Option<impl Into<T>>) {
        let content =
            value.map(|value| (self.encode)(&value.into()).into_bytes()).filter(|content| !content.is_empty());
        self.wanted.send_if_modified(|(sequence, wanted)| {
            // `None` also stands for a file that was unreadable at startup, so never skip a removal.
            let changed = content.is_none() || content != *wanted;
            if changed {
                (*sequence, *wanted) = (*sequence + 1, content);
            }
            changed
        });
    }

    /// Waits up to [`IO_TIMEOUT`] for `state_dir`. Returns whether a restarted agent would read the latest value.
    pub async fn settle(&self) -> bool {
        let latest = self.wanted.borrow().0;
        let _ = timeout(IO_TIMEOUT, self.written.clone().wait_for(|progress| progress.attempted >= latest)).await;
        self.written.borrow().recoverable >= latest
    }

    /// Waits until a restarted agent would read the latest value. Returns false after `limit`.
    pub async fn recoverable_within(&self, limit: Duration) -> bool {
        let latest = self.wanted.borrow().0;
        let mut written = self.written.clone();
        matches!(timeout(limit, written.wait_for(|progress| progress.recoverable >= latest)).await, Ok(Ok(_)))
    }
}

struct Journal {
    file: Option<RawFile>,
    /// The last update written. The lock keeps `discard` from deleting a newer one.
    sequence: Mutex<u64>,
}

impl Journal {
    fn write(&self, (sequence, content): &Update) -> bool {
        let mut written = self.sequence.lock().unwrap_or_else(PoisonError::into_inner);
        let content = content.as_deref().unwrap_or_default();
        let succeeded = self.file.as_ref().is_some_and(|file| file.write(content).is_ok());
        if succeeded {
            *written = *sequence;
        }
        succeeded
    }

    fn discard(&self, up_to: u64) -> Result<(), StoreError> {
        let written = self.sequence.lock().unwrap_or_else(PoisonError::into_inner);
        self.file.as_ref().filter(|_| *written <= up_to).map_or(Ok(()), |file| file.remove().map(drop))
    }
}

async fn journal_updates(
    journal: Arc<Journal>,
    mut updates: watch::Receiver<Update>,
    forward: watch::Sender<Update>,
    progress: watch::Sender<Progress>,
) {
    while updates.changed().await.is_ok() {
        let update = updates.borrow_and_update().clone();
        let (journal, entry) = (journal.clone(), update.clone());
        if journal.file.is_some() && spawn_blocking(move || journal.write(&entry)).await.unwrap_or(false) {
            progress.send_modify(|progress| progress.recoverable = update.0);
        }
        forward.send_replace(update);
    }
}

async fn store_updates(
    store: Arc<impl Fn(Update) -> Result<(), StoreError> + Send + Sync + 'static>,
    mut updates: watch::Receiver<Update>,
    progress: watch::Sender<Progress>,
    warn: fn(&StoreError),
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
            warn(error);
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

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::store::file::Durability::Unsynced;

    const LONG: Duration = Duration::from_secs(60);

    fn unjournaled(directory: &Path) -> StateFile<String> {
        StateFile::text(RawFile::in_state_dir(directory, "state", Unsynced), String::clone, |text| Some(text.into()))
    }

    #[tokio::test]
    async fn the_journal_overrides_a_stale_file_and_is_replayed_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let file =
            unjournaled(directory.path()).with_journal(RawFile::in_state_dir(directory.path(), "journal", Unsynced));
        file.write(&"stale".to_owned()).unwrap();
        let persisted = Persisted::spawn(&file, |_| (), |_| Err(StoreError::TimedOut(LONG)));
        for text in [None, Some("current")] {
            persisted.set(text);
            assert!(persisted.recoverable_within(LONG).await);
            assert_eq!(file.read().as_deref(), text);
        }
        Persisted::start(file.clone()).written.wait_for(|progress| progress.attempted > 0).await.unwrap();
        assert_eq!((file.read_journal(), file.read().as_deref()), (None, Some("current")));
    }

    #[tokio::test]
    async fn a_failed_write_is_not_recoverable_and_is_retried() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("missing");
        let mut persisted = Persisted::start(unjournaled(&missing));
        persisted.set(Some("one"));
        persisted.written.changed().await.unwrap();
        assert!(!persisted.settle().await);
        std::fs::create_dir(missing).unwrap();
        assert!(persisted.recoverable_within(LONG).await);
    }

    #[tokio::test]
    async fn the_next_process_reads_the_last_value() {
        let directory = tempfile::tempdir().unwrap();
        let file = unjournaled(directory.path());
        let persisted = Persisted::start(file.clone());
        for text in [Some("one"), Some("two"), None, None, Some("two")] {
            persisted.set(text);
            assert!(persisted.recoverable_within(LONG).await);
            assert_eq!(file.read().as_deref(), text);
        }
    }

    /// Otherwise a restarted agent would report failures for as long as `state_dir` is read-only.
    #[tokio::test]
    async fn a_value_that_is_already_on_disk_is_not_written() {
        let directory = tempfile::tempdir().unwrap();
        let file = unjournaled(directory.path());
        file.write(&"one".to_owned()).unwrap();
        let persisted = Persisted::spawn(&file, |_| (), |_| Err(StoreError::TimedOut(LONG)));
        persisted.set(Some("one"));
        assert!(persisted.settle().await);
    }

    /// The first write blocks until the test receives its content.
    #[tokio::test]
    async fn a_hung_disk_blocks_nobody_and_gets_the_last_value() {
        let directory = tempfile::tempdir().unwrap();
        let (disk, written) = std::sync::mpsc::sync_channel(0);
        let write = move |content: Option<&[u8]>| {
            disk.send(String::from_utf8(content.unwrap().to_vec()).unwrap()).map_err(|_| StoreError::TimedOut(LONG))
        };
        let persisted = Persisted::spawn(&unjournaled(directory.path()), |_| (), write);
        for text in ["one", "two", "three"] {
            persisted.set(Some(text));
            persisted.settle().await;
        }
        let all = spawn_blocking(move || [(); 2].map(|()| written.recv().unwrap()));
        assert_eq!(all.await.unwrap(), ["one", "three"]);
    }
}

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

/// The delay before a failed write is retried.
const RETRY: Duration = Duration::from_secs(1);

/// One version of a state file's value.
#[derive(Debug, Clone)]
struct Update<T> {
    /// Grows with every change.
    sequence: u64,
    /// `None` removes the file.
    value: Option<T>,
}

impl<T> Update<T> {
    /// Returns the version before any change, which needs no write.
    fn initial(value: Option<T>) -> Self {
        Self { sequence: 0, value }
    }
}

/// An update as the bytes to write.
type EncodedUpdate = Update<Vec<u8>>;

/// How far the writer has got, in sequence numbers.
#[derive(Debug, Default)]
struct Progress {
    /// The last update that `state_dir` has.
    stored: u64,
    /// The last update that a restarted agent would read.
    recoverable: u64,
}

/// The value of a state file, and a handle to its only writer. The default has no value and no writer.
#[derive(Debug, Clone)]
pub struct Persisted<T> {
    wanted: watch::Sender<Update<T>>,
    written: watch::Receiver<Progress>,
}

impl<T> Default for Persisted<T> {
    fn default() -> Self {
        let (_, written) = watch::channel(Progress::default());
        Self {
            wanted: watch::Sender::new(Update::initial(None)),
            written,
        }
    }
}

impl<T: Clone + PartialEq + Send + Sync + 'static> Persisted<T> {
    /// Reads the file, so it blocks on the disk. Starts the writer, which first replays a journal that the previous
    /// process left. Must run within tokio.
    ///
    /// `warn` logs the first of a series of failed writes. With `None` there is no writer, and changes stay in memory.
    pub fn open(file: StateFile<T>, warn: Option<fn(&StoreError)>) -> Self {
        let Some(warn) = warn else {
            return Self {
                wanted: watch::Sender::new(Update::initial(file.read())),
                ..Self::default()
            };
        };

        let raw = file.raw.clone();
        Self::spawn(&file, warn, move |content| match content {
            Some(content) => raw.write(content),
            None => raw.remove().map(drop),
        })
    }

    /// Reads the file and starts its writer. `write` replaces the file in `state_dir`, or removes it if given `None`.
    ///
    /// Each update passes through two tasks, so that a stalled `state_dir` does not hold up the journal.
    fn spawn(
        file: &StateFile<T>,
        warn: fn(&StoreError),
        write: impl Fn(Option<&[u8]>) -> Result<(), StoreError> + Send + Sync + 'static,
    ) -> Self {
        let (wanted, updates) = watch::channel(Update::initial(file.read()));
        if file.has_pending_update() {
            // The value came from the journal. Count it as a change, so that it reaches `state_dir`.
            wanted.send_modify(|update| update.sequence += 1);
        }

        let journal = Arc::new(Journal {
            file: file.journal.clone(),
            sequence: Mutex::new(0),
        });
        let (forward, journaled) = watch::channel(Update::initial(None));
        let (progress, written) = watch::channel(Progress::default());
        tokio::spawn(journal_updates(
            journal.clone(),
            file.encode,
            updates,
            forward,
            progress.clone(),
        ));

        let store = move |update: EncodedUpdate| {
            write(update.value.as_deref())?;
            journal.discard(update.sequence)
        };
        tokio::spawn(store_updates(Arc::new(store), journaled, progress, warn));

        Self { wanted, written }
    }

    /// Returns the latest value, whether or not it has been written.
    pub fn get(&self) -> Option<T> {
        self.wanted.borrow().value.clone()
    }

    /// Sets or clears the value without blocking. An unchanged value is not written again.
    pub fn set(&self, value: Option<T>) {
        self.replace(|_| value);
    }

    /// Like [`Self::set`], for a part of the value. Tasks that change different parts keep each other's changes.
    pub fn update(&self, edit: impl FnOnce(&mut T))
    where
        T: Default,
    {
        self.replace(|old| {
            let mut new = old.cloned().unwrap_or_default();
            edit(&mut new);
            Some(new)
        });
    }

    /// Atomically computes the next value from the current one, and wakes the writer if they differ.
    fn replace(&self, compute: impl FnOnce(Option<&T>) -> Option<T>) {
        self.wanted.send_if_modified(|current| {
            let next = compute(current.value.as_ref());
            let changed = next != current.value;

            current.value = next;
            if changed {
                current.sequence += 1;
            }
            changed
        });
    }

    /// Waits until `state_dir` has the latest value. Returns false if there is no writer.
    pub async fn stored(&self) -> bool {
        let latest = self.wanted.borrow().sequence;
        let mut written = self.written.clone();
        written.wait_for(|progress| progress.stored >= latest).await.is_ok()
    }

    /// Waits until a restarted agent would read the latest value. Returns false after `limit`.
    pub async fn recoverable_within(&self, limit: Duration) -> bool {
        let latest = self.wanted.borrow().sequence;
        let mut written = self.written.clone();
        let recoverable = written.wait_for(|progress| progress.recoverable >= latest);
        matches!(timeout(limit, recoverable).await, Ok(Ok(_)))
    }
}

/// Holds the latest update in `run_dir` until `state_dir` has it.
struct Journal {
    /// `None` if the state file has no journal.
    file: Option<RawFile>,
    /// The last update written. The lock keeps `discard` from deleting a newer one.
    sequence: Mutex<u64>,
}

impl Journal {
    /// Replaces the journal's content with `update`, and returns whether that succeeded. A removal leaves it empty.
    fn write(&self, update: &EncodedUpdate) -> bool {
        let mut last_written = self.sequence.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(file) = &self.file else {
            return false;
        };

        let content = update.value.as_deref().unwrap_or_default();
        if file.write(content).is_err() {
            return false;
        }

        *last_written = update.sequence;
        true
    }

    /// Removes the journal, unless it holds an update with a sequence number above `up_to`.
    fn discard(&self, up_to: u64) -> Result<(), StoreError> {
        let last_written = self.sequence.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(file) = &self.file
            && *last_written <= up_to
        {
            file.remove()?;
        }
        Ok(())
    }
}

/// Encodes each update and writes it to the journal. Then forwards it to [`store_updates`], even if that write failed.
async fn journal_updates<T>(
    journal: Arc<Journal>,
    encode: fn(&T) -> String,
    mut updates: watch::Receiver<Update<T>>,
    forward: watch::Sender<EncodedUpdate>,
    progress: watch::Sender<Progress>,
) {
    while updates.changed().await.is_ok() {
        let update = {
            let latest = updates.borrow_and_update();
            EncodedUpdate {
                sequence: latest.sequence,
                value: latest.value.as_ref().map(|value| encode(value).into_bytes()),
            }
        };

        if journal.file.is_some() {
            let journal = journal.clone();
            let entry = update.clone();
            let is_journaled = spawn_blocking(move || journal.write(&entry)).await.unwrap_or(false);
            if is_journaled {
                progress.send_modify(|progress| progress.recoverable = update.sequence);
            }
        }

        forward.send_replace(update);
    }
}

/// Writes the latest update to `state_dir` with `store`, and retries until that succeeds. Passes the first of a series
/// of failures to `warn`.
async fn store_updates(
    store: Arc<impl Fn(EncodedUpdate) -> Result<(), StoreError> + Send + Sync + 'static>,
    mut updates: watch::Receiver<EncodedUpdate>,
    progress: watch::Sender<Progress>,
    warn: fn(&StoreError),
) {
    let mut failing = false;
    loop {
        tokio::select! {
            changed = updates.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY), if failing => {}
        }

        let update = updates.borrow_and_update().clone();
        let sequence = update.sequence;
        let store = store.clone();
        let Ok(result) = spawn_blocking(move || store(update)).await else {
            return;
        };

        if let Err(error) = result {
            if !failing {
                warn(&error);
            }
            failing = true;
            continue;
        }

        failing = false;
        progress.send_modify(|progress| {
            progress.stored = sequence;
            progress.recoverable = progress.recoverable.max(sequence);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);
    const SHORT: Duration = Duration::from_millis(50);

    fn unjournaled(directory: &Path) -> StateFile<String> {
        StateFile::text(RawFile::in_state_dir(directory, "state"))
    }

    #[tokio::test]
    async fn the_journal_overrides_a_stale_file_and_is_replayed_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = unjournaled(directory.path());
        file.journal = Some(RawFile::in_state_dir(directory.path(), "journal"));
        file.write(&"stale".to_owned()).unwrap();
        let persisted = Persisted::spawn(&file, |_| (), |_| Err(StoreError::TimedOut(LONG)));
        for text in [None, Some("current")] {
            persisted.set(text.map(str::to_owned));
            assert!(persisted.recoverable_within(LONG).await);
            assert_eq!(file.read().as_deref(), text);
        }
        assert!(Persisted::open(file.clone(), Some(|_| ())).stored().await);
        assert_eq!(
            (file.has_pending_update(), file.read().as_deref()),
            (false, Some("current"))
        );
    }

    #[tokio::test]
    async fn a_failed_write_is_not_recoverable_and_is_retried() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("missing");
        static FAILED: tokio::sync::Notify = tokio::sync::Notify::const_new();
        let persisted = Persisted::open(unjournaled(&missing), Some(|_| FAILED.notify_one()));
        persisted.set(Some("one".to_owned()));
        FAILED.notified().await;
        assert!(!persisted.recoverable_within(SHORT).await);
        std::fs::create_dir(missing).unwrap();
        assert!(persisted.recoverable_within(LONG).await);
    }

    #[tokio::test]
    async fn the_next_process_reads_the_last_value() {
        let directory = tempfile::tempdir().unwrap();
        let file = unjournaled(directory.path());
        let persisted = Persisted::open(file.clone(), Some(|_| ()));
        for text in [Some("one"), Some("two"), None, None, Some("two")] {
            persisted.set(text.map(str::to_owned));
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
        persisted.set(Some("one".to_owned()));
        assert!(persisted.recoverable_within(SHORT).await);
    }

    /// The first write blocks until the test receives its content.
    #[tokio::test]
    async fn a_hung_disk_blocks_nobody_and_gets_the_last_value() {
        let directory = tempfile::tempdir().unwrap();
        let (disk, written) = std::sync::mpsc::sync_channel(0);
        let write = move |content: Option<&[u8]>| {
            disk.send(String::from_utf8(content.unwrap().to_vec()).unwrap())
                .map_err(|_| StoreError::TimedOut(LONG))
        };
        let persisted = Persisted::spawn(&unjournaled(directory.path()), |_| (), write);
        for text in ["one", "two", "three"] {
            persisted.set(Some(text.to_owned()));
            persisted.recoverable_within(SHORT).await;
        }
        let all = spawn_blocking(move || [(); 2].map(|()| written.recv().unwrap()));
        assert_eq!(all.await.unwrap(), ["one", "three"]);
    }
}

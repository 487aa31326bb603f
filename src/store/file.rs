//! Reads, replaces and removes state files. These calls block on the disk.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::warn;

use super::error::StoreError;
use crate::config::Config;
use crate::os::files::errors::if_exists;
use crate::os::files::private;

/// Where a file is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum Directory {
    /// Every change is synced, and survives a power failure.
    StateDir,
    /// A reboot empties it, so nothing is synced.
    RunDir,
}

/// An untyped file that is replaced atomically.
#[derive(Debug, Clone)]
pub(super) struct RawFile {
    path: PathBuf,
    directory: Directory,
    creates_directory: bool,
}

impl RawFile {
    pub(super) fn in_state_dir(state_dir: &Path, name: &str) -> Self {
        Self {
            path: state_dir.join(name),
            directory: Directory::StateDir,
            creates_directory: false,
        }
    }

    /// Returns the file `<cluster>-<name>.<suffix>` in `run_dir`. The prefix lets several agents share that directory.
    pub(super) fn in_run_dir(config: &Config, suffix: &str) -> Self {
        let path = config
            .run_dir
            .join(format!("{}-{}.{suffix}", config.cluster, config.name));
        Self {
            path,
            directory: Directory::RunDir,
            creates_directory: false,
        }
    }

    /// Makes each write create a missing directory. A subcommand may write some files before any agent has run.
    pub(super) fn creating_directory(self) -> Self {
        Self {
            creates_directory: true,
            ..self
        }
    }

    /// Returns the content, or `None` if the file does not exist.
    pub(super) fn read(&self) -> Result<Option<Vec<u8>>, StoreError> {
        if_exists(fs::read(&self.path)).map_err(|error| self.error("read", error))
    }

    pub(super) fn write(&self, content: &[u8]) -> Result<(), StoreError> {
        self.replace(content).map_err(|error| self.error("write", error))
    }

    /// Writes a temporary file, and renames it over this one.
    fn replace(&self, content: &[u8]) -> io::Result<()> {
        if self.creates_directory
            && let Some(directory) = self.path.parent()
        {
            private::create_dir(directory)?;
        }

        let temporary = self.temporary().path;
        let mut file = private::create_new(&temporary)?;
        file.write_all(content)?;
        if self.directory == Directory::StateDir {
            // Otherwise some file systems persist the rename first, and a crash leaves an empty file.
            file.sync_all()?;
        }

        fs::rename(&temporary, &self.path)?;
        self.sync_directory()
    }

    /// Removes the file and returns whether it existed.
    pub(super) fn remove(&self) -> Result<bool, StoreError> {
        let removed = match fs::remove_file(&self.path) {
            Ok(()) => self.sync_directory().map(|()| true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            // On a read-only file system, unlinking fails even if the file does not exist.
            Err(_) if matches!(self.path.try_exists(), Ok(false)) => Ok(false),
            Err(error) => Err(error),
        };
        removed.map_err(|error| self.error("remove", error))
    }

    /// The temporary file of a write. An interrupted write leaves it behind.
    fn temporary(&self) -> Self {
        Self {
            path: self.path.with_extension("new"),
            ..*self
        }
    }

    /// Makes a rename or removal in `state_dir` durable. Does nothing in `run_dir`.
    fn sync_directory(&self) -> io::Result<()> {
        match self.path.parent() {
            Some(directory) if self.directory == Directory::StateDir => File::open(directory)?.sync_all(),
            _ => Ok(()),
        }
    }

    fn error(&self, operation: &'static str, source: io::Error) -> StoreError {
        StoreError::Io {
            operation,
            path: self.path.clone(),
            key: self.directory.into(),
            source,
        }
    }
}

/// An update that is in the journal, and may not have reached `state_dir`.
enum PendingUpdate {
    Write(Vec<u8>),
    Remove,
}

/// A state file that holds one `T`. Other users cannot read it, and it is never left partly written.
#[derive(Debug, Clone)]
#[must_use]
pub struct StateFile<T> {
    pub(super) raw: RawFile,
    /// Holds an update that has not reached `raw` yet. An empty journal stands for a removal.
    pub(super) journal: Option<RawFile>,
    pub(super) encode: fn(&T) -> String,
    /// Gets trimmed text that is not empty. Returns `None` if it is malformed.
    decode: fn(&str) -> Option<T>,
    /// Returns the value to assume if the file is unreadable.
    fallback: fn() -> Option<T>,
    /// The effect of assuming that value, for the log.
    fallback_effect: &'static str,
    /// How to repair a malformed file.
    hint: Option<&'static str>,
}

impl<T: Serialize + DeserializeOwned> StateFile<T> {
    pub(super) fn json(raw: RawFile) -> Self {
        let encode = |value: &T| serde_json::to_string(value).expect("the stored types have only string keys");
        Self::new(raw, encode, |text| serde_json::from_str(text).ok())
    }
}

impl StateFile<String> {
    pub(super) fn text(raw: RawFile) -> Self {
        Self::new(raw, String::clone, |text| Some(text.to_owned()))
    }
}

impl<T> StateFile<T> {
    pub(super) fn new(raw: RawFile, encode: fn(&T) -> String, decode: fn(&str) -> Option<T>) -> Self {
        Self {
            raw,
            journal: None,
            encode,
            decode,
            fallback: || None,
            fallback_effect: "ignoring it",
            hint: None,
        }
    }

    /// Adds a journal in `run_dir`. Write such a file only through [`super::Persisted`].
    pub(super) fn with_journal(self, config: &Config) -> Self {
        let name = self.raw.path.file_name().unwrap_or_default().display();
        Self {
            journal: Some(RawFile::in_run_dir(config, &format!("{name}.pending"))),
            ..self
        }
    }

    /// For state that is not safe to lose: [`Self::read`] returns `worst_case` if the file is unreadable.
    pub(super) fn if_unreadable(self, worst_case: fn() -> Option<T>, effect: &'static str) -> Self {
        Self {
            fallback: worst_case,
            fallback_effect: effect,
            ..self
        }
    }

    pub(super) fn with_hint(self, hint: &'static str) -> Self {
        Self {
            hint: Some(hint),
            ..self
        }
    }

    pub fn path(&self) -> &Path {
        &self.raw.path
    }

    /// Returns the latest value, or `None` if there is none.
    ///
    /// # Errors
    /// The file is unreadable or malformed.
    pub fn try_read(&self) -> Result<Option<T>, StoreError> {
        let content = match self.read_journal() {
            Some(PendingUpdate::Write(content)) => Some(content),
            Some(PendingUpdate::Remove) => None,
            None => self.raw.read()?,
        };
        let Some(content) = content else {
            return Ok(None);
        };

        match self.parse(&content) {
            Some(value) => Ok(Some(value)),
            None => Err(StoreError::Malformed {
                path: self.raw.path.clone(),
                hint: self.hint,
            }),
        }
    }

    /// Decodes the file's content. Returns `None` if it is blank or malformed.
    fn parse(&self, content: &[u8]) -> Option<T> {
        let text = std::str::from_utf8(content).ok()?.trim();
        if text.is_empty() {
            return None;
        }
        (self.decode)(text)
    }

    /// Like [`Self::try_read`], but logs an error and returns what the file's declaration assumes instead.
    pub fn read(&self) -> Option<T> {
        self.try_read().unwrap_or_else(|error| {
            let effect = self.fallback_effect;
            warn!(event = "note_unreadable", %error, "cannot read a state file; {effect}");
            (self.fallback)()
        })
    }

    /// Returns whether the journal holds an update.
    pub(super) fn has_pending_update(&self) -> bool {
        self.read_journal().is_some()
    }

    /// Returns the update in the journal, or `None` if there is no readable journal.
    fn read_journal(&self) -> Option<PendingUpdate> {
        let journal = self.journal.as_ref()?;
        match journal.read() {
            Ok(Some(content)) if content.is_empty() => Some(PendingUpdate::Remove),
            Ok(Some(content)) => Some(PendingUpdate::Write(content)),
            Ok(None) | Err(_) => None,
        }
    }

    /// Replaces the file atomically.
    pub fn write(&self, value: &T) -> Result<(), StoreError> {
        self.raw.write((self.encode)(value).as_bytes())
    }

    /// Removes the file and returns whether it existed.
    pub fn remove(&self) -> Result<bool, StoreError> {
        self.raw.remove()
    }

    /// Removes the file, its journal and what interrupted writes have left. Returns the failures.
    pub(super) fn purge(self) -> Vec<StoreError> {
        let mut files = vec![self.raw.temporary(), self.raw];
        if let Some(journal) = self.journal {
            files.extend([journal.temporary(), journal]);
        }

        let mut failures = Vec::new();
        for file in files {
            if let Err(error) = file.remove() {
                failures.push(error);
            }
        }
        failures
    }
}

/// Runs `work` on a blocking thread and waits up to `limit` for it.
///
/// # Errors
/// The error of `work`, or [`StoreError::TimedOut`].
pub async fn with_timeout<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    match tokio::time::timeout(limit, tokio::task::spawn_blocking(work)).await {
        Ok(Ok(result)) => result,
        // After a panic or a runtime shutdown, the outcome is unknown too.
        _ => Err(StoreError::TimedOut(limit)),
    }
}

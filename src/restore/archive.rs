//! Saves the transactions that a restore discards, as a binary log that `mysqlbinlog` reads.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::error::RestoreError;
use super::sources::Source;
use crate::binlog::event::MAGIC;
use crate::mysql::restore::logs::{Part, Position};
use crate::operations::Reporter;
use crate::os::files::encrypted::{self, Key, Output};
use crate::os::files::private;
use crate::os::mysqld::datadir::copy_budget;
use mysql_ha_core::model::gtid::GtidSet;

/// An archive that is being written.
pub(super) struct Archive {
    directory: Unfinished,
    file: Output,
    key: Option<Key>,
    /// The transactions that the restored server has, or that have been saved.
    pub covered: GtidSet,
    /// How many more bytes it may use.
    budget: u64,
}

/// The archive's directory. Dropping it deletes the file, unless that was completed.
struct Unfinished(PathBuf);

/// The name of the file until it is complete.
const UNFINISHED: &str = "unfinished";
/// The number of transactions between two progress reports.
const PROGRESS_INTERVAL: u64 = 1000;

impl Archive {
    /// Starts an archive of everything that is not in `kept`.
    pub(super) fn create(directory: &Path, kept: &GtidSet, key: Option<Key>) -> Result<Self, RestoreError> {
        let file = create_unfinished(directory, key.as_ref()).map_err(|error| cannot_write(directory, &error))?;

        Ok(Self {
            directory: Unfinished(directory.to_owned()),
            file,
            key,
            covered: kept.clone(),
            budget: copy_budget(directory),
        })
    }

    /// Appends the transactions in the logs of `source` that are not yet covered. Returns the position at
    /// which a later call can resume.
    ///
    /// Without a `start`, it looks up where the uncovered transactions begin.
    pub(super) async fn extend(
        &mut self,
        source: &Source,
        start: Option<Position>,
        reporter: &dyn Reporter,
    ) -> Result<Position, RestoreError> {
        let start = match start {
            Some(start) => start,
            None => source.logs.position_after(&self.covered).await?,
        };
        let mut reader = source.logs.read(&start).await?;

        let mut is_in_new_transaction = false;
        let mut count = 0_u64;
        while let Some(entry) = reader.next().await? {
            if let Part::Start(transaction) = &entry.part {
                is_in_new_transaction = !self.covered.contains(&transaction.gtid);
                if is_in_new_transaction {
                    self.reserve(transaction.bytes)?;
                    self.covered = self.covered.union(&transaction.gtid);
                }

                if count.is_multiple_of(PROGRESS_INTERVAL) {
                    let left = source.logs.executed.subtract(&self.covered).count();
                    reporter.progress(&format!("saving the later transactions: {left} to go"));
                }
                count += 1;
            }

            let is_wanted = match entry.part {
                Part::FileHeader => true,
                Part::Start(_) | Part::Body => is_in_new_transaction,
                Part::Unpacked => false,
            };
            if is_wanted {
                entry
                    .write(&mut self.file)
                    .map_err(|error| cannot_write(&self.directory.0, &error))?;
            }
        }

        self.file
            .sync()
            .map_err(|error| cannot_write(&self.directory.0, &error))?;
        Ok(reader.position())
    }

    /// Deducts `bytes` from the disk space budget, or fails if they exceed it.
    fn reserve(&mut self, bytes: u64) -> Result<(), RestoreError> {
        if bytes > self.budget {
            let error = io::Error::other("they need over half of the free space");
            return Err(cannot_write(&self.directory.0, &error));
        }

        self.budget -= bytes;
        Ok(())
    }

    /// Makes the file durable under the name `path`, which is in the same directory. Returns the name with any suffix.
    pub(super) fn complete(self, path: &Path) -> Result<PathBuf, RestoreError> {
        let path = encrypted::name(path, self.key.as_ref());
        self.file
            .finish()
            .and_then(|file| file.sync_all())
            .and_then(|()| rename_unfinished(&self.directory.0, &path))
            .map_err(|error| cannot_write(&self.directory.0, &error))?;
        Ok(path)
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.0.join(UNFINISHED));
    }
}

/// Creates an empty binary log in `directory`, under the temporary name.
fn create_unfinished(directory: &Path, key: Option<&Key>) -> io::Result<Output> {
    private::create_dir(directory)?;

    let mut file = Output::new(private::create_new(&directory.join(UNFINISHED))?, key)?;
    file.write_all(&MAGIC)?;
    Ok(file)
}

/// Durably renames the unfinished file in `directory` to `path`.
fn rename_unfinished(directory: &Path, path: &Path) -> io::Result<()> {
    fs::rename(directory.join(UNFINISHED), path)?;
    File::open(directory)?.sync_all()?;

    // The directory itself may be new.
    if let Some(parent) = directory.parent() {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

fn cannot_write(directory: &Path, error: &io::Error) -> RestoreError {
    let problem = format!("cannot save the later transactions in {}: {error}", directory.display());
    RestoreError::obstacle(problem, "free some space, or mount a larger disk there")
}

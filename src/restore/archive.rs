//! Saves the transactions that a restore discards, as a binary log that `mysqlbinlog` reads.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use super::error::RestoreError;
use super::sources::Source;
use crate::binlog::event::MAGIC;
use crate::mysql::restore::logs::{Part, Position};
use crate::operations::Reporter;
use crate::os::files::private;
use crate::os::mysqld::datadir::copy_budget;
use mysql_ha_core::model::gtid::GtidSet;

/// An archive that is being written. It is deleted on drop, unless it was completed.
pub(super) struct Archive {
    directory: PathBuf,
    file: BufWriter<File>,
    /// The transactions that the restored server has, or that have been saved.
    pub covered: GtidSet,
    /// How many more bytes it may use.
    budget: u64,
}

/// The name of the file until it is complete.
const UNFINISHED: &str = "unfinished";

impl Archive {
    /// Starts an archive of everything that is not in `kept`.
    pub(super) fn create(directory: &Path, kept: &GtidSet) -> Result<Self, RestoreError> {
        let create = || {
            private::create_dir(directory)?;
            let mut file = BufWriter::new(private::create_new(&directory.join(UNFINISHED))?);
            file.write_all(&MAGIC)?;
            Ok(file)
        };
        let file = create().map_err(|error| cannot_write(directory, &error))?;
        Ok(Self {
            directory: directory.to_owned(),
            file,
            covered: kept.clone(),
            budget: copy_budget(directory),
        })
    }

    /// Adds what the logs of `source` have from `start` on, or else from where they are new. Returns where to go on.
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

        let mut is_new = false;
        let mut count = 0_u64;
        while let Some(entry) = reader.next().await? {
            if let Part::Start(transaction) = &entry.part {
                is_new = !self.covered.contains(&transaction.gtid);
                if is_new {
                    self.reserve(transaction.bytes)?;
                    self.covered = self.covered.union(&transaction.gtid);
                }

                if count.is_multiple_of(1000) {
                    let left = source.logs.executed.subtract(&self.covered).count();
                    reporter.progress(&format!("saving the later transactions: {left} to go"));
                }
                count += 1;
            }

            let is_wanted = match entry.part {
                Part::FileHeader => true,
                Part::Start(_) | Part::Body => is_new,
                Part::Unpacked => false,
            };
            if is_wanted {
                entry
                    .write(&mut self.file)
                    .map_err(|error| cannot_write(&self.directory, &error))?;
            }
        }

        let synced = self.file.flush().and_then(|()| self.file.get_ref().sync_all());
        synced.map_err(|error| cannot_write(&self.directory, &error))?;
        Ok(reader.position())
    }

    fn reserve(&mut self, bytes: u64) -> Result<(), RestoreError> {
        let too_large = || {
            cannot_write(
                &self.directory,
                &io::Error::other("they need over half of the free space"),
            )
        };
        self.budget = self.budget.checked_sub(bytes).ok_or_else(too_large)?;
        Ok(())
    }

    /// Gives the file its final name, which is in the same directory.
    pub(super) fn complete(self, path: &Path) -> Result<(), RestoreError> {
        let rename = || {
            fs::rename(self.directory.join(UNFINISHED), path)?;
            self.directory
                .ancestors()
                .take(2)
                .try_for_each(|directory| File::open(directory)?.sync_all())
        };
        rename().map_err(|error| cannot_write(&self.directory, &error))
    }
}

impl Drop for Archive {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.directory.join(UNFINISHED));
    }
}

fn cannot_write(directory: &Path, error: &io::Error) -> RestoreError {
    let problem = format!("cannot save the later transactions in {}: {error}", directory.display());
    RestoreError::obstacle(problem, "free some space, or mount a larger disk there")
}

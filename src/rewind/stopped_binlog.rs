//! The file operations of `prestart`: inspects and truncates the binlog while mysqld is stopped. They use only the
//! local disk. The safety argument is in [`mysql_ha_core::recovery::rewind`].
//!
//! **Crash safety.** The copy is durable before the truncation, which is one system call. mysqld's start is recorded
//! last. A crash before the truncation leaves only a spare copy. After it, a second run finds nothing to rewind.
//! Throughout, this process holds the lock that a starting mysqld waits for.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::warn;

use super::archive::save_rewound;
use crate::binlog::head::{self, Head};
use crate::binlog::tail;
use crate::os::mysqld::datadir::{self, DatadirError, Stopped};
use crate::store;
use mysql_ha_core::model::facts::ServerFiles;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::rule::RewindRule;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::recovery::rewind::{
    Cut, LastSeen, NoRewind, StartedOn, StoppedServer, Tail, WriteConditions, check_local_state, cut,
};

/// Read buffer size in bytes.
const BUFFER: usize = 1 << 18;

/// A stopped server's newest binary log file.
#[derive(Debug)]
pub struct StoppedBinlog {
    /// The server state that the agent last recorded.
    pub seen: LastSeen,
    /// The binlog's path.
    pub file: PathBuf,
    _stopped: Stopped,
}

/// An open binlog that may contain transactions to rewind.
#[derive(Debug)]
pub struct OpenBinlog {
    /// The scan, the copy and the truncation all use this descriptor, because the path can be replaced meanwhile.
    file: File,
    head: Head,
    length: u64,
    /// This server's last epoch as the primary.
    pub wrote: WriteConditions,
}

/// The new primary.
#[derive(Debug, Clone, Default)]
pub struct Successor {
    /// The agent's name.
    pub name: String,
    /// What its server has executed, read after it was named in `snapshot`.
    pub executed: GtidSet,
    /// The ZooKeeper snapshot.
    pub snapshot: Arc<ClusterSnapshot>,
    /// Why a rewind, if one is needed, is not yet safe.
    pub doubt: Option<NoRewind>,
}

/// The result of a rewind or dry run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Done {
    /// The removed transactions and the truncation offset.
    pub cut: Cut,
    /// The saved copy. `None` in a dry run.
    pub copy: Option<PathBuf>,
}

/// Locates the server's files from the agent's state file, and proves that mysqld is not running.
///
/// # Errors
/// The state file is missing or unreadable, mysqld is running, or the index names no binlog.
pub fn find(state_dir: &Path) -> Result<StoppedBinlog, NoRewind> {
    let seen = read_last_seen(state_dir)?;
    let stopped = wait_until_stopped(&seen.files).map_err(datadir_refusal)?;

    let index = Path::new(&seen.files.index);
    let file = datadir::newest_binary_log(index, Path::new(&seen.files.datadir)).map_err(datadir_refusal)?;
    Ok(StoppedBinlog {
        seen,
        file,
        _stopped: stopped,
    })
}

/// Reads what the agent last recorded about the server. Fails if that state file is missing or unreadable.
fn read_last_seen(state_dir: &Path) -> Result<LastSeen, NoRewind> {
    let recorded = store::last_seen(state_dir).try_read().map_err(|error| {
        let why = error.message().context("cannot read the agent's state file");
        NoRewind::refused(RewindRule::NoStateFile, why)
    })?;
    if let Some(seen) = recorded {
        return Ok(seen);
    }

    let problem = format!("the agent has not recorded this server in {}", state_dir.display());
    let why =
        Message::new(problem).with_hint("run the agent while mysqld is up; if this persists, read the agent's log");

    let is_unmanaged = matches!(store::member(state_dir).try_read(), Ok(None));
    if is_unmanaged {
        return Err(NoRewind::nothing(RewindRule::NoStateFile, why));
    }
    Err(NoRewind::refused(RewindRule::NoStateFile, why))
}

fn datadir_refusal(error: DatadirError) -> NoRewind {
    let rule = match error {
        DatadirError::InUse { .. } => RewindRule::StillRunning,
        _ => RewindRule::UnreadableDatadir,
    };
    NoRewind::refused(rule, error.to_string())
}

/// How long to wait for a killed mysqld to exit. systemd waits before restarting it, but scripts and `mysqld_safe` may
/// not. A mysqld that starts without the rewind diverges (seen 0.3 s after a SIGKILL).
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const EXIT_POLL: Duration = Duration::from_millis(20);

/// Waits up to [`EXIT_TIMEOUT`] for mysqld to exit, and returns the lock that keeps it from starting.
fn wait_until_stopped(files: &ServerFiles) -> Result<Stopped, DatadirError> {
    let began = Instant::now();
    loop {
        match datadir::stopped(files) {
            Err(DatadirError::InUse { .. }) if began.elapsed() < EXIT_TIMEOUT => std::thread::sleep(EXIT_POLL),
            result => return result,
        }
    }
}

/// Returns the binlog on which mysqld last started. An unreadable record may name `newest`, so assume that it does.
fn last_start(state_dir: &Path, newest: &str) -> Option<StartedOn> {
    store::started_on(state_dir).try_read().unwrap_or_else(|error| {
        warn!(event = "note_unreadable", %error, "assuming that mysqld has already started on the newest binlog");
        Some(StartedOn {
            path: newest.to_owned(),
            id: None,
        })
    })
}

impl StoppedBinlog {
    /// Opens the binlog and checks the local conditions for a rewind.
    ///
    /// # Errors
    /// Why no rewind is possible.
    pub fn examine(&self, state_dir: &Path, cluster: &str) -> Result<OpenBinlog, NoRewind> {
        let binlog = datadir::open_for_rewind(&self.seen.files, &self.file).map_err(|error| self.unreadable(&error))?;
        let length = self.seek_to_start(&binlog)?;
        let head = head::read(&binlog, length).map_err(|error| self.unreadable(&error))?;

        let files = &self.seen.files;
        let logs = datadir::binary_logs(files.index.as_ref(), files.datadir.as_ref()).map_err(datadir_refusal)?;

        let file = self.file.display().to_string();
        let uuid = datadir::server_uuid(Path::new(&self.seen.files.datadir));
        let wrote = check_local_state(&StoppedServer {
            seen: &self.seen,
            cluster,
            server_uuid: uuid.as_deref(),
            incarnation: datadir::file_id(Path::new(&self.seen.files.temporary)).ok(),
            file: &file,
            id: datadir::file_id(&self.file).ok(),
            in_use: head.in_use,
            is_out_of_order: datadir::last_inversion(&logs).is_some(),
            started_on: last_start(state_dir, &file).as_ref(),
            // This only selects the reason for not rewinding. An unreadable file gives the stricter one.
            copied: matches!(store::clone_state(state_dir).try_read(), Ok(Some(_))),
        })?;

        Ok(OpenBinlog {
            file: binlog,
            head,
            length,
            wrote,
        })
    }

    /// Saves the in-flight transactions and truncates the binlog. With `dry_run`, only reports them.
    ///
    /// `cancelled` is called after each small piece of work, so the caller can observe progress.
    ///
    /// # Errors
    /// Why nothing was changed.
    pub fn rewind(
        &self,
        open: &OpenBinlog,
        successor: &Successor,
        options: SaveOptions<'_>,
        cancelled: &(dyn Fn() -> bool + Sync),
    ) -> Result<Done, NoRewind> {
        let length = self.seek_to_start(&open.file)?;
        if length != open.length {
            return Err(NoRewind::refused(
                RewindRule::UnreadableDatadir,
                format!("{} changed while it was being inspected", self.file.display()),
            ));
        }

        let tail = self.read_tail(open, successor, cancelled)?;
        let cut = cut(
            &tail,
            &self.seen,
            &successor.executed,
            &successor.snapshot,
            open.head.version,
        )?;
        if let Some(doubt) = &successor.doubt {
            return Err(doubt.clone());
        }
        if options.dry_run {
            return Ok(Done { cut, copy: None });
        }

        let copy = self.save_copy(open, &cut, options, cancelled)?;
        if cancelled() {
            return Err(self.stalled());
        }

        datadir::cut(&open.file, cut.at, length).map_err(|error| {
            NoRewind::refused(
                RewindRule::CannotTruncate,
                format!("cannot truncate {}: {error}", self.file.display()),
            )
        })?;
        Ok(Done { cut, copy: Some(copy) })
    }

    /// Scans the binlog for the transactions that the new primary lacks. The file's position must be at its start.
    fn read_tail(
        &self,
        open: &OpenBinlog,
        successor: &Successor,
        cancelled: &(dyn Fn() -> bool + Sync),
    ) -> Result<Tail, NoRewind> {
        let file = Cancellable {
            file: &open.file,
            cancelled,
        };
        let reader = BufReader::with_capacity(BUFFER, file);

        match tail::read(reader, open.length, &successor.executed, cancelled) {
            Ok(tail) => Ok(tail),
            Err(_) if cancelled() => Err(self.stalled()),
            Err(error) => Err(self.unreadable(&error)),
        }
    }

    /// Durably saves the transactions that `cut` removes, and returns the copy's path.
    fn save_copy(
        &self,
        open: &OpenBinlog,
        cut: &Cut,
        options: SaveOptions<'_>,
        cancelled: &dyn Fn() -> bool,
    ) -> Result<PathBuf, NoRewind> {
        let state_dir = options.state_dir;
        let name = self.file.file_name().unwrap_or_default().to_string_lossy();
        let copy_name = format!("{}-{name}-{}", options.at, cut.at);

        match save_rewound(state_dir, &copy_name, &open.file, cut, cancelled) {
            Ok(path) => Ok(path),
            Err(_) if cancelled() => Err(self.stalled()),
            Err(error) => {
                let problem = format!("cannot save the in-flight transactions in {}", state_dir.display());
                Err(NoRewind::refused(
                    RewindRule::CannotSave,
                    error.message().context(problem),
                ))
            }
        }
    }

    /// Records that mysqld may start on this binlog, and so may commit the transactions in it.
    ///
    /// # Errors
    /// The state file cannot be written.
    pub fn record_start(&self, state_dir: &Path) -> Result<(), NoRewind> {
        let file = StartedOn {
            path: self.file.display().to_string(),
            id: datadir::file_id(&self.file).ok(),
        };

        store::started_on(state_dir).write(&file).map_err(|error| {
            NoRewind::refused(
                RewindRule::CannotRecordStart,
                error
                    .message()
                    .context(format!("cannot record this mysqld start in {}", state_dir.display())),
            )
        })
    }

    /// Seeks to the start of `file`, and returns its length.
    fn seek_to_start(&self, mut file: &File) -> Result<u64, NoRewind> {
        file.rewind().map_err(|error| self.unreadable(&error))?;
        let metadata = file.metadata().map_err(|error| self.unreadable(&error))?;
        Ok(metadata.len())
    }

    fn stalled(&self) -> NoRewind {
        let why = format!(
            "the rewind of {} was cancelled because the disk stalled",
            self.file.display()
        );
        NoRewind::refused(RewindRule::DiskStalled, why)
    }

    fn unreadable(&self, why: &dyn std::fmt::Display) -> NoRewind {
        NoRewind::refused(
            RewindRule::UnreadableBinlog,
            format!("cannot rewind {}: {why}", self.file.display()),
        )
    }
}

/// Polls `cancelled` before each read, so that progress is also visible within one huge event.
struct Cancellable<'a> {
    file: &'a File,
    cancelled: &'a dyn Fn() -> bool,
}

impl Read for Cancellable<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if (self.cancelled)() {
            Err(io::ErrorKind::TimedOut.into())
        } else {
            self.file.read(buffer)
        }
    }
}

/// Options for saving the rewound transactions.
#[derive(Debug, Clone, Copy)]
pub struct SaveOptions<'a> {
    /// `state_dir`.
    pub state_dir: &'a Path,
    /// The timestamp that prefixes the copy's name.
    pub at: &'a str,
    /// Change nothing.
    pub dry_run: bool,
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn unreadable_start_record_counts_as_a_start_on_the_newest_binlog() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("started_on");
        let started_on = || last_start(directory.path(), "/binlog.7").map(|start| start.path);
        assert_eq!(started_on(), None);
        fs::write(&path, r#"{"path":"/binlog.6"}"#).unwrap();
        assert_eq!(started_on().as_deref(), Some("/binlog.6"));
        for corrupt in [&b""[..], b"\xff", b"\0\0\0", br#"{"path":"/bin"#] {
            fs::write(&path, corrupt).unwrap();
            assert_eq!(started_on().as_deref(), Some("/binlog.7"), "{corrupt:?}");
        }
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert_eq!(started_on().as_deref(), Some("/binlog.7"), "an I/O error");
    }
}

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
    Cut, LastSeen, NoRewind, StartedOn, StoppedServer, WriteConditions, check_local_state, cut,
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
    let seen = match store::last_seen(state_dir).try_read() {
        Ok(Some(seen)) => seen,
        Ok(None) => {
            let why = Message::new(format!(
                "the agent has not recorded this server in {}",
                state_dir.display()
            ))
            .with_hint("run the agent while mysqld is up; if this persists, check 'journalctl -u mysql-ha-agent'");
            return Err(match store::member(state_dir).try_read() {
                // The server is unmanaged.
                Ok(None) => NoRewind::nothing(RewindRule::NoStateFile, why),
                _ => NoRewind::refused(RewindRule::NoStateFile, why),
            });
        }
        Err(error) => {
            return Err(NoRewind::refused(
                RewindRule::NoStateFile,
                error.message().context("cannot read the agent's state file"),
            ));
        }
    };
    let refused = |error: DatadirError| match error {
        DatadirError::InUse { .. } => NoRewind::refused(RewindRule::StillRunning, error.to_string()),
        _ => NoRewind::refused(RewindRule::UnreadableDatadir, error.to_string()),
    };
    let stopped = stopped(&seen.files).map_err(refused)?;
    let file =
        datadir::newest_binary_log(Path::new(&seen.files.index), Path::new(&seen.files.datadir)).map_err(refused)?;
    Ok(StoppedBinlog {
        seen,
        file,
        _stopped: stopped,
    })
}

/// How long to wait for a killed mysqld to exit. systemd waits before restarting it, but scripts and `mysqld_safe` may
/// not. A mysqld that starts without the rewind diverges (seen 0.3 s after a SIGKILL).
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

fn stopped(files: &ServerFiles) -> Result<Stopped, DatadirError> {
    let began = Instant::now();
    loop {
        match datadir::stopped(files) {
            Err(DatadirError::InUse { .. }) if began.elapsed() < EXIT_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(20))
            }
            done => return done,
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
        let binlog =
            datadir::open_for_rewind(&self.seen.files, &self.file).map_err(|error| self.not_understood(&error))?;
        let length = self.seek_to_start(&binlog)?;
        let head = head::read(&binlog, length).map_err(|error| self.not_understood(&error))?;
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
        let stalled = || {
            NoRewind::refused(
                RewindRule::DiskStalled,
                format!(
                    "the rewind of {} was cancelled because the disk stalled",
                    self.file.display()
                ),
            )
        };
        let reader = BufReader::with_capacity(
            BUFFER,
            Cancellable {
                file: &open.file,
                cancelled,
            },
        );
        let tail = tail::read(reader, length, &successor.executed, cancelled).map_err(|error| match cancelled() {
            true => stalled(),
            false => self.not_understood(&error),
        })?;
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
        let name = self.file.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("{}-{name}-{}", options.at, cut.at);
        let copy =
            save_rewound(options.state_dir, &name, &open.file, &cut, cancelled).map_err(|error| match cancelled() {
                true => stalled(),
                false => NoRewind::refused(
                    RewindRule::CannotSave,
                    error.message().context(format!(
                        "cannot save the in-flight transactions in {}",
                        options.state_dir.display()
                    )),
                ),
            })?;
        if cancelled() {
            return Err(stalled());
        }
        datadir::cut(&open.file, cut.at, length).map_err(|error| {
            NoRewind::refused(
                RewindRule::CannotTruncate,
                format!("cannot truncate {}: {error}", self.file.display()),
            )
        })?;
        Ok(Done { cut, copy: Some(copy) })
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

    /// Returns the file's length.
    fn seek_to_start(&self, mut file: &File) -> Result<u64, NoRewind> {
        file.rewind()
            .and_then(|()| Ok(file.metadata()?.len()))
            .map_err(|error| self.not_understood(&error))
    }

    fn not_understood(&self, why: &dyn std::fmt::Display) -> NoRewind {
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

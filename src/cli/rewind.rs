//! The part of `prestart` that works on this host's files, with mysqld stopped: what stands there, and the cut. It waits for nothing but
//! the disk. Why what is allowed stands in [`crate::core::rewind`].
//!
//! **Dying at any point.** The copy is on the disk before the file is cut; the cut is one call of the file system; only then it is noted
//! that mysqld may start on the file. Before the cut everything is as it was, with a copy too many; after it a second run finds nothing
//! missing. While this process lives it holds the lock that a starting mysqld waits for.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::binlog::head::{self, Head};
use crate::binlog::tail;
use crate::core::gtid::GtidSet;
use crate::core::rewind::{Cut, LastSeen, Leave, ServerFiles, Site, StartedOn, Wrote, cut, on_this_host};
use crate::core::view::Ensemble;
use crate::host::datadir::{self, DatadirError, Stopped};
use crate::host::rewind::{keep_copy, last_seen, note_started_on, started_on};
use crate::host::state_dir::{self, member_in};

/// So much is read at once.
const BUFFER: usize = 1 << 18;

/// A stopped server's newest binary log file.
#[derive(Debug)]
pub struct Scene {
    /// The agent's note.
    pub seen: LastSeen,
    /// The file.
    pub file: PathBuf,
    _stopped: Stopped,
}

/// A file that may hold what can be taken back.
#[derive(Debug)]
pub struct Open {
    /// The scan, the copy and the truncation all use this descriptor, because the path can be replaced meanwhile.
    file: File,
    head: Head,
    length: u64,
    /// What this server wrote last.
    pub wrote: Wrote,
}

/// Who took over, and what is known of it.
#[derive(Debug, Clone, Default)]
pub struct Successor {
    /// The agent's name.
    pub name: String,
    /// What its server has executed, read after it was named in `ensemble`.
    pub executed: GtidSet,
    /// What all have published.
    pub ensemble: Arc<Ensemble>,
    /// Why nothing may be taken back yet, should there be anything.
    pub doubt: Option<Leave>,
}

/// What was done, or would be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Done {
    /// What was cut, and where.
    pub cut: Cut,
    /// The copy of it; none where nothing was done.
    pub copy: Option<PathBuf>,
}

/// Finds the server's files by the agent's note, and proves that mysqld does not run.
///
/// # Errors
/// There is no note, mysqld runs, or its index does not lead to a file.
pub fn find(state_dir: &Path) -> Result<Scene, Leave> {
    let seen = match last_seen(state_dir) {
        Ok(Some(seen)) => seen,
        Ok(None) => {
            let text = format!(
                "the agent has not recorded this server in {}; \
                 hint: run the agent while mysqld is up; if this persists, check 'journalctl -u mysql-ha-agent'",
                state_dir.display()
            );
            return Err(match member_in(state_dir) {
                // Nothing of ours has ever run here.
                Ok(None) => Leave::nothing("L2", text),
                _ => Leave::refused("L2", text),
            });
        }
        Err(error) => return Err(Leave::refused("L2", format!("cannot read the agent's state file: {error}"))),
    };
    let refused = |error: DatadirError| {
        Leave::refused(if matches!(error, DatadirError::InUse { .. }) { "L3" } else { "L5" }, error.to_string())
    };
    let stopped = stopped(&seen.files).map_err(refused)?;
    let file =
        datadir::newest_binary_log(Path::new(&seen.files.index), Path::new(&seen.files.datadir)).map_err(refused)?;
    Ok(Scene { seen, file, _stopped: stopped })
}

/// How long a mysqld that was killed may take to be gone: systemd waits for that before it starts another, scripts and `mysqld_safe` may
/// not, and a mysqld that is started on what is in flight diverges (seen 0.3 s after a SIGKILL).
const GOING: Duration = Duration::from_secs(2);

fn stopped(files: &ServerFiles) -> Result<Stopped, DatadirError> {
    let began = Instant::now();
    loop {
        match datadir::stopped(files) {
            Err(DatadirError::InUse { .. }) if began.elapsed() < GOING => std::thread::sleep(Duration::from_millis(20)),
            done => return done,
        }
    }
}

impl Scene {
    /// What this host alone tells.
    ///
    /// # Errors
    /// Why nothing may be taken back here.
    pub fn examine(&self, state_dir: &Path, cluster: &str) -> Result<Open, Leave> {
        let binlog =
            datadir::open_for_rewind(&self.seen.files, &self.file).map_err(|error| self.not_understood(&error))?;
        let length = self.seek_to_start(&binlog)?;
        let head = head::read(&binlog, length).map_err(|fault| self.not_understood(&fault))?;
        let file = self.file.display().to_string();
        let uuid = datadir::server_uuid(Path::new(&self.seen.files.datadir));
        let wrote = on_this_host(&Site {
            seen: &self.seen,
            cluster,
            server_uuid: uuid.as_deref(),
            life: datadir::file_id(Path::new(&self.seen.files.temporary)).ok(),
            file: &file,
            id: datadir::file_id(&self.file).ok(),
            in_use: head.in_use,
            started_on: started_on(state_dir).as_ref(),
            copied: matches!(state_dir::copy(state_dir), Ok(Some(_))),
        })?;
        Ok(Open { file: binlog, head, length, wrote })
    }

    /// Cuts, or with `dry_run` tells what would be cut.
    ///
    /// `late` is called after each small piece of work, so the caller can observe progress. Returning true cancels.
    ///
    /// # Errors
    /// Why nothing was changed.
    pub fn take_back(
        &self,
        open: &Open,
        successor: &Successor,
        keep: Keep<'_>,
        late: &(dyn Fn() -> bool + Sync),
    ) -> Result<Done, Leave> {
        let length = self.seek_to_start(&open.file)?;
        if length != open.length {
            return Err(Leave::refused("L5", format!("{} changed while it was being inspected", self.file.display())));
        }
        let too_late = || {
            Leave::refused(
                "L14",
                format!("the rewind of {} was cancelled because the disk stalled", self.file.display()),
            )
        };
        let reader = BufReader::with_capacity(BUFFER, Cancellable { file: &open.file, cancelled: late });
        let tail = tail::read(reader, length, &successor.executed, late).map_err(|fault| match late() {
            true => too_late(),
            false => self.not_understood(&fault),
        })?;
        let cut = cut(&tail, &self.seen, &successor.executed, &successor.ensemble, open.head.version)?;
        if let Some(doubt) = &successor.doubt {
            return Err(doubt.clone());
        }
        if keep.dry_run {
            return Ok(Done { cut, copy: None });
        }
        let name = self.file.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("{}-{name}-{}", keep.at, cut.at);
        let copy = keep_copy(keep.state_dir, &name, &open.file, &cut, late).map_err(|error| match late() {
            true => too_late(),
            false => Leave::refused(
                "L13",
                format!("cannot save the in-flight transactions in {}: {error}", keep.state_dir.display()),
            ),
        })?;
        if late() {
            return Err(too_late());
        }
        datadir::cut(&open.file, cut.at, length)
            .map_err(|error| Leave::refused("L15", format!("cannot truncate {}: {error}", self.file.display())))?;
        Ok(Done { cut, copy: Some(copy) })
    }

    /// mysqld is let start on this file: from now on it may commit what stands there.
    ///
    /// # Errors
    /// The file system says no.
    pub fn note_start(&self, state_dir: &Path) -> Result<(), Leave> {
        let file = StartedOn { path: self.file.display().to_string(), id: datadir::file_id(&self.file).ok() };
        note_started_on(state_dir, &file).map_err(|error| {
            Leave::refused("L16", format!("cannot record this mysqld start in {}: {error}", state_dir.display()))
        })
    }

    /// Returns the file's length.
    fn seek_to_start(&self, mut file: &File) -> Result<u64, Leave> {
        file.rewind().and_then(|()| Ok(file.metadata()?.len())).map_err(|error| self.not_understood(&error))
    }

    fn not_understood(&self, why: &dyn std::fmt::Display) -> Leave {
        Leave::refused("T1", format!("cannot rewind {}: {why}", self.file.display()))
    }
}

/// Polls `cancelled` before each read, so that progress is also visible within one huge event.
struct Cancellable<'a> {
    file: &'a File,
    cancelled: &'a dyn Fn() -> bool,
}

impl Read for Cancellable<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if (self.cancelled)() { Err(io::ErrorKind::TimedOut.into()) } else { self.file.read(buffer) }
    }
}

/// Where the copy goes.
#[derive(Debug, Clone, Copy)]
pub struct Keep<'a> {
    /// `state_dir`.
    pub state_dir: &'a Path,
    /// The time, as the copy's name begins.
    pub at: &'a str,
    /// Only look.
    pub dry_run: bool,
}

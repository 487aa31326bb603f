//! Liveness of the agent and the guard. Each locks its own file in `run_dir` and checks the other's.
//!
//! The kernel releases a lock however its process exits. Unlike a pid or timestamp, a lock is immune to pid reuse and
//! stopped clocks. Record locks (`fcntl`) can be queried without being taken, so a check never prevents the other
//! process from starting. Closing *any* descriptor of the file releases the lock, so the holder must not open it twice.
//!
//! A stopped (SIGSTOP) or hung process keeps its lock. The lease covers that case for the agent, and systemd's watchdog
//! covers it for the guard.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::process::{Flock, FlockType, fcntl_getlk};
use tokio::sync::Mutex;

use super::background_io::BackgroundIo;
use super::checksum::checksum;
use super::private;
use mysql_ha_core::model::time::Moment;

/// Size of the record in each file, in bytes.
const RECORD_BYTES: usize = 512;
/// The offset of the record that holds the file's line of text.
const LINE_OFFSET: u64 = 0;
/// The offset of the record that holds the fingerprints.
const FINGERPRINTS_OFFSET: u64 = RECORD_BYTES as u64;

/// How often the line is read before it counts as corrupt.
const READ_ATTEMPTS: usize = 3;

/// `run_dir/<cluster>-<name>.guard`, held by the guard.
pub fn guard_path(run_dir: &Path, cluster: &str, name: &str) -> PathBuf {
    run_dir.join(format!("{cluster}-{name}.guard"))
}

/// `run_dir/<cluster>-<name>.stop`, which names the last mysqld incarnation that `prestop` ran for.
pub fn stop_path(run_dir: &Path, cluster: &str, name: &str) -> PathBuf {
    run_dir.join(format!("{cluster}-{name}.stop"))
}

/// `run_dir/<cluster>-<name>.stopped`, which names the last mysqld incarnation for which `prestop` has finished. The
/// agent locks it while it may start replication (`docs/internals/hazards.md#8-clean-shutdown`).
pub fn stopped_path(run_dir: &Path, cluster: &str, name: &str) -> PathBuf {
    run_dir.join(format!("{cluster}-{name}.stopped"))
}

/// `run_dir/<cluster>-<name>.contained`, in which the agent and the guard record their last proof of containment.
pub fn contained_path(run_dir: &Path, cluster: &str, name: &str) -> PathBuf {
    run_dir.join(format!("{cluster}-{name}.contained"))
}

/// Locks the file at [`stopped_path`] until the result is dropped. `None` if another process holds the lock.
///
/// The agent locks before it reads the record, and `prestop` after it has written it, so one of them sees the other.
/// This is a `flock`, because reading the record would release a POSIX lock.
///
/// # Errors
/// The file cannot be opened or locked.
pub fn lock_stopped(path: &Path) -> io::Result<Option<File>> {
    let file = private::open(path)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// How long the agent leaves mysqld alone after `prestop`. Normally SIGTERM follows at once. The limit returns the
/// server to service if an operator ran `prestop` on its own.
pub const STOPPING: Duration = Duration::from_secs(10);

/// A mysqld process that an operator is stopping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BeingStopped {
    /// Its `ServerFacts::incarnation`.
    pub incarnation: String,
    /// When `prestop` recorded the stop.
    pub since: Moment,
}

impl BeingStopped {
    /// Reads the record that `prestop` wrote. Returns `None` if it is missing or corrupt.
    pub fn read(path: &Path) -> Option<Self> {
        let line = line(path)?;
        let (incarnation, since) = line.split_once(' ')?;
        Some(Self {
            incarnation: incarnation.to_owned(),
            since: Moment(since.parse().ok()?),
        })
    }

    /// Returns whether `incarnation` is about to be stopped at `now`.
    pub fn applies_to(&self, incarnation: &str, now: Moment) -> bool {
        self.incarnation == incarnation && now.since(self.since) < STOPPING
    }
}

/// Reads the `prestop` record without blocking on a stalled disk.
#[derive(Debug)]
pub struct StopFile {
    path: PathBuf,
    io: Mutex<BackgroundIo<Option<BeingStopped>>>,
}

impl StopFile {
    /// Creates a reader for `path`, which need not exist.
    pub fn at(path: PathBuf) -> Self {
        Self {
            path,
            io: Mutex::default(),
        }
    }

    /// Returns the record, or `None` if it is missing or cannot be read in time.
    pub async fn read(&self) -> Option<BeingStopped> {
        let path = self.path.clone();
        let mut io = self.io.lock().await;
        io.run(move || BeingStopped::read(&path)).await.flatten()
    }
}

/// Records that an operator is stopping this incarnation of mysqld. The agent then keeps it read-only, and does not
/// restart it even if a fence kills it.
///
/// # Errors
/// The file cannot be written: `run_dir` is missing (no agent has run since boot) or belongs to another user.
pub fn write_stop_record(path: &Path, incarnation: &str, now: Moment) -> io::Result<()> {
    write_line(path, &format!("{incarnation} {}", now.0))
}

/// Overwrites the [`line()`] of a file that has no holder. A checksum lets a concurrent reader detect a partial write.
///
/// # Errors
/// The file cannot be written.
pub(crate) fn write_line(path: &Path, text: &str) -> io::Result<()> {
    private::open(path)?.write_all_at(&encode(text), LINE_OFFSET)
}

/// Locks an open file. Returns `false` if another process holds the lock.
///
/// # Errors
/// The file system does not support locks.
pub fn lock(file: &File) -> io::Result<bool> {
    match fcntl_lock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::AGAIN | rustix::io::Errno::ACCESS) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns the pid of the process that has locked `path`, if any. Does not take the lock.
pub fn holder(path: &Path) -> Option<u32> {
    let file = File::open(path).ok()?;
    u32::try_from(locking_pid(&file)?).ok()
}

/// Returns whether another process has locked `path`. Unlike [`holder`], it sees one in another container too.
pub fn is_locked(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| matches!(fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)), Ok(Some(_))))
}

/// Returns the pid of another process that has locked `file`. `None` if there is none, or it cannot be determined.
fn locking_pid(file: &File) -> Option<i32> {
    let Ok(Some(conflicting_lock)) = fcntl_getlk(file, &Flock::from(FlockType::WriteLock)) else {
        return None;
    };
    conflicting_lock.pid.map(|pid| pid.as_raw_nonzero().get())
}

/// A file that this process keeps locked. It contains one line of text.
#[derive(Debug)]
pub struct Presence {
    file: File,
    previous: String,
}

impl Presence {
    /// Creates and locks the file. [`Presence::previous`] returns its previous content.
    ///
    /// # Errors
    /// [`io::ErrorKind::AddrInUse`] if another process holds the lock, or any I/O error.
    pub fn take(path: &Path) -> io::Result<Self> {
        let with_path = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        if let Some(dir) = path.parent() {
            private::create_dir(dir).map_err(with_path)?;
        }
        let file = private::open(path).map_err(with_path)?;

        let got_lock = lock(&file).map_err(with_path)?;
        if !got_lock {
            let pid = locking_pid(&file).unwrap_or(0);
            let text = format!("{}: locked by another process (pid {pid})", path.display());
            return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
        }

        let previous = read_record(&file, LINE_OFFSET).map_err(with_path)?.unwrap_or_default();
        Ok(Self { file, previous })
    }

    /// Returns the line that the file contained when it was locked.
    pub fn previous(&self) -> &str {
        &self.previous
    }

    /// Overwrites the line in place, so that a full disk can only affect the first write.
    ///
    /// # Errors
    /// The write fails.
    pub fn write(&self, text: &str) -> io::Result<()> {
        self.file.write_all_at(&encode(text), LINE_OFFSET)
    }

    /// Records which secrets this process has loaded, after the line. If that fails, `rotate` refuses to go on.
    pub fn write_fingerprints(&self, text: &str) {
        let _ = self.file.write_all_at(&encode(text), FINGERPRINTS_OFFSET);
    }
}

/// Reads the line in the file at `path`. Returns `None` if it is missing or corrupt.
pub fn line(path: &Path) -> Option<String> {
    let file = File::open(path).ok()?;

    // Retry in case the read overlapped a write.
    for _ in 0..READ_ATTEMPTS {
        if let Ok(Some(line)) = read_record(&file, LINE_OFFSET) {
            return Some(line);
        }
    }
    None
}

/// Reads what [`Presence::write_fingerprints`] wrote. Returns `None` if it is missing or corrupt.
pub fn fingerprints(path: &Path) -> Option<String> {
    let file = File::open(path).ok()?;
    read_record(&file, FINGERPRINTS_OFFSET).ok().flatten()
}

/// Returns the text of the record at `offset`, or `None` if it is missing or corrupt.
fn read_record(file: &File, offset: u64) -> io::Result<Option<String>> {
    let mut bytes = [0; RECORD_BYTES];
    let length = file.read_at(&mut bytes, offset)?;
    Ok(decode(&bytes[..length]))
}

/// Prepends a checksum and pads the text to the record size.
fn encode(text: &str) -> Vec<u8> {
    let mut bytes = format!("{:016x} {text}", checksum(text.as_bytes())).into_bytes();
    bytes.resize(RECORD_BYTES, b' ');
    bytes
}

/// Reverses [`encode`]. Returns `None` if the record is malformed or its checksum is wrong.
fn decode(bytes: &[u8]) -> Option<String> {
    let record = std::str::from_utf8(bytes).ok()?;
    let (checksum_hex, padded_text) = record.split_once(' ')?;
    let text = padded_text.trim_end_matches(' ');

    let stored_checksum = u64::from_str_radix(checksum_hex, 16).ok()?;
    if stored_checksum != checksum(text.as_bytes()) {
        return None;
    }
    Some(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn missing_or_unlocked_file_has_no_holder() {
        let dir = tempfile::tempdir().unwrap();
        let path = guard_path(dir.path(), "orders", "db1");
        assert_eq!(holder(&path), None);
        drop(Presence::take(&path).unwrap());
        assert_eq!(holder(&path), None);
    }

    #[test]
    fn records_the_incarnation_being_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let path = stop_path(dir.path(), "orders", "db1");
        assert_eq!(BeingStopped::read(&path), None);
        let since = Moment(7_000_000_000);
        for incarnation in ["boot/7/9", "boot/8/10"] {
            write_stop_record(&path, incarnation, since).unwrap();
            let record = BeingStopped::read(&path).unwrap();
            assert_eq!(
                record,
                BeingStopped {
                    incarnation: incarnation.to_owned(),
                    since
                }
            );
            assert!(record.applies_to(incarnation, since + STOPPING / 2));
            assert!(!record.applies_to(incarnation, since + STOPPING) && !record.applies_to("boot/9/11", since));
        }
    }

    #[test]
    fn next_holder_reads_the_previous_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/x");
        let first = Presence::take(&path).unwrap();
        assert_eq!(first.previous(), "");
        first.write("a longer line").unwrap();
        first.write("a line").unwrap();
        drop(first);
        assert_eq!(Presence::take(&path).unwrap().previous(), "a line");
        assert_eq!(line(&path).as_deref(), Some("a line"));
    }

    #[test]
    fn torn_line_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let [old, new] = ["fenced 100 lease_lost", "fenced 999 lease_lost"].map(encode);
        std::fs::write(&path, [&new[..26], &old[26..]].concat()).unwrap();
        assert_eq!(line(&path), None);
        assert_eq!(Presence::take(&path).unwrap().previous(), "");
        std::fs::write(&path, new).unwrap();
        assert_eq!(line(&path).as_deref(), Some("fenced 999 lease_lost"));
    }

    /// A process cannot see its own lock, so this checks from a child process.
    #[test]
    fn lock_is_visible_to_and_excludes_other_processes() {
        // The test runs itself as the other process.
        if let Some(path) = std::env::var_os("PRESENCE_TEST_PATH") {
            let holder = holder(Path::new(&path));
            let take = Presence::take(Path::new(&path)).err().map(|error| error.kind());
            println!("holder={holder:?} take={take:?}");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let presence = Presence::take(&path).unwrap();
        let query = || {
            let output = Command::new(std::env::current_exe().unwrap())
                .args(["lock_is_visible_to_and_excludes_other_processes", "--nocapture"])
                .env("PRESENCE_TEST_PATH", &path)
                .output()
                .unwrap();
            String::from_utf8_lossy(&output.stdout).into_owned()
        };
        let output = query();
        assert!(
            output.contains(&format!("holder=Some({})", std::process::id())),
            "{output}"
        );
        assert!(output.contains("take=Some(AddrInUse)"), "{output}");
        drop(presence);
        assert!(query().contains("holder=None take=None"));
    }
}

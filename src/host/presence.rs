//! Who lives: agent and guard each hold a lock on a file of their own in `run_dir`, and look at each other's.
//!
//! A lock and neither a pid nor a timestamp: the kernel takes it back when the process ends, however it ends, no stranger
//! can have it by a reused number, and no clock that stood still can fake it. It is a record lock (`fcntl`), because that
//! kind can be asked for without being taken: whoever asks can never keep the other from starting. Such a lock
//! ends when its process closes *any* descriptor of the file, so a holder must not open its file a second time.
//!
//! A process that was stopped (SIGSTOP) or hangs still holds its lock. For the agent that is what the lease is for; for the
//! guard, systemd's watchdog.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::{Flock, FlockType, fcntl_getlk};
use tokio::sync::Mutex;

use super::beside::Beside;
use super::lease_file::checksum;
use super::private;
use crate::core::time::Moment;

/// The most that a holder writes into its file.
const MOST: usize = 512;

/// `run_dir/<cluster>-<name>.guard`, held by the guard.
#[must_use]
pub fn guard_path(run_dir: &Path, cluster: &str, name: &str) -> PathBuf {
    run_dir.join(format!("{cluster}-{name}.guard"))
}

/// `run_dir/<cluster>-<name>.stop`: which life of mysqld `prestop` was about to end last.
#[must_use]
pub fn stop_path(run_dir: &Path, cluster: &str, name: &str) -> PathBuf {
    run_dir.join(format!("{cluster}-{name}.stop"))
}

/// How long a mysqld that is being stopped is not made to take writes again. systemd's SIGTERM follows `prestop` at once; where it
/// does not come, somebody has tried `prestop` alone, and the primary must not stay closed for that.
pub const STOPPING: Duration = Duration::from_secs(10);

/// A life of mysqld that is being stopped by hand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BeingStopped {
    /// Which ([`crate::core::view::ServerFacts::incarnation`]).
    pub life: String,
    /// Since when.
    pub since: Moment,
}

impl BeingStopped {
    /// What `prestop` has noted last at `path`; none where there is no whole line.
    #[must_use]
    pub fn noted(path: &Path) -> Option<Self> {
        let line = line(path)?;
        let (life, since) = line.split_once(' ')?;
        Some(Self { life: life.to_owned(), since: Moment(since.parse().ok()?) })
    }

    /// Whether `life` may not be opened at `now`.
    #[must_use]
    pub fn keeps_closed(&self, life: &str, now: Moment) -> bool {
        self.life == life && now.since(self.since) < STOPPING
    }
}

/// The note of `prestop`, for those who may not wait for a disk.
#[derive(Debug)]
pub struct StopNote {
    path: PathBuf,
    reading: Mutex<Beside<Option<BeingStopped>>>,
}

impl StopNote {
    /// The note at `path`, whether it is there or not.
    #[must_use]
    pub fn at(path: PathBuf) -> Self {
        Self { path, reading: Mutex::default() }
    }

    /// What it says. What cannot be read in time says nothing.
    pub async fn read(&self) -> Option<BeingStopped> {
        let path = self.path.clone();
        self.reading.lock().await.run(move || BeingStopped::noted(&path)).await.flatten()
    }
}

/// Notes that this life of mysqld is being stopped by hand: whoever ends it meanwhile, nobody of us starts it again, and until its end nobody of
/// us opens it.
///
/// # Errors
/// The file cannot be written: `run_dir` is not there (no agent has run since the host's start), or is another user's.
pub fn note_stop(path: &Path, life: &str, now: Moment) -> io::Result<()> {
    // Whole or not at all: the agent reads it at any moment.
    private::open(path)?.write_all_at(&sealed(&format!("{life} {}", now.0)), 0)
}

/// Takes the lock on an open file; false: another process has it.
///
/// # Errors
/// The file system knows no locks.
pub fn lock(file: &File) -> io::Result<bool> {
    match fcntl_lock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::AGAIN | rustix::io::Errno::ACCESS) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The pid of the process that holds the file at `path`; none where nobody does. Takes no lock.
#[must_use]
pub fn holder(path: &Path) -> Option<u32> {
    let file = File::open(path).ok()?;
    let held = fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)).ok()??;
    held.pid.and_then(|pid| u32::try_from(pid.as_raw_nonzero().get()).ok())
}

/// A file held by this process until it ends, with a line of text in it.
#[derive(Debug)]
pub struct Presence {
    file: File,
    found: String,
}

impl Presence {
    /// Creates and takes the file. What a predecessor wrote into it is kept in [`Presence::found`].
    ///
    /// # Errors
    /// [`io::ErrorKind::AddrInUse`]: another process has it, which the text names. Else what could not be created.
    pub fn take(path: &Path) -> io::Result<Self> {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        if let Some(folder) = path.parent() {
            private::create_folder(folder).map_err(named)?;
        }
        let file = private::open(path).map_err(named)?;
        if !lock(&file).map_err(named)? {
            let held = fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)).ok().flatten();
            let pid = held.and_then(|held| held.pid).map_or(0, |pid| pid.as_raw_nonzero().get());
            let text = format!("{}: locked by another process (pid {pid})", path.display());
            return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
        }
        let found = line_in(&file).map_err(named)?.unwrap_or_default();
        Ok(Self { file, found })
    }

    /// What stood in the file when it was taken.
    #[must_use]
    pub fn found(&self) -> &str {
        &self.found
    }

    /// Writes a line in place of what stands there. In place, so that a full disk matters only to the first.
    ///
    /// # Errors
    /// The file system says no.
    pub fn write(&self, text: &str) -> io::Result<()> {
        self.file.write_all_at(&sealed(text), 0)
    }
}

/// The line that the holder of the file at `path`, or the last one, has written; none where there is no whole one.
#[must_use]
pub fn line(path: &Path) -> Option<String> {
    let file = File::open(path).ok()?;
    // One that was met in the middle of a write is whole at the next look.
    (0..3).find_map(|_| line_in(&file).ok().flatten())
}

fn line_in(file: &File) -> io::Result<Option<String>> {
    let mut bytes = [0; MOST];
    let length = file.read_at(&mut bytes, 0)?;
    Ok(unsealed(&bytes[..length]))
}

/// A checksum, and the text padded to the full length.
fn sealed(text: &str) -> Vec<u8> {
    let mut bytes = format!("{:016x} {text}", checksum(text.as_bytes())).into_bytes();
    bytes.resize(MOST, b' ');
    bytes
}

fn unsealed(bytes: &[u8]) -> Option<String> {
    let (sum, text) = std::str::from_utf8(bytes).ok()?.split_once(' ')?;
    let text = text.trim_end_matches(' ');
    (u64::from_str_radix(sum, 16).ok()? == checksum(text.as_bytes())).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn nobody_holds_what_is_not_there_or_was_left() {
        let folder = tempfile::tempdir().unwrap();
        let path = guard_path(folder.path(), "orders", "db1");
        assert_eq!(holder(&path), None);
        drop(Presence::take(&path).unwrap());
        assert_eq!(holder(&path), None);
    }

    #[test]
    fn the_life_that_is_being_stopped_is_noted() {
        let folder = tempfile::tempdir().unwrap();
        let path = stop_path(folder.path(), "orders", "db1");
        assert_eq!(BeingStopped::noted(&path), None);
        let since = Moment(7_000_000_000);
        for life in ["boot/7/9", "boot/8/10"] {
            note_stop(&path, life, since).unwrap();
            let noted = BeingStopped::noted(&path).unwrap();
            assert_eq!(noted, BeingStopped { life: life.to_owned(), since });
            assert!(noted.keeps_closed(life, since + STOPPING / 2));
            assert!(!noted.keeps_closed(life, since + STOPPING) && !noted.keeps_closed("boot/9/11", since));
        }
    }

    #[test]
    fn what_was_written_is_found_by_the_next() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("run/x");
        let first = Presence::take(&path).unwrap();
        assert_eq!(first.found(), "");
        first.write("a longer line").unwrap();
        first.write("a line").unwrap();
        drop(first);
        assert_eq!(Presence::take(&path).unwrap().found(), "a line");
        assert_eq!(line(&path).as_deref(), Some("a line"));
    }

    #[test]
    fn a_line_met_in_the_middle_of_a_write_counts_as_none() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("x");
        let [old, new] = ["fenced 100 lease_lost", "fenced 999 lease_lost"].map(sealed);
        std::fs::write(&path, [&new[..26], &old[26..]].concat()).unwrap();
        assert_eq!(line(&path), None);
        assert_eq!(Presence::take(&path).unwrap().found(), "");
        std::fs::write(&path, new).unwrap();
        assert_eq!(line(&path).as_deref(), Some("fenced 999 lease_lost"));
    }

    /// A process does not see its own lock: so another one looks (this test's program, started again for the next test).
    #[test]
    fn a_living_holder_is_seen_by_another_process_and_cannot_be_joined() {
        // The test runs itself as the other process.
        if let Some(path) = std::env::var_os("PRESENCE_TEST_PATH") {
            let holder = holder(Path::new(&path));
            let take = Presence::take(Path::new(&path)).err().map(|error| error.kind());
            println!("holder={holder:?} take={take:?}");
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("x");
        let held = Presence::take(&path).unwrap();
        let look = || {
            let output = Command::new(std::env::current_exe().unwrap())
                .args(["a_living_holder_is_seen_by_another_process", "--nocapture"])
                .env("PRESENCE_TEST_PATH", &path)
                .output()
                .unwrap();
            String::from_utf8_lossy(&output.stdout).into_owned()
        };
        let seen = look();
        assert!(seen.contains(&format!("holder=Some({})", std::process::id())), "{seen}");
        assert!(seen.contains("take=Some(AddrInUse)"), "{seen}");
        drop(held);
        assert!(look().contains("holder=None take=None"));
    }
}

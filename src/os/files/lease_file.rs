//! `run_dir/<cluster>-<name>.lease`: the lease as the guard on the same host sees it.
//!
//! The file has a fixed little-endian layout of [`SIZE`] bytes. Every renewal rewrites it with one `pwrite`. Under the
//! failsafe, so does every acknowledged heartbeat.
//!
//! | offset | bytes | content |
//! | --- | --- | --- |
//! | 0 | 8 | magic `MYHALS01`, ending in the layout version |
//! | 8 | 8 | sequence, counts writes |
//! | 16 | 8 | lease expiry or failsafe deadline, in nanoseconds on `CLOCK_BOOTTIME`; 0 for no lease |
//! | 24 | 4 | pid of the agent |
//! | 28 | 4 | the agent's `fencing.budget` in milliseconds |
//! | 32 | 36 | boot id, since the deadline is meaningless in another boot |
//! | 68 | 36 | instance id of the agent |
//! | 104 | 8 | FNV-1a checksum of the preceding bytes |
//!
//! The file is preallocated and written in place, so a full disk cannot hide a renewal. A reader detects a torn write
//! by the checksum and retries. It uses `pread`, because a mapping needs `unsafe` and raises SIGBUS on truncation.
//!
//! The agent locks the file ([`super::presence`]), which shows the guard that it is running. If the file is deleted or
//! replaced, the next write recreates it. Until that succeeds, the agent and the guard keep using the deleted file.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};

use super::checksum::checksum;
use super::errors::if_exists;
use super::{presence, private};
use mysql_ha_core::model::time::Moment;

/// Bytes in the file.
pub const SIZE: usize = 112;
const MAGIC: &[u8; 8] = b"MYHALS01";

// The position of each field. The module's documentation describes them.
const SEQUENCE: Range<usize> = 8..16;
const DEADLINE: Range<usize> = 16..24;
const PID: Range<usize> = 24..28;
const BUDGET: Range<usize> = 28..32;
const BOOT_ID: Range<usize> = 32..68;
const INSTANCE_ID: Range<usize> = 68..104;
const CHECKSUM: Range<usize> = 104..SIZE;

/// How often a file with a wrong checksum is read before it counts as corrupt.
const READ_ATTEMPTS: usize = 16;

/// The content of the lease file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseState {
    /// Counts writes.
    pub sequence: u64,
    /// When the server must be read-only; none while no lease is held.
    pub until: Option<Moment>,
    pub pid: u32,
    /// How long before `until` the agent starts to fence.
    pub budget: Duration,
    /// The boot that `until` refers to.
    pub boot_id: String,
    pub instance: String,
}

impl LeaseState {
    /// Returns the time left on the lease. `None` if there is no lease, it has expired, or it is from another boot.
    pub fn left(&self, boot_id: &str, now: Moment) -> Option<Duration> {
        let deadline = self.until?;
        if self.boot_id != boot_id || deadline <= now {
            return None;
        }
        Some(deadline.until(now))
    }

    /// Returns when fencing starts, if there is a lease.
    pub fn fence_at(&self) -> Option<Moment> {
        Some(self.until? - self.budget)
    }

    /// Returns the file's content, including its checksum.
    pub fn encode(&self) -> [u8; SIZE] {
        let deadline = self.until.map_or(0, |moment| moment.0);
        let budget_ms = u32::try_from(self.budget.as_millis()).unwrap_or(u32::MAX);

        let mut bytes = [0; SIZE];
        bytes[..MAGIC.len()].copy_from_slice(MAGIC);
        bytes[SEQUENCE].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[DEADLINE].copy_from_slice(&deadline.to_le_bytes());
        bytes[PID].copy_from_slice(&self.pid.to_le_bytes());
        bytes[BUDGET].copy_from_slice(&budget_ms.to_le_bytes());
        put_id(&mut bytes[BOOT_ID], &self.boot_id);
        put_id(&mut bytes[INSTANCE_ID], &self.instance);

        let sum = checksum(&bytes[..CHECKSUM.start]);
        bytes[CHECKSUM].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Decodes and validates the file's content.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if the format or checksum is wrong.
    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let invalid = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
        if bytes.len() != SIZE || !bytes.starts_with(MAGIC) {
            return Err(invalid("unrecognised lease file format"));
        }
        if get_number(&bytes[CHECKSUM]) != checksum(&bytes[..CHECKSUM.start]) {
            return Err(invalid("checksum mismatch: partial write or corrupt file"));
        }

        let until = match get_number(&bytes[DEADLINE]) {
            0 => None,
            nanos => Some(Moment(nanos)),
        };

        Ok(Self {
            sequence: get_number(&bytes[SEQUENCE]),
            until,
            pid: get_number(&bytes[PID]) as u32,
            budget: Duration::from_millis(get_number(&bytes[BUDGET])),
            boot_id: get_id(&bytes[BOOT_ID]),
            instance: get_id(&bytes[INSTANCE_ID]),
        })
    }
}

/// Copies as much of `id` as fits to the start of `buffer`.
fn put_id(buffer: &mut [u8], id: &str) {
    let length = id.len().min(buffer.len());
    buffer[..length].copy_from_slice(&id.as_bytes()[..length]);
}

fn get_id(buffer: &[u8]) -> String {
    String::from_utf8_lossy(buffer).trim_end_matches('\0').to_owned()
}

/// Decodes a little-endian integer of up to eight bytes.
fn get_number(bytes: &[u8]) -> u64 {
    let mut padded = [0; 8];
    padded[..bytes.len()].copy_from_slice(bytes);
    u64::from_le_bytes(padded)
}

/// Returns the files in `run_dir` with a valid lease at `now`, under any agent name.
pub fn valid_leases(run_dir: &Path, boot_id: &str, now: Moment) -> Vec<(PathBuf, LeaseState)> {
    let Ok(entries) = fs::read_dir(run_dir) else {
        return Vec::new();
    };

    let mut leases = Vec::new();
    for entry in entries.flatten() {
        let path = entry.path();
        let is_lease_file = path.extension().is_some_and(|extension| extension == "lease");
        if is_lease_file
            && let Ok(Some(state)) = read(&path)
            && state.left(boot_id, now).is_some()
        {
            leases.push((path, state));
        }
    }
    leases
}

/// The agent's write handle to the lease file.
#[derive(Debug)]
pub struct LeaseFile {
    path: PathBuf,
    file: File,
    state: LeaseState,
    /// The deadline in `file`.
    stored: Option<Moment>,
}

impl LeaseFile {
    /// `<cluster>-<name>.lease` in `run_dir`.
    pub fn path_in(run_dir: &Path, cluster: &str, name: &str) -> PathBuf {
        run_dir.join(format!("{cluster}-{name}.lease"))
    }

    /// Opens or creates the file and its directory, and **keeps its content**. A predecessor's lease stays valid until
    /// this agent takes it over or it expires. The sequence number continues. `budget` is `fencing.budget`.
    ///
    /// # Errors
    /// The file or directory cannot be created. The agent can run without it, but the guard then sees no lease.
    pub fn open(path: &Path, boot_id: &str, instance: &str, budget: Duration) -> io::Result<Self> {
        let file = create(path).map_err(|error| with_path(path, &error))?;

        let previous = read_from(&file).ok().flatten();
        let sequence = previous.as_ref().map_or(0, |lease| lease.sequence);
        let stored = previous.and_then(|lease| lease.until);

        let state = LeaseState {
            sequence,
            until: None,
            pid: std::process::id(),
            budget,
            boot_id: boot_id.to_owned(),
            instance: instance.to_owned(),
        };
        Ok(Self {
            path: path.to_owned(),
            file,
            state,
            stored,
        })
    }

    /// Writes the deadline by which the server must be read-only. `None` means no lease: it is read-only or dead.
    ///
    /// # Errors
    /// The write failed. Callers should report that, continue and retry.
    pub fn write(&mut self, until: Option<Moment>) -> io::Result<()> {
        self.state.sequence += 1;
        self.state.until = until;
        self.store_state().map_err(|error| with_path(&self.path, &error))
    }

    /// Writes the state in place. Switches to a new file if the old one was replaced, or is stuck at a later deadline.
    fn store_state(&mut self) -> io::Result<()> {
        // Write even a deleted file: the guard still has it open, and its space is already allocated.
        let written = self.file.write_all_at(&self.state.encode(), 0);
        if written.is_ok() {
            self.stored = self.state.until;
        }

        if self.is_replaced() {
            return self.recreate();
        }

        // A missed renewal only makes the guard fence early. A later deadline must not stay in place. `None`, which
        // means no lease, compares as earlier than any deadline.
        let file_has_later_deadline = self.state.until < self.stored;
        if written.is_err() && file_has_later_deadline {
            fs::remove_file(&self.path)?;
            return self.recreate();
        }

        written
    }

    /// Returns whether an operator or a `/run` cleaner removed or replaced the file.
    fn is_replaced(&self) -> bool {
        let Ok(at_path) = fs::metadata(&self.path) else {
            return true;
        };
        let Ok(opened) = self.file.metadata() else {
            return true;
        };
        at_path.dev() != opened.dev() || at_path.ino() != opened.ino()
    }

    /// Switches to a new file, but only once it holds the lease.
    fn recreate(&mut self) -> io::Result<()> {
        let file = create(&self.path)?;
        file.write_all_at(&self.state.encode(), 0)?;

        self.file = file;
        self.stored = self.state.until;
        Ok(())
    }
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("lease file {}: {error}", path.display()))
}

/// Opens or creates the file, preallocates it, and takes the presence lock. A failed lock only makes the guard log a
/// warning. It means a file system without locks, or a second agent, which the `state_dir` lock rejects anyway.
fn create(path: &Path) -> io::Result<File> {
    if let Some(directory) = path.parent() {
        private::create_dir(directory)?;
    }
    let file = private::open(path)?;
    let _ = presence::lock(&file);

    // Reserve the block now, if supported, so that a disk that fills later cannot fail a renewal.
    let _ = fallocate(&file, FallocateFlags::KEEP_SIZE, 0, SIZE as u64);
    Ok(file)
}

/// Reads the lease file, retrying a torn read a few times. Returns `None` if it is missing or blank.
///
/// # Errors
/// The file is unreadable, or [`io::ErrorKind::InvalidData`] if its content is invalid.
pub fn read(path: &Path) -> io::Result<Option<LeaseState>> {
    LeaseReader::default().read(path)
}

/// Reads the lease file repeatedly, and keeps the last valid one open.
#[derive(Debug, Clone, Default)]
pub struct LeaseReader {
    last: Option<Arc<File>>,
}

impl LeaseReader {
    /// Like [`read`]. If `path` has no valid lease, reads the last valid file, which the agent may still be writing.
    pub fn read(&mut self, path: &Path) -> io::Result<Option<LeaseState>> {
        let result = self.read_path(path);
        if matches!(result, Ok(Some(_))) {
            return result;
        }

        if let Some(file) = &self.last
            && let Ok(Some(state)) = read_from(file)
        {
            return Ok(Some(state));
        }
        result
    }

    /// Reads the file that is at `path` now, and keeps it open if it is valid. `None` if it is missing or blank.
    fn read_path(&mut self, path: &Path) -> io::Result<Option<LeaseState>> {
        let Some(file) = if_exists(File::open(path))? else {
            return Ok(None);
        };

        let state = read_from(&file)?;
        if state.is_some() {
            self.last = Some(Arc::new(file));
        }
        Ok(state)
    }
}

/// Reads an open lease file, and retries a torn read. Returns `None` if the agent created it but never wrote to it.
fn read_from(file: &File) -> io::Result<Option<LeaseState>> {
    let mut buffer = [0; SIZE];
    let mut attempts = 0;

    loop {
        attempts += 1;
        let length = file.read_at(&mut buffer, 0)?;
        let content = &buffer[..length];
        if content.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }

        // A read that overlapped a write fails only the checksum.
        let may_be_torn = length == SIZE && content.starts_with(MAGIC);
        match LeaseState::decode(content) {
            Ok(state) => return Ok(Some(state)),
            Err(_) if may_be_torn && attempts < READ_ATTEMPTS => std::thread::yield_now(),
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const BOOT: &str = "11111111-1111-1111-1111-111111111111";
    const INSTANCE: &str = "22222222-2222-2222-2222-222222222222";

    #[test]
    fn lease_file_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = LeaseFile::path_in(&dir.path().join("run"), "orders", "db1");
        assert_eq!(read(&path).unwrap(), None);
        let mut file = LeaseFile::open(&path, BOOT, INSTANCE, Duration::from_secs(1)).unwrap();
        file.write(Some(Moment(7))).unwrap();
        file.write(Some(Moment(8))).unwrap();
        let expected = LeaseState {
            sequence: 2,
            until: Some(Moment(8)),
            pid: std::process::id(),
            budget: Duration::from_secs(1),
            boot_id: BOOT.into(),
            instance: INSTANCE.into(),
        };
        assert_eq!(read(&path).unwrap(), Some(expected.clone()));
        file.write(None).unwrap();
        assert_eq!(
            read(&path).unwrap(),
            Some(LeaseState {
                sequence: 3,
                until: None,
                ..expected
            })
        );
    }

    #[test]
    fn opening_preserves_the_previous_lease() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lease");
        LeaseFile::open(&path, BOOT, INSTANCE, Duration::from_secs(1))
            .unwrap()
            .write(Some(Moment(9)))
            .unwrap();
        let mut next = LeaseFile::open(&path, BOOT, "other", Duration::from_secs(1)).unwrap();
        assert_eq!(read(&path).unwrap().unwrap().until, Some(Moment(9)));
        next.write(None).unwrap();
        assert_eq!(read(&path).unwrap().unwrap().sequence, 2);
    }

    #[test]
    fn deleted_or_replaced_file_is_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/lease");
        let mut file = LeaseFile::open(&path, BOOT, INSTANCE, Duration::from_secs(1)).unwrap();
        file.write(Some(Moment(7))).unwrap();
        fs::remove_dir_all(dir.path().join("run")).unwrap();
        file.write(Some(Moment(8))).unwrap();
        assert_eq!(read(&path).unwrap().unwrap().until, Some(Moment(8)));
        fs::remove_file(&path).unwrap();
        fs::write(&path, "").unwrap();
        file.write(Some(Moment(9))).unwrap();
        assert_eq!(read(&path).unwrap().unwrap().until, Some(Moment(9)));
    }

    #[test]
    fn a_failed_write_never_leaves_a_later_deadline_in_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lease");
        let mut file = LeaseFile::open(&path, BOOT, INSTANCE, Duration::from_secs(1)).unwrap();
        file.write(Some(Moment(7))).unwrap();
        // Writes to a read-only descriptor fail.
        file.file = File::open(&path).unwrap();
        for (until, expected) in [(8, 7), (5, 5)] {
            let _ = file.write(Some(Moment(until)));
            assert_eq!(read(&path).unwrap().unwrap().until, Some(Moment(expected)));
        }
    }

    #[test]
    fn foreign_files_are_rejected() {
        for bytes in [&[][..], &[0; SIZE][..]] {
            assert_eq!(
                LeaseState::decode(bytes).unwrap_err().to_string(),
                "unrecognised lease file format"
            );
        }
    }

    proptest! {
        #[test]
        fn torn_write_is_never_read_as_a_lease(cut in 1..SIZE, old in 1..u64::MAX, new in 1..u64::MAX) {
            let state = |sequence, until| LeaseState {
                sequence, until: Some(Moment(until)), pid: 1, budget: Duration::from_secs(1),
                boot_id: BOOT.into(), instance: INSTANCE.into(),
            };
            let (before, after) = (state(1, old).encode(), state(2, new).encode());
            let mut torn = after;
            torn[cut..].copy_from_slice(&before[cut..]);
            let intact = torn == before || torn == after;
            prop_assert_eq!(LeaseState::decode(&torn).is_err(), !intact);
        }
    }
}

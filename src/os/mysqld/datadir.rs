//! Access to mysqld's data directory: proving that mysqld is stopped, and finding, copying and truncating binary logs.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use rustix::fs::{AtFlags, CWD, OFlags, unlinkat};

use super::untrusted::{self, RegularFile};
use crate::os::files::presence;
use mysql_ha_core::model::facts::ServerFiles;
use mysql_ha_core::model::server::DiskSpace;
use mysql_ha_core::recovery::rewind::FileId;

/// Size limit of `auto.cnf`. Unit: bytes.
const MAX_AUTO_CNF: u64 = 64 << 10;
/// Size limit of the binlog index, enough for several hundred thousand files. Unit: bytes.
const MAX_INDEX: u64 = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub enum DatadirError {
    /// mysqld is using the directory.
    #[error("mysqld is running, starting or stopping: {} is locked", .path.display())]
    InUse {
        /// The engine's system tablespace.
        path: PathBuf,
    },
    #[error("{}: {source}", .path.display())]
    Io { path: PathBuf, source: io::Error },
    /// Without creation times, a recreated file cannot be told from the original.
    #[error("{}: the file system does not report file creation times", .path.display())]
    NoBirthTime { path: PathBuf },
    /// The binlog index is invalid or does not list the newest file.
    #[error("{}: {why}", .path.display())]
    Index {
        /// The index, or the unlisted file.
        path: PathBuf,
        why: &'static str,
    },
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> DatadirError + '_ {
    move |source| DatadirError::Io {
        path: path.to_owned(),
        source,
    }
}

/// InnoDB's lock on its system tablespace. While it is held, a starting mysqld waits for it.
#[derive(Debug)]
pub struct Stopped {
    _lock: File,
}

/// Proves that no mysqld uses this data directory by taking InnoDB's lock. Does not wait.
///
/// # Errors
/// [`DatadirError::InUse`], even if mysqld is paused, or was killed but has not exited yet.
pub fn stopped(files: &ServerFiles) -> Result<Stopped, DatadirError> {
    let system = Path::new(&files.system);
    // InnoDB accepts a symbolic link here. The file is only locked, so the owner check is enough.
    let open = || owned_by_mysqld(files, RegularFile::find(CWD, &system.canonicalize()?)?)?.open(OFlags::RDWR);
    let file = open().map_err(io_error(system))?;
    if !presence::lock(&file).map_err(io_error(system))? {
        return Err(DatadirError::InUse {
            path: system.to_owned(),
        });
    }
    Ok(Stopped { _lock: file })
}

/// Fails unless `file` belongs to mysqld's user. If that is unknown or root, the data directory's owner counts too.
fn owned_by_mysqld(files: &ServerFiles, file: RegularFile) -> io::Result<RegularFile> {
    let uid = files.owner.filter(|uid| *uid != 0 || file.metadata.uid() == 0);
    file.owned_by(uid.map_or_else(|| fs::metadata(&files.datadir).map(|datadir| datadir.uid()), Ok)?)
}

/// Looks up an entry of the binlog index, which the mysql user can point anywhere.
fn find_binary_log(files: &ServerFiles, path: &Path) -> io::Result<RegularFile> {
    let base = Path::new(&files.datadir).join(&files.basename);
    let (Some(expected), Some(listed), Some(name)) = (base.parent(), path.parent(), path.file_name()) else {
        return Err(io::Error::other("not a binary log file"));
    };
    let directory = untrusted::directory(expected)?;
    let identity = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
    if identity(directory.metadata()?) != identity(fs::metadata(listed)?) {
        return Err(io::Error::other(format!(
            "the file is outside the binary log directory {}",
            expected.display()
        )));
    }
    owned_by_mysqld(files, RegularFile::find(directory, name.as_ref())?)
}

/// Opens an entry of the binlog index for reading.
///
/// # Errors
/// It is not a regular file in the directory of `log_bin_basename`, or does not belong to mysqld's user.
pub fn open_binary_log(files: &ServerFiles, path: &Path) -> io::Result<File> {
    find_binary_log(files, path)?.open(OFlags::RDONLY)
}

/// Opens an entry of the binlog index for reading and for [`cut`].
///
/// # Errors
/// See [`check_rewindable`].
pub fn open_for_rewind(files: &ServerFiles, path: &Path) -> io::Result<File> {
    find_binary_log(files, path)?.without_hard_links()?.open(OFlags::RDWR)
}

/// Makes the checks of [`open_for_rewind`] without opening the file for writing.
///
/// # Errors
/// As for [`open_binary_log`], or the file has another hard link, which would be truncated too.
pub fn check_rewindable(files: &ServerFiles, path: &Path) -> io::Result<()> {
    find_binary_log(files, path)?.without_hard_links().map(drop)
}

/// Returns `server-uuid` from `auto.cnf`, if present.
pub fn server_uuid(datadir: &Path) -> Option<String> {
    uuid_in(&untrusted::directory(datadir).ok()?)
}

fn uuid_in(datadir: &File) -> Option<String> {
    let text = RegularFile::find(datadir, "auto.cnf".as_ref())
        .ok()?
        .text(MAX_AUTO_CNF)
        .ok()?;
    let values = text.lines().filter_map(|line| line.split_once('='));
    // MySQL treats `-` and `_` as equivalent.
    let mut uuid = values
        .filter(|(key, _)| key.trim().replace('_', "-") == "server-uuid")
        .map(|(_, value)| value.trim().to_owned());
    uuid.next_back()
}

/// Deletes `auto.cnf` if it contains `uuid`, so that the running server generates a new UUID at its next start.
///
/// # Errors
/// The file cannot be deleted.
pub fn forget_uuid(datadir: &Path, uuid: &str) -> io::Result<()> {
    let Ok(datadir) = untrusted::directory(datadir) else {
        return Ok(());
    };
    match uuid_in(&datadir) {
        Some(known) if known.eq_ignore_ascii_case(uuid) => Ok(unlinkat(datadir, "auto.cnf", AtFlags::empty())?),
        _ => Ok(()),
    }
}

/// Identifies the file at `path` by its inode and creation time.
///
/// # Errors
/// The file is missing or inaccessible, or [`DatadirError::NoBirthTime`].
pub fn file_id(path: &Path) -> Result<FileId, DatadirError> {
    let metadata = fs::metadata(path).map_err(io_error(path))?;
    let born = metadata
        .created()
        .ok()
        .and_then(|born| born.duration_since(UNIX_EPOCH).ok());
    let born = born.and_then(|born| u64::try_from(born.as_nanos()).ok());
    let born = born.ok_or_else(|| DatadirError::NoBirthTime { path: path.to_owned() })?;
    Ok(FileId {
        inode: metadata.ino(),
        born,
    })
}

/// Returns the size of the file system at `path`, and the space available to unprivileged users.
///
/// # Errors
/// `statvfs` fails.
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let stats = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    Ok(DiskSpace {
        path: path.display().to_string(),
        free: bytes(stats.f_bavail),
        total: bytes(stats.f_blocks),
    })
}

/// Returns how many bytes one copy of binlog data may use in `directory`: half of the free space. The rest is left
/// for the agent's state and for mysqld, which may share the disk. There is no limit if the free space is unknown.
pub fn copy_budget(directory: &Path) -> u64 {
    disk_space(directory).map_or(u64::MAX, |disk_space| disk_space.free / 2)
}

/// All binary log files, the oldest first: the lines of the index.
///
/// # Errors
/// The index cannot be read, is not a regular file, or lists something that is not named like a binary log.
pub fn binary_logs(index: &Path, datadir: &Path) -> Result<Vec<PathBuf>, DatadirError> {
    let text = RegularFile::find(CWD, index)
        .and_then(|file| file.text(MAX_INDEX))
        .map_err(io_error(index))?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let paths = lines.map(|line| datadir.join(line.strip_prefix("./").unwrap_or(line)));
    let valid: Option<_> = paths.map(|path| has_binary_log_name(&path).then_some(path)).collect();
    let why = "the index lists an invalid file name (log_bin may use only letters, digits and . _ - + @)";
    valid.ok_or_else(|| DatadirError::Index {
        path: index.to_owned(),
        why,
    })
}

/// These names become arguments of `mysqlbinlog`, files in `state_dir`, and commands that operators paste.
fn has_binary_log_name(path: &Path) -> bool {
    let plain = |name: &str| !name.starts_with('-') && name.chars().all(|c| c.is_alphanumeric() || "._-+@".contains(c));
    number(path).is_some() && path.file_name().and_then(OsStr::to_str).is_some_and(plain)
}

/// Returns the newest binary log file, which is the last index entry.
///
/// # Errors
/// There is none, or a crash has left a newer file that is not in the index.
pub fn newest_binary_log(index: &Path, datadir: &Path) -> Result<PathBuf, DatadirError> {
    let invalid = |why| DatadirError::Index {
        path: index.to_owned(),
        why,
    };
    let path = binary_logs(index, datadir)?
        .pop()
        .ok_or_else(|| invalid("the index is empty"))?;
    let (dir, stem) = (path.parent(), path.file_stem());
    let (Some(dir), Some(stem), Some(number)) = (dir, stem, number(&path)) else {
        return Err(invalid("the last index entry is not a binlog"));
    };
    for entry in fs::read_dir(dir).map_err(io_error(dir))? {
        let sibling = entry.map_err(io_error(dir))?.path();
        if sibling.file_stem() == Some(stem) && self::number(&sibling).is_some_and(|other| other > number) {
            return Err(DatadirError::Index {
                path: sibling,
                why: "the file is newer than the last index entry",
            });
        }
    }
    Ok(path)
}

fn number(path: &Path) -> Option<u64> {
    let digits = path.extension().and_then(OsStr::to_str)?;
    digits
        .bytes()
        .all(|byte| byte.is_ascii_digit())
        .then(|| digits.parse().ok())
        .flatten()
}

/// Atomically truncates `file` to `at` bytes and syncs it.
///
/// # Errors
/// Its size is no longer `length`, or an I/O error occurs.
pub fn cut(file: &File, at: u64, length: u64) -> io::Result<()> {
    if file.metadata()?.len() != length {
        return Err(io::Error::other("the file changed while it was being read"));
    }
    assert!(at >= 4 && at < length, "truncation offset is out of range");
    file.set_len(at)?;
    file.sync_all()
}

/// The offset of the low byte of the first event's flags in a binary log file.
pub(crate) const FLAGS: usize = 4 + 17;

/// Writes and syncs a standalone binary log that `mysqlbinlog` can read. It contains the header of `file`, up to offset
/// `head`, followed by the byte `ranges`.
///
/// # Errors
/// An I/O error occurs, or `cancelled` returns true.
pub(crate) fn excerpt(
    file: &File,
    head: u64,
    ranges: &[(u64, u64)],
    to: File,
    cancelled: &dyn Fn() -> bool,
) -> io::Result<()> {
    let mut to = BufWriter::new(to);
    let mut header = vec![0; usize::try_from(head).map_err(io::Error::other)?];
    file.read_exact_at(&mut header, 0)?;
    // Clear the in-use flag. The checksum is computed without it.
    let flags = header
        .get_mut(FLAGS)
        .ok_or_else(|| io::Error::other("the format description event is missing"))?;
    *flags &= !1;
    to.write_all(&header)?;
    let (mut buffer, mut unsynced) = (vec![0; CHUNK], 0);
    for &(start, end) in ranges {
        for at in (start..end).step_by(CHUNK) {
            if cancelled() {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "copying timed out"));
            }
            let chunk = &mut buffer[..(end - at).min(CHUNK as u64) as usize];
            file.read_exact_at(chunk, at)?;
            to.write_all(chunk)?;
            unsynced += chunk.len();
            if unsynced >= SYNC_INTERVAL {
                to.get_ref().sync_data()?;
                unsynced = 0;
            }
        }
    }
    to.into_inner().map_err(|error| error.into_error())?.sync_all()
}

/// A copy is synced after this many bytes. A single sync of a gigabyte would look like a stalled disk.
const SYNC_INTERVAL: usize = 8 << 20;

/// The read buffer size in bytes.
const CHUNK: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_binlog_is_the_last_index_entry() {
        let dir = tempfile::tempdir().unwrap();
        let index = dir.path().join("binlog.index");
        let newest = || newest_binary_log(&index, dir.path());
        assert!(matches!(newest(), Err(DatadirError::Io { .. })));
        fs::write(&index, "\n").unwrap();
        assert!(matches!(newest(), Err(DatadirError::Index { .. })));
        for line in [
            "./binlog.000002".to_owned(),
            dir.path().join("binlog.000002").display().to_string(),
        ] {
            fs::write(&index, format!("./binlog.000001\n{line}\n")).unwrap();
            assert_eq!(newest().unwrap(), dir.path().join("binlog.000002"));
        }
        for name in ["binlog.000001", "relay.000009", "binlog.index"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        fs::write(&index, "./binlog.000002\n").unwrap();
        assert!(newest().is_ok());
        fs::write(dir.path().join("binlog.1000000"), "").unwrap();
        assert!(
            newest()
                .unwrap_err()
                .to_string()
                .contains("newer than the last index entry")
        );
        fs::write(&index, "./binlog\n").unwrap();
        assert!(newest().is_err());
    }

    #[test]
    fn reads_the_uuid_from_auto_cnf() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(server_uuid(dir.path()), None);
        fs::write(dir.path().join("auto.cnf"), "[auto]\nserver-uuid = abc\n").unwrap();
        assert_eq!(server_uuid(dir.path()).as_deref(), Some("abc"));
        forget_uuid(dir.path(), "another").unwrap();
        assert_eq!(server_uuid(dir.path()).as_deref(), Some("abc"));
        forget_uuid(dir.path(), "ABC").unwrap();
        assert_eq!(server_uuid(dir.path()), None);
    }

    #[test]
    fn recreated_file_has_a_new_id() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ibtmp1");
        assert!(matches!(file_id(&path), Err(DatadirError::Io { .. })));
        fs::write(&path, "").unwrap();
        let first = file_id(&path).unwrap();
        fs::write(&path, "more").unwrap();
        assert_eq!(file_id(&path).unwrap(), first);
        fs::remove_file(&path).unwrap();
        fs::write(&path, "").unwrap();
        assert_ne!(file_id(&path).unwrap(), first);
    }

    #[test]
    fn changed_file_is_not_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        fs::write(&path, "0123456789").unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        assert!(cut(&file, 5, 9).is_err());
        cut(&file, 5, 10).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "01234");
    }
}

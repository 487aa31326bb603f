//! Access to mysqld's data directory: proving that mysqld is stopped, and finding, copying and truncating binary logs.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use rustix::fs::{AtFlags, CWD, OFlags, unlinkat};

use super::untrusted::{self, RegularFile};
use crate::os::files::encrypted::Output;
use crate::os::files::presence;
use crate::os::files::private::ROOT;
use mysql_ha_core::model::facts::ServerFiles;
use mysql_ha_core::model::server::DiskSpace;
use mysql_ha_core::recovery::rewind::FileId;

/// Size limit of `auto.cnf`. Unit: bytes.
const MAX_AUTO_CNF: u64 = 64 << 10;
/// Size limit of the binlog index, enough for several hundred thousand files. Unit: bytes.
const MAX_INDEX: u64 = 16 << 20;

/// Size of the magic number with which a binary log starts. Unit: bytes.
const MAGIC_BYTES: usize = 4;

/// Why a file in the data directory cannot be used.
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
    let path = Path::new(&files.system);
    let file = open_system_tablespace(files).map_err(io_error(path))?;

    let got_lock = presence::lock(&file).map_err(io_error(path))?;
    if !got_lock {
        return Err(DatadirError::InUse { path: path.to_owned() });
    }
    Ok(Stopped { _lock: file })
}

fn open_system_tablespace(files: &ServerFiles) -> io::Result<File> {
    // InnoDB accepts a symbolic link here. The file is only locked, so the owner check is enough.
    let path = Path::new(&files.system).canonicalize()?;
    let file = RegularFile::find(CWD, &path)?;
    owned_by_mysqld(files, file)?.open(OFlags::RDWR)
}

/// Fails unless `file` belongs to mysqld's user. If that is unknown or root, the data directory's owner counts too.
fn owned_by_mysqld(files: &ServerFiles, file: RegularFile) -> io::Result<RegularFile> {
    let expected_owner = match files.owner {
        Some(ROOT) if file.metadata.uid() == ROOT => ROOT,
        Some(ROOT) | None => fs::metadata(&files.datadir)?.uid(),
        Some(uid) => uid,
    };
    file.owned_by(expected_owner)
}

/// Looks up an entry of the binlog index. The mysql user can point an entry anywhere, so this fails unless the file is
/// in the binary log directory and belongs to that user.
fn find_binary_log(files: &ServerFiles, path: &Path) -> io::Result<RegularFile> {
    let not_a_binlog = || io::Error::other("not a binary log file");
    let basename = Path::new(&files.datadir).join(&files.basename);
    let binlog_dir = basename.parent().ok_or_else(not_a_binlog)?;
    let listed_dir = path.parent().ok_or_else(not_a_binlog)?;
    let name = path.file_name().ok_or_else(not_a_binlog)?;

    let directory = untrusted::directory(binlog_dir)?;
    let expected = directory.metadata()?;
    let listed = fs::metadata(listed_dir)?;
    let is_same_directory = expected.dev() == listed.dev() && expected.ino() == listed.ino();
    if !is_same_directory {
        let why = format!("the file is outside the binary log directory {}", binlog_dir.display());
        return Err(io::Error::other(why));
    }

    let file = RegularFile::find(directory, name.as_ref())?;
    owned_by_mysqld(files, file)
}

/// Opens an entry of the binlog index for reading.
///
/// # Errors
/// It is not a regular file in the directory of `log_bin_basename`, or does not belong to mysqld's user.
pub fn open_binary_log(files: &ServerFiles, path: &Path) -> io::Result<File> {
    find_binary_log(files, path)?.open(OFlags::RDONLY)
}

/// Opens the relay logs of all channels, in the order of their names. Their index may be damaged, and is not used.
///
/// # Errors
/// One is not a regular file, or does not belong to mysqld's user.
pub(crate) fn open_relay_logs(files: &ServerFiles) -> io::Result<Vec<(PathBuf, File)>> {
    let basename = Path::new(&files.datadir).join(&files.relay);
    let Some((directory, prefix)) = basename.parent().zip(basename.file_name()) else {
        return Err(io::Error::other("relay_log_basename is not a file name"));
    };

    let mut logs = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        let path = directory.join(&name);
        if name.as_encoded_bytes().starts_with(prefix.as_encoded_bytes()) && has_binary_log_name(&path) {
            let file = RegularFile::find(untrusted::directory(directory)?, Path::new(&name))?;
            logs.push((path, owned_by_mysqld(files, file)?.open(OFlags::RDONLY)?));
        }
    }

    logs.sort_by_key(|(path, _)| path.clone());
    Ok(logs)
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

/// Like [`server_uuid`], for an open directory. If the key is repeated, the last value wins.
fn uuid_in(datadir: &File) -> Option<String> {
    let file = RegularFile::find(datadir, "auto.cnf".as_ref()).ok()?;
    let text = file.text(MAX_AUTO_CNF).ok()?;

    for line in text.lines().rev() {
        // MySQL treats `-` and `_` as equivalent.
        if let Some((key, value)) = line.split_once('=')
            && key.trim().replace('_', "-") == "server-uuid"
        {
            return Some(value.trim().to_owned());
        }
    }
    None
}

/// Returns the text of the certificate or key `name`, or `None` unless it is a small regular file.
pub(crate) fn pem(datadir: &Path, name: &str) -> Option<String> {
    const MAX_BYTES: u64 = 64 << 10;

    let datadir = untrusted::directory(datadir).ok()?;
    RegularFile::find(datadir, name.as_ref()).ok()?.text(MAX_BYTES).ok()
}

/// Deletes `auto.cnf` if it contains `uuid`, so that the running server generates a new UUID at its next start.
///
/// # Errors
/// The file cannot be deleted.
pub fn forget_uuid(datadir: &Path, uuid: &str) -> io::Result<()> {
    let Ok(datadir) = untrusted::directory(datadir) else {
        return Ok(());
    };

    if uuid_in(&datadir).is_some_and(|stored| stored.eq_ignore_ascii_case(uuid)) {
        unlinkat(datadir, "auto.cnf", AtFlags::empty())?;
    }
    Ok(())
}

/// Identifies the file at `path` by its inode and creation time.
///
/// # Errors
/// The file is missing or inaccessible, or [`DatadirError::NoBirthTime`].
pub fn file_id(path: &Path) -> Result<FileId, DatadirError> {
    let metadata = fs::metadata(path).map_err(io_error(path))?;
    let Some(born) = creation_time(&metadata) else {
        return Err(DatadirError::NoBirthTime { path: path.to_owned() });
    };

    Ok(FileId {
        inode: metadata.ino(),
        born,
    })
}

/// Returns a file's creation time in nanoseconds since 1970, or `None` if the file system reports none.
fn creation_time(metadata: &fs::Metadata) -> Option<u64> {
    let created = metadata.created().ok()?;
    let since_epoch = created.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(since_epoch.as_nanos()).ok()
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

/// Returns the binary log files that the index lists, the oldest first.
///
/// # Errors
/// The index cannot be read, is not a regular file, or lists something that is not named like a binary log.
pub fn binary_logs(index: &Path, datadir: &Path) -> Result<Vec<PathBuf>, DatadirError> {
    let file = RegularFile::find(CWD, index).map_err(io_error(index))?;
    let text = file.text(MAX_INDEX).map_err(io_error(index))?;
    let entries = text.lines().map(str::trim).filter(|line| !line.is_empty());

    let mut paths = Vec::new();
    for entry in entries {
        let path = datadir.join(entry.strip_prefix("./").unwrap_or(entry));
        if !has_binary_log_name(&path) {
            return Err(DatadirError::Index {
                path: index.to_owned(),
                why: "the index lists an invalid file name (log_bin may use only letters, digits and . _ - + @)",
            });
        }
        paths.push(path);
    }
    Ok(paths)
}

/// Two successive binary logs whose names are not in ascending order as text, which is how semi-sync compares them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inversion {
    /// The earlier log.
    pub previous: PathBuf,
    /// The log that was begun after it.
    pub newest: PathBuf,
}

/// Returns the last two entries of an index, if they are an inversion.
pub fn last_inversion(logs: &[PathBuf]) -> Option<Inversion> {
    let [previous, newest] = logs.last_chunk()?;
    if newest.file_name() > previous.file_name() {
        return None;
    }

    Some(Inversion {
        previous: previous.clone(),
        newest: newest.clone(),
    })
}

/// Returns whether the file name ends in a sequence number and is safe to pass on. These names become arguments of
/// `mysqlbinlog`, files in `state_dir`, and commands that operators paste.
fn has_binary_log_name(path: &Path) -> bool {
    let Some(name) = path.file_name().and_then(OsStr::to_str) else {
        return false;
    };

    let looks_like_option = name.starts_with('-');
    let has_only_safe_characters = name.chars().all(|c| c.is_alphanumeric() || "._-+@".contains(c));
    sequence_number(path).is_some() && !looks_like_option && has_only_safe_characters
}

/// Returns the newest binary log file, which is the last index entry.
///
/// # Errors
/// There is none, or a crash has left a newer file that is not in the index.
pub fn newest_binary_log(index: &Path, datadir: &Path) -> Result<PathBuf, DatadirError> {
    let invalid_index = |why| DatadirError::Index {
        path: index.to_owned(),
        why,
    };
    let Some(newest) = binary_logs(index, datadir)?.pop() else {
        return Err(invalid_index("the index is empty"));
    };

    let not_a_binlog = || invalid_index("the last index entry is not a binlog");
    let dir = newest.parent().ok_or_else(not_a_binlog)?;
    let basename = newest.file_stem().ok_or_else(not_a_binlog)?;
    let newest_number = sequence_number(&newest).ok_or_else(not_a_binlog)?;

    for entry in fs::read_dir(dir).map_err(io_error(dir))? {
        let sibling = entry.map_err(io_error(dir))?.path();
        let has_higher_number = sequence_number(&sibling).is_some_and(|number| number > newest_number);
        if sibling.file_stem() == Some(basename) && has_higher_number {
            return Err(DatadirError::Index {
                path: sibling,
                why: "the file is newer than the last index entry",
            });
        }
    }
    Ok(newest)
}

/// Returns the 7 of `binlog.000007`, or `None` if the extension is not a number.
fn sequence_number(path: &Path) -> Option<u64> {
    let extension = path.extension()?.to_str()?;
    if !extension.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    extension.parse().ok()
}

/// Atomically truncates `file` to `at` bytes and syncs it.
///
/// # Errors
/// Its size is no longer `length`, or an I/O error occurs.
pub fn cut(file: &File, at: u64, length: u64) -> io::Result<()> {
    if file.metadata()?.len() != length {
        return Err(io::Error::other("the file changed while it was being read"));
    }
    assert!(
        at >= MAGIC_BYTES as u64 && at < length,
        "truncation offset is out of range"
    );

    file.set_len(at)?;
    file.sync_all()
}

/// The offset of the low byte of the first event's flags in a binary log file.
pub(crate) const FLAGS: usize = MAGIC_BYTES + 17;
/// The flag at [`FLAGS`] that is set while mysqld has the file open.
const IN_USE_FLAG: u8 = 1;

/// Writes and syncs a standalone binary log that `mysqlbinlog` can read. It contains the header of `file`, up to offset
/// `head`, followed by the byte `ranges`.
///
/// # Errors
/// An I/O error occurs, or `cancelled` returns true.
pub(crate) fn excerpt(
    mut file: impl Read + Seek,
    head: u64,
    ranges: &[(u64, u64)],
    mut writer: Output,
    cancelled: &dyn Fn() -> bool,
) -> io::Result<()> {
    if head > 0 {
        writer.write_all(&read_header_as_closed(&mut file, head)?)?;
    }

    let mut buffer = vec![0; CHUNK];
    let mut unsynced_bytes = 0;
    for &(start, end) in ranges {
        file.seek(SeekFrom::Start(start))?;
        for offset in (start..end).step_by(CHUNK) {
            if cancelled() {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "copying timed out"));
            }

            let chunk_length = (end - offset).min(CHUNK as u64) as usize;
            let chunk = &mut buffer[..chunk_length];
            file.read_exact(chunk)?;
            writer.write_all(chunk)?;

            unsynced_bytes += chunk_length;
            if unsynced_bytes >= SYNC_INTERVAL {
                writer.sync()?;
                unsynced_bytes = 0;
            }
        }
    }

    writer.finish()?.sync_all()
}

/// Returns the first `length` bytes of a binary log with the in-use flag cleared. The checksum stays valid, because it
/// is computed without that flag.
fn read_header_as_closed(mut file: impl Read + Seek, length: u64) -> io::Result<Vec<u8>> {
    let length = usize::try_from(length).map_err(io::Error::other)?;
    let mut header = vec![0; length];
    file.rewind()?;
    file.read_exact(&mut header)?;

    let Some(flags) = header.get_mut(FLAGS) else {
        return Err(io::Error::other("the format description event is missing"));
    };
    *flags &= !IN_USE_FLAG;
    Ok(header)
}

/// A copy is synced after this many bytes. A single sync of a gigabyte would look like a stalled disk.
const SYNC_INTERVAL: usize = 8 << 20;

/// The read buffer size in bytes.
const CHUNK: usize = 1 << 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_name_that_repeats_or_sorts_lower_as_text_is_an_inversion() {
        let is_inverted = |numbers: &[&str]| {
            let logs: Vec<PathBuf> = numbers.iter().map(|it| format!("/data/binlog.{it}").into()).collect();
            last_inversion(&logs).is_some()
        };
        assert!(is_inverted(&["000004", "000001"]));
        assert!(is_inverted(&["000001", "000001"]));
        assert!(is_inverted(&["999999", "1000000"]));
        assert!(!is_inverted(&["000004", "000001", "000002"]));
        assert!(!is_inverted(&["000001"]));
    }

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

//! Opens files whose paths the mysql user controls.
//!
//! Directories on the path may be symbolic links, because relocated data directories are common. Every check is
//! therefore made on a descriptor, and the file is never looked up by name again.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, openat};

/// A regular file held with `O_PATH`, which cannot block on a FIFO or trigger a device's open handler.
pub(super) struct RegularFile {
    handle: File,
    pub(super) metadata: Metadata,
}

fn open(directory: impl AsFd, path: &Path, flags: OFlags) -> io::Result<File> {
    Ok(openat(directory, path, flags | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Resolves a directory once, for use with [`RegularFile::find`].
pub(super) fn directory(path: &Path) -> io::Result<File> {
    open(CWD, path, OFlags::PATH | OFlags::DIRECTORY)
}

impl RegularFile {
    /// Looks up `path` relative to `directory`. Fails unless its last component is a regular file.
    pub(super) fn find(directory: impl AsFd, path: &Path) -> io::Result<Self> {
        let handle = open(directory, path, OFlags::PATH | OFlags::NOFOLLOW)?;
        let metadata = handle.metadata()?;

        if metadata.is_symlink() {
            return Err(io::Error::other(
                "the file is a symbolic link (only its directory may be one)",
            ));
        }
        if !metadata.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        Ok(Self { handle, metadata })
    }

    /// Fails unless the file belongs to mysqld's user, who could access it without the agent's help.
    pub(super) fn owned_by(self, uid: u32) -> io::Result<Self> {
        let owner = self.metadata.uid();
        if owner != uid {
            let why = format!("the file's owner is uid {owner}, but mysqld runs as uid {uid}");
            return Err(io::Error::other(why));
        }
        Ok(self)
    }

    /// Fails if the file has a second name.
    pub(super) fn without_hard_links(self) -> io::Result<Self> {
        let links = self.metadata.nlink();
        if links > 1 {
            let why = format!("the file has {links} hard links (only one is allowed)");
            return Err(io::Error::other(why));
        }
        Ok(self)
    }

    /// Opens the inode that was checked. `O_NONBLOCK` keeps its owner from stalling the call with a file lease.
    pub(super) fn open(&self, access: OFlags) -> io::Result<File> {
        let path = format!("/proc/self/fd/{}", self.handle.as_raw_fd());
        open(CWD, path.as_ref(), access | OFlags::NONBLOCK)
    }

    /// Reads the file as text. Fails if it is larger than `limit` bytes.
    pub(super) fn text(&self, limit: u64) -> io::Result<String> {
        let file = self.open(OFlags::RDONLY)?;
        let text = io::read_to_string(file.take(limit + 1))?;
        if text.len() as u64 > limit {
            return Err(io::Error::other(format!("the file is larger than {limit} bytes")));
        }
        Ok(text)
    }
}

//! Simulates a blocked log reader, such as journald on a hung disk.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::{CWD, FileType, Mode, OFlags, mknodat};

/// A full FIFO that is held open but never read. Writers can open it, and then block forever.
pub struct Unread(#[allow(dead_code, reason = "only held open")] File);

impl Unread {
    /// Creates a FIFO at `path` and fills it.
    pub fn at(path: &Path) -> Self {
        mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("the FIFO can be created");

        let nonblocking = i32::try_from(OFlags::NONBLOCK.bits()).expect("a flag of open(2)");
        let mut pipe = File::options()
            .read(true)
            .write(true)
            .custom_flags(nonblocking)
            .open(path)
            .expect("the FIFO can be opened");

        // Write whole pages until none fits, then single bytes.
        for filler in [&[b'.'; 4096][..], b"."] {
            while pipe.write(filler).is_ok() {}
        }
        Self(pipe)
    }
}

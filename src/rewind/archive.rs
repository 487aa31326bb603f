//! Saves rewound transactions in `state_dir/rewound`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::os::files::private;
use crate::os::mysqld::datadir::{copy_budget, excerpt};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::recovery::rewind::Cut;

/// How many of the newest copies are kept.
const MAX_ARCHIVES: usize = 20;
/// Size limit of all earlier copies together when a new one is made. Unit: bytes.
const MAX_EARLIER_BYTES: u64 = 512 << 20;

/// Why the transactions were not saved.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub(super) enum SaveError {
    TooLarge { bytes: u64 },
    Io(#[from] io::Error),
}

impl SaveError {
    pub(super) fn message(&self) -> Message {
        match self {
            Self::TooLarge { bytes } => Message::new(format!("{bytes} bytes exceed half of the free space"))
                .with_hint("move state_dir to a larger disk"),
            Self::Io(error) => Message::new(error.to_string()),
        }
    }
}

/// Durably saves the transactions that `cut` removes from `file`, and returns the copy's path. The copy includes the
/// binlog's header events, so `mysqlbinlog` can read it.
///
/// # Errors
/// I/O fails, disk space is low or `cancelled` returns true. A partial copy is removed.
pub(super) fn save_rewound(
    state_dir: &Path,
    name: &str,
    file: &File,
    cut: &Cut,
    cancelled: &dyn Fn() -> bool,
) -> Result<PathBuf, SaveError> {
    let dir = state_dir.join("rewound");
    private::create_dir(&dir)?;
    remove_oldest(&dir)?;

    let rewound_bytes = cut.whole - cut.at;
    let size = cut.head + rewound_bytes;
    if size > copy_budget(&dir) {
        return Err(SaveError::TooLarge { bytes: size });
    }

    let path = dir.join(name);
    let written =
        private::create_new(&path).and_then(|copy| excerpt(file, cut.head, &[(cut.at, cut.whole)], copy, cancelled));
    if let Err(error) = written {
        let _ = fs::remove_file(&path);
        return Err(error.into());
    }

    File::open(&dir)?.sync_all()?;
    Ok(path)
}

/// Makes room for one more copy, by removing the oldest ones beyond [`MAX_ARCHIVES`] or [`MAX_EARLIER_BYTES`].
fn remove_oldest(dir: &Path) -> io::Result<()> {
    let mut archives = Vec::new();
    for entry in fs::read_dir(dir)? {
        archives.push(entry?.path());
    }

    // File names start with a timestamp, so they sort by age.
    archives.sort();
    let newest_first = archives.iter().rev();

    let mut total_bytes = 0;
    for (count, archive) in (1..).zip(newest_first) {
        total_bytes += fs::symlink_metadata(archive)?.len();
        if count >= MAX_ARCHIVES || total_bytes > MAX_EARLIER_BYTES {
            fs::remove_file(archive)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::mysqld::datadir::FLAGS;
    use mysql_ha_core::model::gtid::GtidSet;

    #[test]
    fn copy_contains_header_and_cut_events_and_old_copies_are_pruned() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("binlog.000001");
        let bytes: Vec<u8> = (0..100).map(|byte| byte | 1).collect();
        fs::write(&file, &bytes).unwrap();
        let file = File::open(file).unwrap();
        let cut = Cut {
            at: 60,
            head: 30,
            whole: 90,
            gtids: GtidSet::new(),
            count: 1,
        };
        for number in 0..MAX_ARCHIVES + 3 {
            let path = save_rewound(dir.path(), &format!("{number:03}.binlog"), &file, &cut, &|| false).unwrap();
            let mut expected = [&bytes[..30], &bytes[60..90]].concat();
            expected[FLAGS] &= !1;
            assert_eq!(fs::read(path).unwrap(), expected);
        }
        let mut remaining: Vec<_> = fs::read_dir(dir.path().join("rewound"))
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        remaining.sort();
        assert_eq!(
            (remaining.len(), remaining[0].to_str()),
            (MAX_ARCHIVES, Some("003.binlog"))
        );
        assert!(save_rewound(dir.path(), "late", &file, &cut, &|| true).is_err());
        assert!(!dir.path().join("rewound/late").exists());

        let large = dir.path().join("rewound/large");
        File::create(&large).unwrap().set_len(MAX_EARLIER_BYTES + 1).unwrap();
        let error = save_rewound(dir.path(), "next", &file, &Cut { whole: 1 << 60, ..cut }, &|| false).unwrap_err();
        assert!(matches!(error, SaveError::TooLarge { .. }), "{error}");
        assert!(!large.exists());
    }
}

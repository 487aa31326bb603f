//! Saves rewound transactions in `state_dir/rewound`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::os::files::encrypted::Output;
use crate::os::files::private;
use crate::os::mysqld::datadir::{copy_budget, excerpt};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::recovery::rewind::Cut;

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

    let rewound_bytes = cut.whole - cut.at;
    let size = cut.head + rewound_bytes;
    if size > copy_budget(&dir) {
        return Err(SaveError::TooLarge { bytes: size });
    }

    let path = dir.join(name);
    let written = private::create_new(&path)
        .and_then(|copy| Output::new(copy, None))
        .and_then(|copy| excerpt(file, cut.head, &[(cut.at, cut.whole)], copy, cancelled));
    if let Err(error) = written {
        let _ = fs::remove_file(&path);
        return Err(error.into());
    }

    File::open(&dir)?.sync_all()?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::mysqld::datadir::FLAGS;
    use mysql_ha_core::model::gtid::GtidSet;

    #[test]
    fn copy_contains_header_and_cut_events_and_old_copies_stay() {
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
        for number in 0..30 {
            let path = save_rewound(dir.path(), &format!("{number:03}.binlog"), &file, &cut, &|| false).unwrap();
            let mut expected = [&bytes[..30], &bytes[60..90]].concat();
            expected[FLAGS] &= !1;
            assert_eq!(fs::read(path).unwrap(), expected);
        }
        assert_eq!(fs::read_dir(dir.path().join("rewound")).unwrap().count(), 30);
        assert!(save_rewound(dir.path(), "late", &file, &cut, &|| true).is_err());
        assert!(!dir.path().join("rewound/late").exists());

        let error = save_rewound(dir.path(), "next", &file, &Cut { whole: 1 << 60, ..cut }, &|| false).unwrap_err();
        assert!(matches!(error, SaveError::TooLarge { .. }), "{error}");
    }
}

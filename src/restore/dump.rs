//! A dump that has been checked, and can be read again.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Seek, Write};
use std::path::{Path, PathBuf};

use super::contents::{Contents, ContentsError, Scanner};
use crate::mysql::dump::text::{Piece, Text, TextError};
use crate::os::files::encrypted::{Decrypted, Key, Output};
use crate::os::files::private;
use crate::os::mysqld::datadir::copy_budget;
use mysql_ha_core::model::message::Message;

/// The value of `--from` for standard input.
pub(super) const STDIN: &str = "-";
/// How much text is read between two progress reports.
const PROGRESS_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub(super) enum DumpError {
    Open { path: PathBuf, error: io::Error },
    Terminal,
    Spool { directory: PathBuf, error: io::Error },
    Text(#[from] TextError),
    Contents(#[from] ContentsError),
    Changed,
}

impl DumpError {
    pub(super) fn message(&self) -> Message {
        match self {
            Self::Open { path, error } => {
                Message::new(format!("cannot open {}: {error}", path.display())).with_hint("check --from")
            }
            Self::Terminal => Message::new("standard input is a terminal").with_hint("pipe the dump into this command"),
            Self::Spool { directory, error } => {
                let problem = format!("cannot keep a copy of the input in {}: {error}", directory.display());
                Message::new(problem).with_hint("free some space there, or give --from a file")
            }
            Self::Text(error) => error.message(),
            Self::Contents(error) => error.message(),
            Self::Changed => Message::new("the backup has changed since it was checked"),
        }
    }
}

/// How much of the input has been read.
#[derive(Clone, Copy)]
pub(super) enum Share {
    OfFile { bytes: u64, size: u64 },
    OfPipe { bytes: u64 },
}

/// A dump that is known to be complete.
pub(super) struct Dump {
    file: File,
    pub contents: Contents,
    /// The CRC-32 of its SQL text.
    pub checksum: u32,
    /// The key of `file`, if that is a copy of what came through a pipe. The backup may have been encrypted.
    spool_key: Option<Key>,
}

impl Dump {
    /// Returns whether the dump came through a pipe.
    pub(super) fn is_piped(&self) -> bool {
        self.spool_key.is_some()
    }

    /// Reads and checks all of the dump at `path`. Nothing is erased before that, so what comes through a pipe is kept
    /// in an unnamed file in `spool_directory`.
    pub(super) fn check(path: &Path, spool_directory: &Path, progress: impl Fn(Share)) -> Result<Self, DumpError> {
        if path == Path::new(STDIN) {
            if io::stdin().is_terminal() {
                return Err(DumpError::Terminal);
            }
            return Self::check_pipe(io::stdin(), spool_directory, progress);
        }

        let cannot_open = |error| DumpError::Open {
            path: path.to_owned(),
            error,
        };
        let file = File::open(path).map_err(cannot_open)?;
        let metadata = file.metadata().map_err(cannot_open)?;
        if metadata.is_dir() {
            return Err(cannot_open(io::ErrorKind::IsADirectory.into()));
        }
        if !metadata.is_file() {
            return Self::check_pipe(file, spool_directory, progress);
        }

        let mut scanner = Scanner::default();
        let checksum = read_file::<DumpError>(&file, None, progress, |piece| Ok(scanner.read(piece)?))?;
        Ok(Self {
            file,
            contents: scanner.finish()?,
            checksum,
            spool_key: None,
        })
    }

    fn check_pipe(input: impl Read, directory: &Path, progress: impl Fn(Share)) -> Result<Self, DumpError> {
        let cannot_spool = |error| DumpError::Spool {
            directory: directory.to_owned(),
            error,
        };
        let file = unnamed_file(directory).map_err(cannot_spool)?;
        let budget = copy_budget(directory);
        let key = Key::generate().map_err(cannot_spool)?;
        let output = file.try_clone().and_then(|file| Output::new(file, Some(&key)));
        let mut spool = output
            .and_then(|output| zstd::Encoder::new(output, 1))
            .map_err(cannot_spool)?;

        let mut scanner = Scanner::default();
        let check_space = |bytes| {
            progress(Share::OfPipe { bytes });
            if file.metadata().map_err(cannot_spool)?.len() > budget {
                return Err(cannot_spool(io::Error::other("it needs over half of the free space")));
            }
            Ok(())
        };
        let checksum = read_text(input, check_space, |piece| {
            scanner.read(piece)?;
            spool.write_all(piece.bytes).map_err(cannot_spool)
        })?;
        spool.finish().and_then(Output::finish).map_err(cannot_spool)?;

        Ok(Self {
            file,
            contents: scanner.finish()?,
            checksum,
            spool_key: Some(key),
        })
    }

    /// Passes the SQL text to `visit`. Fails at the end if the file has changed since [`Self::check`].
    pub(super) fn read<E: From<DumpError>>(
        &self,
        progress: impl Fn(Share),
        visit: impl FnMut(&Piece<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let checksum = read_file(&self.file, self.spool_key.as_ref(), progress, visit)?;
        if checksum != self.checksum {
            return Err(DumpError::Changed.into());
        }
        Ok(())
    }
}

/// Creates a file that disappears with this process.
fn unnamed_file(directory: &Path) -> io::Result<File> {
    let path = directory.join("input");
    let file = private::open(&path)?;
    fs::remove_file(&path)?;
    file.set_len(0)?;
    Ok(file)
}

/// Like [`read_text`], from the start of `file`.
fn read_file<E: From<DumpError>>(
    mut file: &File,
    key: Option<&Key>,
    progress: impl Fn(Share),
    visit: impl FnMut(&Piece<'_>) -> Result<(), E>,
) -> Result<u32, E> {
    let unreadable = |error| DumpError::Text(TextError::Unreadable(error));
    file.rewind().map_err(unreadable)?;
    let size = file.metadata().map_err(unreadable)?.len();

    let mut cursor = file;
    let report = |_| {
        let bytes = cursor.stream_position().map_err(unreadable)?;
        progress(Share::OfFile { bytes, size });
        Ok(())
    };
    match key {
        Some(key) => read_text(Decrypted::new(file, key).map_err(unreadable)?, report, visit),
        None => read_text(file, report, visit),
    }
}

/// Passes each piece of the text to `visit`, and returns the CRC-32 of all. `checkpoint` gets the length so far.
fn read_text<E: From<DumpError>>(
    input: impl Read,
    mut checkpoint: impl FnMut(u64) -> Result<(), DumpError>,
    mut visit: impl FnMut(&Piece<'_>) -> Result<(), E>,
) -> Result<u32, E> {
    let mut text = Text::new(input).map_err(DumpError::from)?;
    let mut hasher = crc32fast::Hasher::new();
    let mut length = 0;
    let mut next_checkpoint = 0;

    while let Some(piece) = text.next().map_err(DumpError::from)? {
        if length >= next_checkpoint {
            checkpoint(length as u64)?;
            next_checkpoint = length + PROGRESS_BYTES;
        }

        length += piece.bytes.len();
        hasher.update(piece.bytes);
        visit(&piece)?;
    }
    Ok(hasher.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::contents::tests::DUMP;

    fn check(bytes: &[u8]) -> Result<Dump, DumpError> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        Dump::check(file.path(), Path::new("/nonexistent"), |_| {})
    }

    #[test]
    fn only_a_whole_file_passes() {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), Default::default());
        gzip.write_all(DUMP.as_bytes()).unwrap();

        for bytes in [
            DUMP.trim_end().into(),
            gzip.finish().unwrap(),
            zstd::encode_all(DUMP.as_bytes(), 0).unwrap(),
        ] {
            assert_eq!(check(&bytes).unwrap().contents.gtids.count(), 7);

            for length in 0..bytes.len() {
                assert!(check(&bytes[..length]).is_err(), "{length} bytes");
            }
        }
    }

    #[test]
    fn a_pipe_can_be_read_again_and_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let saved = format!("mysqldump: [Warning] Using a password\n{DUMP}").replace('\n', "\r\n");
        let dump = Dump::check_pipe(saved.as_bytes(), directory.path(), |_| {}).unwrap();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);

        let mut text = Vec::<u8>::new();
        let collect = |piece: &Piece<'_>| {
            text.extend(piece.bytes);
            Ok::<(), DumpError>(())
        };
        dump.read(|_| {}, collect).unwrap();
        assert_eq!(String::from_utf8(text).unwrap(), format!("\n{DUMP}"));
    }
}

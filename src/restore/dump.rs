//! Reads the output of `mysqldump`, which may be compressed with gzip or zstd.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek};
use std::path::{Path, PathBuf};

use super::ddl::KINDS;
use super::words::leading_identifier;
use crate::mysql::connection::dialect::Version;
use crate::mysql::restore::objects::Object;
use crate::os::files::compression::decompressed;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

const BUFFER_BYTES: usize = 1 << 20;
/// How much of an `INSERT` or `REPLACE` line is examined. The row data does not matter.
const ROWS_PREFIX_BYTES: usize = 100;
/// The beginnings of lines that must not be loaded into a member.
const UNLOADABLE: [&str; 5] = [
    "mysqldump: ",
    "Warning: ",
    "START SLAVE;",
    "START REPLICA;",
    "/*!40000 DROP DATABASE IF EXISTS `mysql`",
];
/// The beginnings of the statement that sets `gtid_purged`, which may be commented out.
const GTID_STATEMENTS: [&str; 2] = ["SET @@GLOBAL.GTID_PURGED=", "/* SET @@GLOBAL.GTID_PURGED="];
/// The beginnings of lines that define an object.
const DEFINITIONS: [&str; 4] = ["CREATE ", "/*!50001 VIEW ", "/*!50003 CREATE", "/*!50106 CREATE"];

#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub(super) enum DumpError {
    Open { path: PathBuf, error: io::Error },
    NotAFile,
    Unreadable(#[from] io::Error),
    NotADump,
    Truncated,
    NoGtids,
    Partial,
    NoDefinitions,
    Unloadable(String),
    Changed,
}

impl DumpError {
    pub(super) fn message(&self) -> Message {
        match self {
            Self::Open { path, error } => {
                Message::new(format!("cannot open {}: {error}", path.display())).with_hint("check --from")
            }
            Self::NotAFile => {
                Message::new("--from must be a regular file, because the dump is checked before it is loaded")
            }
            Self::Unreadable(error) => Message::new(format!("the backup is damaged or incomplete: {error}"))
                .with_hint("copy it again, or use another one"),
            Self::NotADump => Message::new("the backup does not begin as mysqldump's output does")
                .with_hint("decompress it, unless it is gzip or zstd"),
            Self::Truncated => Message::new("the backup is incomplete: it lacks the last lines of a dump")
                .with_hint("copy it again, or use another one"),
            Self::NoGtids => Message::new("the backup does not say which transactions it has")
                .with_hint("use a dump with --set-gtid-purged=ON"),
            Self::Partial => Message::new("the backup has only a part of the server")
                .with_hint("use a dump with --all-databases and all rows")
                .with_hint("to get rows from this one, load it into a server outside the cluster"),
            Self::NoDefinitions => Message::new("the backup lacks CREATE DATABASE or DROP TABLE statements")
                .with_hint("use a dump with mysqldump's defaults"),
            Self::Unloadable(line) => Message::new(format!(
                "the backup has a line that cannot be loaded into a member ({line})"
            ))
            .with_hint("remove that line"),
            Self::Changed => Message::new("the backup has changed since it was checked"),
        }
    }
}

impl From<DumpError> for Message {
    fn from(error: DumpError) -> Self {
        error.message()
    }
}

/// A dump that is known to be complete.
pub(super) struct Dump {
    file: File,
    pub contents: Contents,
    /// The CRC-32 of its SQL text.
    pub checksum: u32,
}

/// What a dump says about itself.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub gtids: GtidSet,
    pub objects: BTreeSet<Object>,
    pub server_version: Option<Version>,
    tool_version: Option<Version>,
    has_log_position: bool,
}

impl Contents {
    /// Returns whether the dump's GTIDs may not match its rows. Before 8.0.32, `--single-transaction` read them without
    /// a lock (bug #105761). A dump with a log position is safe, because mysqldump takes a lock for that.
    pub(super) fn may_have_wrong_gtids(&self) -> bool {
        self.tool_version.is_some_and(|version| version < Version(8, 0, 32)) && !self.has_log_position
    }
}

impl Dump {
    /// Reads the whole file, and checks that it is a complete dump of a whole server. `progress` gets the percentage.
    pub(super) fn check(path: &Path, progress: impl Fn(u64)) -> Result<Self, DumpError> {
        let cannot_open = |error| DumpError::Open {
            path: path.to_owned(),
            error,
        };
        if !path.metadata().map_err(cannot_open)?.is_file() {
            return Err(DumpError::NotAFile);
        }

        let file = File::open(path).map_err(cannot_open)?;
        let mut scanner = Scanner::default();
        let checksum = read_lines(&file, progress, |line| scanner.read(line))?;
        Ok(Self {
            file,
            contents: scanner.finish()?,
            checksum,
        })
    }

    /// Passes each line of the SQL text to `visit`. Fails at the end if the file has changed since [`Self::check`].
    pub(super) fn read<E: From<DumpError>>(
        &self,
        progress: impl Fn(u64),
        visit: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let checksum = read_lines(&self.file, progress, visit)?;
        if checksum != self.checksum {
            return Err(DumpError::Changed.into());
        }
        Ok(())
    }
}

/// Passes each decompressed line of `file` to `visit`, and returns the CRC-32 of all lines.
fn read_lines<E: From<DumpError>>(
    mut file: &File,
    progress: impl Fn(u64),
    mut visit: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<u32, E> {
    file.rewind().map_err(DumpError::from)?;
    let decoder = decompressed(file).map_err(DumpError::from)?;
    let mut text = BufReader::with_capacity(BUFFER_BYTES, decoder);
    let mut hasher = crc32fast::Hasher::new();
    let mut line = Vec::new();
    let mut bytes_since_report = BUFFER_BYTES;

    while text.read_until(b'\n', &mut line).map_err(DumpError::from)? > 0 {
        bytes_since_report += line.len();
        if bytes_since_report >= BUFFER_BYTES {
            progress(percent_read(file).unwrap_or(0));
            bytes_since_report = 0;
        }

        hasher.update(&line);
        visit(&line)?;
        line.clear();
    }
    Ok(hasher.finalize())
}

fn percent_read(mut file: &File) -> io::Result<u64> {
    Ok(file.stream_position()? * 100 / file.metadata()?.len().max(1))
}

/// Reads a dump by the beginnings of its lines. mysqldump escapes the line breaks in rows.
#[derive(Default)]
struct Scanner {
    contents: Contents,
    last_line: String,
    /// The schema of the last `USE` statement.
    schema: String,
    /// The statement that sets `gtid_purged`, as far as it has been read. It has a line for each UUID.
    gtid_statement: String,
    /// Whether the dump has rows of `mysql.user`.
    has_accounts: bool,
    creates_schemas: bool,
    drops_tables: bool,
}

impl Scanner {
    /// Takes the next line of the dump. Fails if the line shows that the dump is unusable.
    fn read(&mut self, line: &[u8]) -> Result<(), DumpError> {
        let has_rows = line.starts_with(b"INSERT ") || line.starts_with(b"REPLACE ");
        let length = if has_rows {
            line.len().min(ROWS_PREFIX_BYTES)
        } else {
            line.len()
        };
        let line = String::from_utf8_lossy(&line[..length]);
        let line = line.trim_end();
        if line.is_empty() {
            return Ok(());
        }

        self.check_line(line)?;
        self.creates_schemas |= line.starts_with("CREATE DATABASE ");
        self.drops_tables |= line == "DROP TABLE IF EXISTS `user`;";

        let continues_gtids = !self.gtid_statement.is_empty() && !self.gtid_statement.contains(';');
        if continues_gtids || starts_with_any(line, &GTID_STATEMENTS) {
            self.gtid_statement.push_str(line);
        } else if has_rows {
            self.has_accounts |= self.schema == "mysql" && line.contains(" INTO `user` ");
        } else if starts_with_any(line, &DEFINITIONS) {
            self.read_definition(line);
        } else {
            self.read_metadata(line);
        }

        line.clone_into(&mut self.last_line);
        Ok(())
    }

    /// Fails if `line` shows that the file is not a dump, lacks rows, or cannot be loaded.
    fn check_line(&self, line: &str) -> Result<(), DumpError> {
        let is_first_line = self.last_line.is_empty();
        let is_comment = starts_with_any(line, &["--", "/*"]);
        if is_first_line && !is_comment {
            return Err(DumpError::NotADump);
        }

        let has_row_filter = self.last_line == "--" && line.starts_with("-- WHERE: ");
        if has_row_filter {
            return Err(DumpError::Partial);
        }

        if starts_with_any(line, &UNLOADABLE) {
            return Err(DumpError::Unloadable(line.to_owned()));
        }
        Ok(())
    }

    /// Notes a log position, the current schema or a version, if `line` has one.
    fn read_metadata(&mut self, line: &str) {
        if starts_with_any(line, &["CHANGE ", "-- CHANGE "]) {
            self.contents.has_log_position = true;
        } else if let Some(schema) = line.strip_prefix("USE ")
            && schema.starts_with('`')
        {
            self.schema = leading_identifier(schema);
        } else if let Some(version) = line.strip_prefix("-- Server version\t") {
            self.contents.server_version = Version::parse(version);
        } else if let Some(version) = line.strip_prefix("-- MySQL dump 10.13  Distrib ") {
            self.contents.tool_version = version.split(',').next().and_then(Version::parse);
        }
    }

    /// Records the object that `line` defines. Its name follows a keyword such as `TABLE`.
    fn read_definition(&mut self, line: &str) {
        for kind in KINDS {
            if let Some((_, rest)) = line.split_once(&format!(" {kind} ")) {
                let name = leading_identifier(rest.trim_start_matches("IF NOT EXISTS ").trim_start_matches('"'));
                self.contents.objects.insert(Object {
                    kind: kind.to_owned(),
                    schema: self.schema.clone(),
                    name,
                });
            }
        }
    }

    /// Checks that no required part of the dump was missing, and returns what it contains.
    fn finish(mut self) -> Result<Contents, DumpError> {
        // A dump that was taken with --skip-comments has the second ending.
        let endings = ["-- Dump completed", "/*!40111 SET SQL_NOTES=@OLD_SQL_NOTES */;"];
        if !starts_with_any(&self.last_line, &endings) {
            return Err(DumpError::Truncated);
        }
        if !self.has_accounts {
            return Err(DumpError::Partial);
        }
        if !self.creates_schemas || !self.drops_tables {
            return Err(DumpError::NoDefinitions);
        }

        // The GTID set is the statement's last quoted string.
        let quoted = self.gtid_statement.rsplit('\'').nth(1).ok_or(DumpError::NoGtids)?;
        self.contents.gtids = quoted.trim_start_matches('+').parse().map_err(|_| DumpError::NoGtids)?;
        Ok(self.contents)
    }
}

fn starts_with_any(line: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| line.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const DUMP: &str = "-- MySQL dump 10.13  Distrib 8.0.30, for Linux (x86_64)
-- Server version\t8.0.33
SET @@GLOBAL.GTID_PURGED=/*!80000 '+'*/ '11111111-1111-1111-1111-111111111111:1-5,
22222222-2222-2222-2222-222222222222:1-2';
CREATE DATABASE `mysql`;
USE `mysql`;
DROP TABLE IF EXISTS `user`;
INSERT INTO `user` VALUES ('localhost','root');
USE `app`;
CREATE TABLE `orders` (
CREATE DEFINER=`root`@`localhost` PROCEDURE `pay`()
-- Dump completed
";

    fn check(bytes: &[u8]) -> Result<Dump, DumpError> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        Dump::check(file.path(), |_| {})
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
            let contents = check(&bytes).unwrap().contents;
            let objects: Vec<String> = contents.objects.iter().map(ToString::to_string).collect();
            assert_eq!(objects, ["procedure app.pay", "table app.orders"]);
            assert_eq!(contents.gtids.count(), 7);
            assert!(contents.may_have_wrong_gtids());

            for length in 0..bytes.len() {
                assert!(check(&bytes[..length]).is_err(), "{length} bytes");
            }
        }
    }

    #[test]
    fn a_dump_needs_gtids_and_the_whole_server() {
        let without = |text| check(DUMP.replace(text, "").as_bytes()).err();
        assert!(matches!(without("GTID_PURGED"), Some(DumpError::NoGtids)));
        assert!(matches!(without("USE `mysql`;"), Some(DumpError::Partial)));
        assert!(matches!(without("DROP TABLE"), Some(DumpError::NoDefinitions)));
    }
}

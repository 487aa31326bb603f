//! What a dump says about itself, and what would make hours of loading it useless.

use std::collections::BTreeSet;

use jiff::civil::DateTime;

use super::ddl::KINDS;
use super::fidelity::Fidelity;
use super::words::leading_identifier;
use crate::mysql::connection::dialect::Version;
use crate::mysql::dump::text::Piece;
use crate::mysql::restore::objects::Object;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

/// How much of a line is examined. Neither rows nor the bodies of views matter.
const PREFIX_BYTES: usize = 1000;
/// The limit for the statement that sets `gtid_purged`.
const MAX_GTID_BYTES: usize = 16 << 20;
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
const DEFINITIONS: [&str; 4] = ["CREATE ", "/*!50001 ", "/*!50003 CREATE", "/*!50106 CREATE"];
/// The beginnings of lines that show an option of `mysqldump`.
const SIGNS: [(&str, Fidelity); 5] = [
    ("/*!50503 SET NAMES utf8mb4 ", Fidelity::Characters),
    ("/*!50503 SET NAMES binary ", Fidelity::Characters),
    ("/*!40103 SET TIME_ZONE='+00:00'", Fidelity::Timestamps),
    ("-- Dumping routines for database ", Fidelity::Routines),
    ("-- Dumping events for database ", Fidelity::Events),
];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub(super) enum ContentsError {
    NotADump,
    Empty,
    Truncated,
    NoGtids,
    SomeRows,
    NoSchema,
    NoDefinitions,
    Unloadable(String),
}

impl ContentsError {
    pub(super) fn message(&self) -> Message {
        match self {
            Self::NotADump => Message::new("the backup does not begin as mysqldump's output does")
                .with_hint("unless it is gzip or zstd, decompress or decrypt it into 'restore --from -'"),
            Self::Empty => {
                Message::new("the backup is empty").with_hint("check the file, or the command before the pipe")
            }
            Self::Truncated => Message::new("the backup is incomplete: it lacks the last lines of a dump")
                .with_hint("copy it again, or use another one"),
            Self::NoGtids => Message::new("the backup does not say which transactions it has")
                .with_hint("use a dump with --set-gtid-purged=ON"),
            Self::SomeRows => Message::new("the backup has only a part of the rows")
                .with_hint("use a dump without --where and --no-data")
                .with_hint("to get rows from this one, load it into a server outside the cluster"),
            Self::NoSchema => Message::new("the backup does not name its schema")
                .with_hint("use a dump with --databases, or with comments"),
            Self::NoDefinitions => Message::new("the backup lacks CREATE DATABASE or DROP TABLE statements")
                .with_hint("use a dump with mysqldump's defaults"),
            Self::Unloadable(line) => Message::new(format!(
                "the backup has a line that cannot be loaded into a member ({line:.200})"
            ))
            .with_hint("remove that line"),
        }
    }
}

/// How much of a server a dump has.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Extent {
    #[default]
    Server,
    /// It creates these schemas.
    Schemas(BTreeSet<String>),
    /// It has the contents of this schema, but neither creates nor selects it.
    Contents(String),
}

impl Extent {
    /// Returns the schemas of a dump that has only some.
    pub(super) fn schemas(&self) -> Vec<String> {
        match self {
            Self::Server => Vec::new(),
            Self::Schemas(schemas) => schemas.iter().cloned().collect(),
            Self::Contents(schema) => vec![schema.clone()],
        }
    }
}

/// The result of a [`Scanner`].
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub gtids: GtidSet,
    pub extent: Extent,
    pub objects: BTreeSet<Object>,
    pub fidelity: BTreeSet<Fidelity>,
    /// The tables with a `FLOAT` column, each `schema.table`.
    pub float_tables: BTreeSet<String>,
    pub server_version: Option<Version>,
    /// When mysqldump ended, in the time zone of its host.
    pub ended: Option<DateTime>,
}

/// Reads a dump by the beginnings of its lines. mysqldump escapes the line breaks in rows.
#[derive(Default)]
pub(super) struct Scanner {
    contents: Contents,
    last_line: String,
    /// The schema of the last `USE` statement, or else the one in the header.
    schema: String,
    /// The schemas of all `USE` statements.
    used_schemas: BTreeSet<String>,
    /// The table whose definition is being read.
    table: Option<String>,
    /// The statement that sets `gtid_purged`, as far as it has been read. It has a line for each UUID.
    gtid_statement: String,
    is_in_gtids: bool,
    tool_version: Option<Version>,
    has_log_position: bool,
    has_data: bool,
    /// Whether the dump has rows of `mysql.user`.
    has_accounts: bool,
    creates_schemas: bool,
    drops_tables: bool,
}

impl Scanner {
    /// Takes the next piece of the dump. Fails if it shows that the dump is unusable.
    pub(super) fn read(&mut self, piece: &Piece<'_>) -> Result<(), ContentsError> {
        let begins_gtids = piece.starts_line
            && GTID_STATEMENTS
                .iter()
                .any(|start| piece.bytes.starts_with(start.as_bytes()));
        if self.is_in_gtids || begins_gtids {
            self.is_in_gtids = !piece.bytes.contains(&b';');
            self.gtid_statement += String::from_utf8_lossy(piece.bytes).trim_end();
            if self.gtid_statement.len() > MAX_GTID_BYTES {
                return Err(ContentsError::NoGtids);
            }
            return Ok(());
        }

        let line = String::from_utf8_lossy(&piece.bytes[..piece.bytes.len().min(PREFIX_BYTES)]);
        let line = line.trim_end();
        if !piece.starts_line || line.is_empty() {
            return Ok(());
        }

        self.check_line(line)?;
        self.creates_schemas |= line.starts_with("CREATE DATABASE ");
        self.drops_tables |= line == "DROP TABLE IF EXISTS `user`;";

        if starts_with_any(line, &["INSERT ", "REPLACE "]) {
            self.has_data = true;
            self.has_accounts |= self.schema == "mysql" && line.contains(" INTO `user` ");
        } else if starts_with_any(line, &DEFINITIONS) {
            self.read_definition(line);
        } else if let Some(table) = &self.table {
            if line.contains("` float") && self.schema != "mysql" {
                self.contents.float_tables.insert(format!("{}.{table}", self.schema));
            }
            self.table.take_if(|_| line.ends_with(';'));
        } else {
            self.read_metadata(line);
        }

        line.clone_into(&mut self.last_line);
        Ok(())
    }

    /// Fails if `line` shows that the file is not a dump, lacks rows, or cannot be loaded.
    fn check_line(&self, line: &str) -> Result<(), ContentsError> {
        if starts_with_any(line, &UNLOADABLE) {
            return Err(ContentsError::Unloadable(line.to_owned()));
        }

        let is_first_line = self.last_line.is_empty();
        let is_comment = starts_with_any(line, &["--", "/*"]);
        if is_first_line && !is_comment {
            return Err(ContentsError::NotADump);
        }

        let has_row_filter = self.last_line == "--" && line.starts_with("-- WHERE: ");
        if has_row_filter {
            return Err(ContentsError::SomeRows);
        }
        Ok(())
    }

    /// Notes an option, a log position, the current schema or a version, if `line` has one.
    fn read_metadata(&mut self, line: &str) {
        if let Some((_, fidelity)) = SIGNS.iter().find(|(sign, _)| line.starts_with(sign)) {
            self.contents.fidelity.insert(*fidelity);
        } else if starts_with_any(line, &["CHANGE ", "-- CHANGE "]) {
            self.has_log_position = true;
        } else if line.starts_with("-- Dumping data for table ") {
            self.has_data = true;
        } else if let Some(schema) = line.strip_prefix("USE ")
            && schema.starts_with('`')
        {
            self.schema = leading_identifier(schema);
            self.used_schemas.insert(self.schema.clone());
        } else if line.starts_with("-- Host: ")
            && let Some((_, schema)) = line.split_once("    Database: ")
        {
            schema.clone_into(&mut self.schema);
        } else if let Some(version) = line.strip_prefix("-- Server version\t") {
            self.contents.server_version = Version::parse(version);
        } else if let Some(version) = line.strip_prefix("-- MySQL dump 10.13  Distrib ") {
            self.tool_version = version.split(',').next().and_then(Version::parse);
        }
    }

    /// Records the object that `line` defines. Its name follows the first keyword such as `TABLE`.
    fn read_definition(&mut self, line: &str) {
        let found = KINDS
            .iter()
            .filter_map(|kind| Some((line.find(&format!(" {kind} "))?, *kind)));
        let Some((position, kind)) = found.min() else { return };

        let rest = &line[position + kind.len() + 2..];
        if rest.starts_with("IF EXISTS ") {
            return;
        }

        let name = leading_identifier(rest.trim_start_matches("IF NOT EXISTS ").trim_start_matches('"'));
        if line.starts_with("CREATE TABLE ") && line.ends_with('(') {
            self.table = Some(name.clone());
        }
        self.contents.objects.insert(Object {
            kind: kind.to_owned(),
            schema: self.schema.clone(),
            name,
        });
    }

    /// Checks that no required part of the dump was missing, and returns what it contains.
    pub(super) fn finish(mut self) -> Result<Contents, ContentsError> {
        if self.last_line.is_empty() {
            return Err(ContentsError::Empty);
        }

        // A dump that was taken with --skip-comments has the second ending.
        let endings = ["-- Dump completed", "/*!40111 SET SQL_NOTES=@OLD_SQL_NOTES */;"];
        if !starts_with_any(&self.last_line, &endings) {
            return Err(ContentsError::Truncated);
        }
        self.contents.extent = self.extent()?;
        self.contents.ended = DateTime::strptime("-- Dump completed on %Y-%m-%d %k:%M:%S", &self.last_line).ok();

        // The GTID set is the statement's last quoted string.
        let quoted = self.gtid_statement.rsplit('\'').nth(1).ok_or(ContentsError::NoGtids)?;
        let gtids = quoted.trim_start_matches('+').parse();
        self.contents.gtids = gtids.map_err(|_| ContentsError::NoGtids)?;

        // Before 8.0.32, `--single-transaction` read the GTIDs without a lock (bug #105761), except with a log position.
        let is_old_tool = self.tool_version.is_some_and(|version| version < Version(8, 0, 32));
        if !is_old_tool || self.has_log_position {
            self.contents.fidelity.insert(Fidelity::Position);
        }
        Ok(self.contents)
    }

    fn extent(&self) -> Result<Extent, ContentsError> {
        let has_system_tables = self.schema == "mysql" || self.used_schemas.contains("mysql");
        if !self.has_data || (has_system_tables && !self.has_accounts) {
            return Err(ContentsError::SomeRows);
        }

        if self.used_schemas.is_empty() && !has_system_tables {
            if self.schema.is_empty() {
                return Err(ContentsError::NoSchema);
            }
            return Ok(Extent::Contents(self.schema.clone()));
        }

        if !self.creates_schemas || (has_system_tables && !self.drops_tables) {
            return Err(ContentsError::NoDefinitions);
        }
        if has_system_tables {
            return Ok(Extent::Server);
        }
        Ok(Extent::Schemas(self.used_schemas.clone()))
    }
}

fn starts_with_any(line: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| line.starts_with(prefix))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::restore) const DUMP: &str = "-- MySQL dump 10.13  Distrib 8.0.30, for Linux (x86_64)
-- Server version\t8.0.33
/*!50503 SET NAMES utf8mb4 */;
SET @@GLOBAL.GTID_PURGED=/*!80000 '+'*/ '11111111-1111-1111-1111-111111111111:1-5,
22222222-2222-2222-2222-222222222222:1-2';
CREATE DATABASE `mysql`;
USE `mysql`;
DROP TABLE IF EXISTS `user`;
INSERT INTO `user` VALUES ('localhost','root');
USE `app`;
CREATE TABLE `orders` (
  `weight` float DEFAULT NULL
);
INSERT INTO `orders` VALUES (1);
CREATE DEFINER=`root`@`localhost` PROCEDURE `pay`()
CREATE TABLE made (
  n INT);
/*!50001 DROP VIEW IF EXISTS `order`*/;
/*!50001 JSON RELATIONAL DUALITY VIEW `order` AS select 1 */;
-- Dump completed
";

    fn scan(text: &str) -> Result<Contents, ContentsError> {
        let mut scanner = Scanner::default();
        for line in text.split_inclusive('\n') {
            scanner.read(&Piece {
                bytes: line.as_bytes(),
                starts_line: true,
            })?;
        }
        scanner.finish()
    }

    #[test]
    fn a_dump_shows_its_objects_and_options() {
        let contents = scan(DUMP).unwrap();
        let objects: Vec<String> = contents.objects.iter().map(ToString::to_string).collect();
        assert_eq!(
            objects,
            [
                "procedure app.pay",
                "table app.made",
                "table app.orders",
                "view app.order"
            ]
        );
        assert_eq!(contents.extent, Extent::Server);

        let dated = scan(&DUMP.replace("completed", "completed on 2027-01-10  1:52:56")).unwrap();
        assert_eq!(dated.ended, Some(jiff::civil::datetime(2027, 1, 10, 1, 52, 56, 0)));
        assert_eq!(contents.fidelity, [Fidelity::Characters].into());
        assert_eq!(contents.float_tables, ["app.orders".to_owned()].into());
    }

    #[test]
    fn a_dump_needs_gtids_rows_and_definitions() {
        let without = |text| scan(&DUMP.replace(text, "")).err();
        assert_eq!(without("GTID_PURGED"), Some(ContentsError::NoGtids));
        assert_eq!(without("INSERT"), Some(ContentsError::SomeRows));
        assert_eq!(without("DROP TABLE"), Some(ContentsError::NoDefinitions));
    }

    #[test]
    fn a_dump_may_have_one_schema() {
        let of_app = DUMP.replace("USE `mysql`;", "");
        assert_eq!(
            scan(&of_app).unwrap().extent,
            Extent::Schemas(["app".to_owned()].into())
        );

        let unnamed = of_app.replace("USE `app`;", "");
        assert_eq!(scan(&unnamed).err(), Some(ContentsError::NoSchema));

        let with_header = format!("-- Host: localhost    Database: app\n{unnamed}");
        assert_eq!(scan(&with_header).unwrap().extent, Extent::Contents("app".to_owned()));
    }
}

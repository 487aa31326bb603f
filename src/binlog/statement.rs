//! Classifies query events and recognizes atomic DDL.

use std::io::{Read, Seek, SeekFrom};

use mysql_ha_client::lexer::keywords;

use super::event::{HEADER, Header, array, kind};

/// Size of the fixed fields: thread id, execution time, schema length, error code, status variables length.
const FIXED: usize = 4 + 4 + 1 + 2 + 2;
const SCHEMA_LENGTH_OFFSET: usize = 8;
const ERROR_CODE_OFFSET: usize = 9;
const VARIABLES_LENGTH_OFFSET: usize = 11;

// The codes of the status variables whose length varies.
const NUL_TERMINATED_CATALOG: u8 = 2;
const TIME_ZONE: u8 = 5;
const CATALOG: u8 = 6;
const USER_AND_HOST: u8 = 11;
const SCHEMA_LIST: u8 = 12;

/// The status variable `Q_DDL_LOGGED_WITH_XID`.
const DDL_XID: u8 = 17;

/// The relevant parts of a query event.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Query<'a> {
    /// Atomic DDL: the engine commits it as one transaction, which recovery finds by `Q_DDL_LOGGED_WITH_XID`.
    pub(super) has_xid: bool,
    /// The statement failed on the original server and may be partly applied.
    pub(super) failed: bool,
    pub(super) text: &'a [u8],
}

/// Returns whether the engine can completely roll back DDL that starts with these two words. Other DDL is refused even
/// with an Xid.
///
/// `DROP DATABASE` irreversibly drops tables of other engines. Before MySQL 9.1, `CREATE DATABASE` leaves its directory
/// behind and then cannot be repeated.
fn is_atomic_ddl(first: &str, second: &str) -> bool {
    matches!(
        (first, second),
        (
            "CREATE" | "ALTER" | "DROP",
            "TABLE" | "USER" | "VIEW" | "PROCEDURE" | "FUNCTION" | "EVENT"
        ) | ("CREATE" | "DROP", "INDEX" | "ROLE" | "TRIGGER")
            | ("CREATE" | "ALTER", "ALGORITHM" | "DEFINER" | "SQL")
            | ("CREATE", "UNIQUE" | "FULLTEXT" | "SPATIAL" | "OR")
            | ("ALTER", "DATABASE" | "SCHEMA")
            | ("RENAME", "TABLE" | "USER")
            | ("TRUNCATE", "TABLE")
            | ("GRANT" | "REVOKE", _)
            | ("SET", "PASSWORD" | "DEFAULT")
    )
}

impl<'a> Query<'a> {
    /// Parses the body, or returns `None` if it is not recognized.
    pub(super) fn read(body: &'a [u8]) -> Option<Self> {
        let schema_length = usize::from(*body.get(SCHEMA_LENGTH_OFFSET)?);
        let error_code = u16::from_le_bytes(array(body, ERROR_CODE_OFFSET)?);
        let variables_length = u16::from_le_bytes(array(body, VARIABLES_LENGTH_OFFSET)?);

        // The status variables, the NUL-terminated schema name and the statement follow the fixed fields.
        let variables_end = FIXED + usize::from(variables_length);
        let variables = body.get(FIXED..variables_end)?;
        let text = body.get(variables_end + schema_length + 1..)?;

        Some(Self {
            has_xid: has_xid(variables)?,
            failed: error_code != 0,
            text,
        })
    }

    /// Returns whether this starts a multi-event transaction, as `CREATE TABLE … SELECT` also does.
    pub(super) fn starts_transaction(&self) -> bool {
        // Skip the lexer for a plain `BEGIN`. A full binlog has millions of them.
        if self.is_begin() {
            return true;
        }

        let keywords = keywords(self.text);
        match keywords.as_deref() {
            Some([first, ..]) if first == "BEGIN" => true,
            Some([first, second]) if first == "XA" => second == "START" || second == "BEGIN",
            _ => self.text.ends_with(b"START TRANSACTION"),
        }
    }

    pub(super) fn is_begin(&self) -> bool {
        self.text == b"BEGIN"
    }

    /// Returns whether this is `COMMIT` or `ROLLBACK`, which end changes to non-transactional tables.
    pub(super) fn ends_transaction(&self) -> bool {
        // Match exactly: `ROLLBACK TO` a savepoint does not end the transaction.
        self.text.eq_ignore_ascii_case(b"COMMIT") || self.text.eq_ignore_ascii_case(b"ROLLBACK")
    }

    /// Returns why the engine cannot roll back this DDL, or `None` if it can.
    pub(super) fn rewind_refusal(&self) -> Option<String> {
        let Some(keywords) = keywords(self.text) else {
            return Some("an unrecognized statement".into());
        };

        let name = keywords.join(" ");
        if self.failed {
            return Some(format!("a failed statement ('{name} …')"));
        }
        if !self.has_xid {
            return Some(format!("a non-atomic statement ('{name} …')"));
        }

        // These add or remove files non-transactionally. A false match only causes a refusal.
        let touches_files =
            contains_ignoring_case(self.text, "TABLESPACE") || contains_ignoring_case(self.text, "MYISAM");
        let (first, second) = name.split_once(' ').unwrap_or((name.as_str(), ""));
        if touches_files || !is_atomic_ddl(first, second) {
            return Some(format!(
                "a statement that may have non-transactional effects ('{name} …')"
            ));
        }

        None
    }
}

/// Returns whether the body of a query event has an Xid, which DDL gets if it has changed the data dictionary.
pub(crate) fn has_ddl_xid(body: &[u8]) -> bool {
    Query::read(body).is_some_and(|query| query.has_xid)
}

/// Returns the statement of the query event at offset `at`, followed by its checksum. `None` if there is no such event,
/// as in an encrypted file.
pub(crate) fn text_at(mut file: impl Read + Seek, at: u64) -> Option<String> {
    file.seek(SeekFrom::Start(at)).ok()?;
    let header = Header::read(&mut file).ok()?;
    let length = header.event_length();
    if header.kind() != kind::QUERY || header.end_position() != at + length {
        return None;
    }

    let body_length = length.checked_sub(HEADER as u64)?;
    let mut body = Vec::new();
    file.take(body_length).read_to_end(&mut body).ok()?;

    let query = Query::read(&body)?;
    Some(String::from_utf8_lossy(query.text).into_owned())
}

fn contains_ignoring_case(text: &[u8], word: &str) -> bool {
    text.windows(word.len())
        .any(|part| part.eq_ignore_ascii_case(word.as_bytes()))
}

/// Returns whether the status variables include `Q_DDL_LOGGED_WITH_XID`. `None` if one is unknown or incomplete.
fn has_xid(mut variables: &[u8]) -> Option<bool> {
    let mut found = false;
    while let Some((&code, rest)) = variables.split_first() {
        if code == DDL_XID {
            found = true;
        }

        let length = value_length(code, rest)?;
        variables = rest.get(length..)?;
    }
    Some(found)
}

/// Returns the size of the value of the status variable `code`, which starts `bytes`. `None` if the code is unknown or
/// the size cannot be read. The codes are those of MySQL's `statement_events.cpp`.
fn value_length(code: u8, bytes: &[u8]) -> Option<usize> {
    let length = match code {
        // Values of a fixed size. Code 21 exists since 9.x (seen on 9.7.4).
        16 | 19 | 20 | 21 => 1,
        7 | 8 | 18 => 2,
        13 => 3,
        0 | 3 | 10 => 4,
        4 => 6,
        1 | 9 | DDL_XID => 8,

        NUL_TERMINATED_CATALOG => string_end(bytes, 0)? + 1,
        TIME_ZONE | CATALOG => string_end(bytes, 0)?,
        USER_AND_HOST => {
            let user_end = string_end(bytes, 0)?;
            string_end(bytes, user_end)?
        }
        SCHEMA_LIST => schema_list_length(bytes)?,
        _ => return None,
    };
    Some(length)
}

/// Returns the offset after the string whose length byte is at `start`, or `None` if that byte is missing.
fn string_end(bytes: &[u8], start: usize) -> Option<usize> {
    let length = usize::from(*bytes.get(start)?);
    Some(start + 1 + length)
}

/// Returns the size of a schema list: a count byte, then NUL-terminated names. `None` if the list is incomplete.
fn schema_list_length(bytes: &[u8]) -> Option<usize> {
    const TOO_MANY_TO_LIST: u8 = 254;

    let name_count = match *bytes.first()? {
        TOO_MANY_TO_LIST => 0,
        count => count,
    };

    let mut length = 1;
    for _ in 0..name_count {
        let name_length = bytes.get(length..)?.iter().position(|byte| *byte == 0)?;
        length += name_length + 1;
    }
    Some(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(variables: &[u8], text: &str) -> Vec<u8> {
        let length = u16::try_from(variables.len()).unwrap().to_le_bytes();
        [
            &[0; 8],
            &[3][..],
            &[0, 0],
            &length,
            variables,
            b"app\0",
            text.as_bytes(),
        ]
        .concat()
    }

    /// Abridged status variables of DDL on 9.7: flags, SQL mode, catalog, character sets, schemas, Xid.
    const WITH_XID: &[u8] = &[
        0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 6, 3, b's', b't', b'd', 4, 8, 0, 8, 0, 8, 0, 12, 1, b'a', 0, DDL_XID,
        7, 0, 0, 0, 0, 0, 0, 0, 20, 0,
    ];

    fn rewind_refusal(variables: &[u8], text: &str) -> Option<String> {
        Query::read(&query(variables, text)).unwrap().rewind_refusal()
    }

    #[test]
    fn atomic_ddl_can_be_rewound() {
        for text in [
            "create table t (id int primary key)",
            "/* a comment */ ALTER TABLE t ADD COLUMN n INT",
            "-- a line\nDROP TABLE `t` /* generated by server */",
            "TRUNCATE TABLE t",
            "CREATE USER 'u'@'%' IDENTIFIED WITH 'caching_sha2_password'",
            "GRANT SELECT ON *.* TO u",
            "CREATE DEFINER=`root`@`localhost` PROCEDURE p() SELECT 1",
        ] {
            assert_eq!(rewind_refusal(WITH_XID, text), None, "{text}");
        }
    }

    #[test]
    fn other_ddl_is_refused_with_a_reason() {
        for (variables, text, part) in [
            (WITH_XID, "DROP DATABASE d", "DROP DATABASE"),
            (WITH_XID, "CREATE DATABASE d", "CREATE DATABASE"),
            (WITH_XID, "drop/**/schema d", "DROP SCHEMA"),
            (WITH_XID, "/*!50003 CREATE TABLE t (id INT) */", "unrecognized"),
            (WITH_XID, "/* without an end", "unrecognized"),
            (WITH_XID, "ALTER TABLE t DISCARD TABLESPACE", "non-transactional"),
            (WITH_XID, "CREATE TABLE t (id INT) ENGINE=MyISAM", "non-transactional"),
            (&[], "CREATE TABLE t (id INT) ENGINE=MyISAM", "non-atomic"),
            (&[], "FLUSH PRIVILEGES", "non-atomic"),
            (WITH_XID, "FLUSH PRIVILEGES", "non-transactional"),
        ] {
            let why = rewind_refusal(variables, text).unwrap_or_else(|| panic!("{text} is not refused"));
            assert!(why.contains(part), "{text}: {why}");
        }
    }

    #[test]
    fn unknown_variables_and_short_bodies_are_rejected() {
        assert_eq!(Query::read(&query(&[99, 0], "BEGIN")), None);
        let body = query(WITH_XID, "DROP TABLE t");
        for length in 0..body.len() - "DROP TABLE t".len() {
            assert_eq!(Query::read(&body[..length]), None, "{length}");
        }
    }

    #[test]
    fn recognizes_transaction_boundaries() {
        for text in [
            "BEGIN",
            "XA START X'61',X'',1",
            "CREATE TABLE `t` (\n  `id` int\n) START TRANSACTION",
        ] {
            assert!(Query::read(&query(&[], text)).unwrap().starts_transaction(), "{text}");
        }
        let commit = query(&[], "COMMIT");
        let commit = Query::read(&commit).unwrap();
        assert!(commit.ends_transaction() && !commit.starts_transaction());
    }
}

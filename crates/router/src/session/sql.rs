//! Reads from SQL text the little that the server does not report: the names of user variables, and whether a command
//! asks about the previous one. Uses no I/O.
//!
//! It also names the kind of each statement. That only explains the server's counters ([`super::counters`]): whatever
//! they show beyond it keeps the session from moving.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use mysql_ha_client::lexer::{Lexer, Token};
use regex::bytes::{Regex, RegexSet};

use super::values::Context;

/// A limit on remembered names, per session.
pub(super) const MAX_NAMES: usize = 500;
/// A name has at most 64 characters.
const MAX_NAME_BYTES: usize = 64 * 4;
/// Every supported server executes a versioned comment up to this number.
const OLDEST_VERSION: &[u8] = b"80026";
/// In these character sets a byte within a character can look like a backslash or a backtick.
const AMBIGUOUS_CHARSETS: [&str; 5] = ["big5", "cp932", "gb18030", "gbk", "sjis"];

/// What a statement leaves for the next one to ask about, as bits.
pub(super) const ROW_COUNT: u8 = 1;
pub(super) const FOUND_ROWS: u8 = 2;
pub(super) const WARNINGS: u8 = 4;
const DIAGNOSTICS: u8 = ROW_COUNT | FOUND_ROWS | WARNINGS;

/// The kind of a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Select,
    Write,
    Set,
    /// Not of a temporary table.
    CreateTable,
    Savepoint,
    /// It ends the transaction.
    End,
    /// It can commit in part, and return many results.
    Call,
    /// It may define a stored program, whose body has semicolons.
    Definition,
    Other,
}

/// What a pattern says about a statement. The first [`Mark::Is`] that matches applies.
#[derive(Clone, Copy)]
enum Mark {
    Is(Kind),
    Reads(u8),
    TakesUserLock,
    Kills,
    /// The rest of the command is read under another SQL mode or character set.
    ChangesMode,
    ChangesTracking,
    Opaque,
}

/// These apply to one statement, after [`Effects::strip`].
const PATTERNS: [(&str, Mark); 19] = [
    (
        r"^\s*(insert|replace|update|delete|with\b.*\)\s*(update|delete))\b",
        Mark::Is(Kind::Write),
    ),
    (
        r"^\s*((explain|desc|describe)\s([\s?]|analyze|format\s*=\s*\w+|into)*)?((select|table|values)\b|\()",
        Mark::Is(Kind::Select),
    ),
    (r"^\s*(with|show\s+count)\b", Mark::Is(Kind::Select)),
    (
        r"^\s*(set\s+(role|password|default|resource)|rollback\s.*\bto)\b",
        Mark::Is(Kind::Other),
    ),
    (r"^\s*set\b", Mark::Is(Kind::Set)),
    (r"^\s*create\s+table\b", Mark::Is(Kind::CreateTable)),
    (r"^\s*savepoint\b", Mark::Is(Kind::Savepoint)),
    (r"^\s*(commit|rollback)\b", Mark::Is(Kind::End)),
    (r"^\s*(call|execute)\b", Mark::Is(Kind::Call)),
    (r"^\s*(create|alter)\b", Mark::Is(Kind::Definition)),
    (r"^\s*\S", Mark::Is(Kind::Other)),
    (r"^\s*get\b|[^.\w]row_count\s*\(\s*\)", Mark::Reads(ROW_COUNT)),
    (r"[^.\w]found_rows\s*\(\s*\)", Mark::Reads(FOUND_ROWS)),
    (
        r"^\s*(get|show\s+(warnings|errors|count))\b|@@[\w\s.]{0,12}(warning|error)_count\b",
        Mark::Reads(WARNINGS),
    ),
    (r"\bget_lock\s*\(", Mark::TakesUserLock),
    (r"^\s*kill(\s+(query|connection))?\s+\d+\s*$", Mark::Kills),
    (r"^\s*set\b.*\b(sql_mode|names|char\w*)\b", Mark::ChangesMode),
    (
        r"^\s*set\b.*\bsession_track_system_variables\s*:?=",
        Mark::ChangesTracking,
    ),
    // The end of no comment, a dollar-quoted string, or a statement in a string.
    (r#"\*/|[^\w$]\$|^\s*prepare\b"#, Mark::Opaque),
];

const VALID: &str = "invariant: the patterns are valid constants";
static MARKS: LazyLock<RegexSet> =
    LazyLock::new(|| RegexSet::new(PATTERNS.map(|(pattern, _)| format!("(?is-u){pattern}"))).expect(VALID));
/// Finds a question about diagnostics, however the text is quoted.
static MENTION: LazyLock<Regex> =
    LazyLock::new(|| Regex::new("(?i-u)(row_count|found_rows)\\W*\\(|@@.*_count").expect(VALID));
static ASSIGNMENT: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"(?-u)(\w{1,64})\s*:?=").expect(VALID));

/// What the text of one command says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Effects {
    /// Its first statements, for as long as each one has one result.
    pub(super) kinds: Vec<Kind>,
    pub(super) user_variables: BTreeSet<String>,
    /// The server may read the text differently, so `user_variables` may be incomplete. `kinds` is then empty.
    pub(super) is_opaque: bool,
    /// If it sets `session_track_system_variables`, all variables that it may set.
    pub(super) untracked: Vec<String>,
    /// [`ROW_COUNT`], [`FOUND_ROWS`] and [`WARNINGS`] of an earlier command.
    pub(super) reads: u8,
    pub(super) takes_user_lock: bool,
    /// Whether it is `KILL QUERY`, and the connection id.
    pub(super) kills: Option<(bool, u32)>,
}

impl Effects {
    pub(super) fn of(text: &[u8], context: &Context) -> Self {
        let (mode, charset) = (context.get("sql_mode"), context.get("character_set_client"));
        let mut effects = Self {
            is_opaque: AMBIGUOUS_CHARSETS.contains(&charset) && !text.is_ascii(),
            ..Self::default()
        };
        let stripped = effects.strip(Lexer::with_mode(text, mode), charset);
        // `earlier` has the diagnostics that still describe an earlier command.
        let (mut earlier, mut changes_mode) = (DIAGNOSTICS, false);
        for statement in stripped.split(|byte| *byte == b';') {
            let mut kind = None;
            for index in MARKS.matches(statement) {
                match PATTERNS[index].1 {
                    Mark::Is(matched) => kind = kind.or(Some(matched)),
                    Mark::Reads(bit) => effects.reads |= bit & earlier,
                    Mark::TakesUserLock => effects.takes_user_lock = true,
                    Mark::Kills => effects.kills = kill(&String::from_utf8_lossy(statement).to_ascii_lowercase()),
                    Mark::ChangesMode => changes_mode = true,
                    Mark::ChangesTracking => effects.untracked = assigned(statement),
                    Mark::Opaque => effects.is_opaque = true,
                }
            }
            if !matches!(effects.kinds.last(), Some(Kind::Call | Kind::Definition)) {
                effects.kinds.extend(kind);
            }
            earlier &= if kind == Some(Kind::Select) { 0 } else { FOUND_ROWS };
        }
        if effects.kinds.len() > 1 {
            effects.kills = None;
            effects.is_opaque |= changes_mode && (!text.is_ascii() || text.contains(&b'\\'));
        }
        if effects.is_opaque {
            effects.reads |= if MENTION.is_match(text) { DIAGNOSTICS } else { 0 };
            effects.kinds.clear();
        }
        effects
    }

    /// Returns the text without its strings and comments, and records its user variables.
    fn strip(&mut self, tokens: Lexer<'_>, charset: &str) -> Vec<u8> {
        let (mut stripped, mut is_in_executable, mut follows_into) = (Vec::new(), false, false);
        for (token, text) in tokens {
            // A server that skips an executable comment may see its end elsewhere.
            self.is_opaque |= is_in_executable
                && token != Token::ExecutableEnd
                && text.windows(2).any(|pair| pair == b"/*" || pair == b"*/");
            match (token, text) {
                (Token::Unclosed, _) => self.is_opaque = true,
                (Token::Blank, _) => stripped.push(b' '),
                (Token::ExecutableStart | Token::ExecutableEnd, _) => {
                    let version = text.strip_prefix(b"/*!").unwrap_or_default();
                    self.is_opaque |= !version.is_empty() && (version.len() != 5 || version > OLDEST_VERSION);
                    is_in_executable = token == Token::ExecutableStart;
                    stripped.push(b' ');
                }
                (Token::UserVariable, _) => {
                    self.note(&text[1..], charset);
                    stripped.extend(b" ?");
                }
                // The table of an `INSERT` may have the name of a function.
                (Token::Word, _) if follows_into => stripped.push(b'?'),
                (Token::Word | Token::Symbol, _) => stripped.extend(text),
                // The names in the patterns have an underscore, and the keywords have none.
                (Token::Quoted, [b'`' | b'"', name @ .., _])
                    if name.contains(&b'_') && name.iter().all(|it| it.is_ascii_alphabetic() || *it == b'_') =>
                {
                    stripped.extend([b" ", name].concat());
                }
                (Token::Quoted, _) => stripped.extend(b" ?"),
            }
            if token != Token::Blank {
                follows_into = text.eq_ignore_ascii_case(b"into");
            }
        }
        self.is_opaque |= is_in_executable;
        stripped
    }

    /// Records the name of a user variable, which may be quoted.
    fn note(&mut self, written: &[u8], charset: &str) {
        let (name, is_plain) = match written {
            [quote @ (b'\'' | b'"' | b'`'), name @ .., _] => (name, !name.contains(quote) && !name.contains(&b'\\')),
            name => (name, true),
        };
        let fits = name.len() <= MAX_NAME_BYTES && self.user_variables.len() <= MAX_NAMES;
        match str::from_utf8(name)
            .ok()
            .filter(|name| name.is_ascii() || charset.starts_with("utf8"))
        {
            Some(name) if is_plain && fits => drop(self.user_variables.insert(name.to_owned())),
            _ => self.is_opaque = true,
        }
    }
}

fn kill(statement: &str) -> Option<(bool, u32)> {
    Some((
        statement.contains("query"),
        statement.split_whitespace().last()?.parse().ok()?,
    ))
}

fn assigned(statement: &[u8]) -> Vec<String> {
    let names = ASSIGNMENT.captures_iter(statement).take(MAX_NAMES + 1);
    names
        .map(|found| String::from_utf8_lossy(&found[1]).to_ascii_lowercase())
        .collect()
}

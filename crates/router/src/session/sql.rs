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
    /// `CREATE TABLE`, but not `CREATE TEMPORARY TABLE`.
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
    // A `*/` outside a comment, a dollar-quoted string, or a statement in a string.
    (r#"\*/|[^\w$]\$|^\s*prepare\b"#, Mark::Opaque),
];

/// These find a question about diagnostics, however the text is quoted, and say what it may read.
const QUESTIONS: [(&str, u8); 4] = [
    (r"(row_count|found_rows)\W*\(", DIAGNOSTICS),
    (r"@@.*_count", DIAGNOSTICS),
    (r"\bget\W+(current\W+)?diagnostics\b", DIAGNOSTICS),
    (r"\bshow\W+(warnings|errors|count)\b", WARNINGS),
];

const VALID: &str = "invariant: the patterns are valid constants";
static MARKS: LazyLock<RegexSet> =
    LazyLock::new(|| RegexSet::new(PATTERNS.map(|(pattern, _)| format!("(?is-u){pattern}"))).expect(VALID));
static MENTIONS: LazyLock<RegexSet> =
    LazyLock::new(|| RegexSet::new(QUESTIONS.map(|(pattern, _)| format!("(?i-u){pattern}"))).expect(VALID));
static PREPARE_MENTION: LazyLock<Regex> = LazyLock::new(|| Regex::new("(?i-u)prepare").expect(VALID));
static ASSIGNMENT: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"(?-u)(\w{1,64})\s*:?=").expect(VALID));

/// What the text of one command says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Effects {
    /// The kinds of its statements, up to the first call or definition. After that, results no longer match statements.
    pub(super) kinds: Vec<Kind>,
    pub(super) user_variables: BTreeSet<String>,
    /// The server may read the text differently, so `user_variables` may be incomplete. `kinds` is then empty.
    pub(super) is_opaque: bool,
    /// If it sets `session_track_system_variables`, all variables that it may set.
    pub(super) untracked: Vec<String>,
    /// The diagnostics of an earlier command that it reads: [`ROW_COUNT`], [`FOUND_ROWS`] and [`WARNINGS`].
    pub(super) reads: u8,
    /// The diagnostics that a later `EXECUTE` may read, if this command has SQL's `PREPARE`.
    pub(super) prepared_reads: u8,
    pub(super) takes_user_lock: bool,
    /// If the command is a single `KILL`: whether it is `KILL QUERY`, and the connection id.
    pub(super) kills: Option<(bool, u32)>,
}

impl Effects {
    /// Analyzes the SQL `text` of a command, as the server would read it in `context`.
    pub(super) fn of(text: &[u8], context: &Context) -> Self {
        let sql_mode = context.get("sql_mode");
        let charset = context.get("character_set_client");
        let mut effects = Self {
            is_opaque: AMBIGUOUS_CHARSETS.contains(&charset) && !text.is_ascii(),
            ..Self::default()
        };

        let stripped = effects.strip(Lexer::with_mode(text, sql_mode), charset);
        let changes_mode = effects.record_statements(&stripped);

        let has_several_statements = effects.kinds.len() > 1;
        if has_several_statements {
            effects.kills = None;
            // The new character set or SQL mode can change the meaning of these bytes.
            if changes_mode && (!text.is_ascii() || text.contains(&b'\\')) {
                effects.is_opaque = true;
            }
        }

        if effects.is_opaque {
            effects.kinds.clear();
            for index in MENTIONS.matches(text) {
                let (_pattern, diagnostics) = QUESTIONS[index];
                effects.reads |= diagnostics;
            }
            if PREPARE_MENTION.is_match(text) {
                effects.prepared_reads = effects.reads;
            }
        }
        effects
    }

    /// Records what the [`PATTERNS`] say about each statement. Returns whether one of them may change the SQL mode or
    /// the character set.
    fn record_statements(&mut self, stripped: &[u8]) -> bool {
        // The diagnostics that still describe an earlier command.
        let mut earlier_diagnostics = DIAGNOSTICS;
        let mut changes_mode = false;

        for statement in stripped.split(|byte| *byte == b';') {
            let mut kind = None;
            for index in MARKS.matches(statement) {
                let (_pattern, mark) = PATTERNS[index];
                match mark {
                    Mark::Is(matched) => kind = kind.or(Some(matched)),
                    Mark::Reads(diagnostic) => self.reads |= diagnostic & earlier_diagnostics,
                    Mark::TakesUserLock => self.takes_user_lock = true,
                    Mark::Kills => self.kills = parse_kill(statement),
                    Mark::ChangesMode => changes_mode = true,
                    Mark::ChangesTracking => self.untracked = assigned_names(statement),
                    Mark::Opaque => self.is_opaque = true,
                }
            }

            let follows_call_or_definition = matches!(self.kinds.last(), Some(Kind::Call | Kind::Definition));
            if let Some(kind) = kind
                && !follows_call_or_definition
            {
                self.kinds.push(kind);
            }

            // A `SELECT` replaces all diagnostics. Any other statement leaves only `FOUND_ROWS()`.
            if kind == Some(Kind::Select) {
                earlier_diagnostics = 0;
            } else {
                earlier_diagnostics &= FOUND_ROWS;
            }
        }
        changes_mode
    }

    /// Returns the text with a space for each comment, and a `?` for each string and user variable. Records the user
    /// variables, and whether the server may read the text differently.
    fn strip(&mut self, tokens: Lexer<'_>, charset: &str) -> Vec<u8> {
        let mut stripped = Vec::new();
        let mut in_executable_comment = false;
        let mut follows_into = false;

        for (token, text) in tokens {
            // A server that skips an executable comment may see its end elsewhere.
            if in_executable_comment && token != Token::ExecutableEnd && has_comment_delimiter(text) {
                self.is_opaque = true;
            }

            match token {
                Token::Unclosed => self.is_opaque = true,
                Token::Blank => stripped.push(b' '),
                Token::ExecutableStart | Token::ExecutableEnd => {
                    self.is_opaque |= depends_on_server_version(text);
                    in_executable_comment = token == Token::ExecutableStart;
                    stripped.push(b' ');
                }
                Token::UserVariable => {
                    self.record_user_variable(&text[1..], charset);
                    stripped.extend(b" ?");
                }
                // The table of an `INSERT` may have the name of a function.
                Token::Word if follows_into => stripped.push(b'?'),
                Token::Word | Token::Symbol => stripped.extend(text),
                Token::Quoted => match text {
                    [b'`' | b'"', name @ .., _] if may_be_name_in_patterns(name) => {
                        stripped.push(b' ');
                        stripped.extend(name);
                    }
                    _ => stripped.extend(b" ?"),
                },
            }

            if token != Token::Blank {
                follows_into = text.eq_ignore_ascii_case(b"into");
            }
        }

        self.is_opaque |= in_executable_comment;
        stripped
    }

    /// Records the name of a user variable, which may be quoted. A name that cannot be recorded makes the text opaque.
    fn record_user_variable(&mut self, written: &[u8], charset: &str) {
        let (name, has_escapes) = match written {
            [quote @ (b'\'' | b'"' | b'`'), name @ .., _] => (name, name.contains(quote) || name.contains(&b'\\')),
            name => (name, false),
        };
        let is_within_limits = name.len() <= MAX_NAME_BYTES && self.user_variables.len() <= MAX_NAMES;
        let is_utf8 = name.is_ascii() || charset.starts_with("utf8");

        if !has_escapes
            && is_within_limits
            && is_utf8
            && let Ok(name) = str::from_utf8(name)
        {
            self.user_variables.insert(name.to_owned());
        } else {
            self.is_opaque = true;
        }
    }
}

fn has_comment_delimiter(text: &[u8]) -> bool {
    text.windows(2).any(|pair| pair == b"/*" || pair == b"*/")
}

/// Returns whether `delimiter` begins a versioned comment that some supported server may skip.
fn depends_on_server_version(delimiter: &[u8]) -> bool {
    let version = delimiter.strip_prefix(b"/*!").unwrap_or_default();
    if version.is_empty() {
        return false;
    }
    version.len() != OLDEST_VERSION.len() || version > OLDEST_VERSION
}

/// Returns whether a quoted identifier could be a function or variable of the [`PATTERNS`]. Those have an underscore,
/// and the keywords have none.
fn may_be_name_in_patterns(name: &[u8]) -> bool {
    name.contains(&b'_') && name.iter().all(|byte| byte.is_ascii_alphabetic() || *byte == b'_')
}

/// Returns whether a `KILL` statement is `KILL QUERY`, and its connection id. Returns `None` if the id is invalid.
fn parse_kill(statement: &[u8]) -> Option<(bool, u32)> {
    let statement = String::from_utf8_lossy(statement).to_ascii_lowercase();
    let is_kill_query = statement.contains("query");
    let connection_id = statement.split_whitespace().last()?.parse().ok()?;
    Some((is_kill_query, connection_id))
}

/// Returns the names that a `SET` statement may assign, in lower case. Stops once there are more than [`MAX_NAMES`].
fn assigned_names(statement: &[u8]) -> Vec<String> {
    let names = ASSIGNMENT.captures_iter(statement).take(MAX_NAMES + 1);
    names
        .map(|found| String::from_utf8_lossy(&found[1]).to_ascii_lowercase())
        .collect()
}

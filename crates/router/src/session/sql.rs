//! Reads from SQL text what it may do to a session. This is a lexer, not a parser. What it misses, such as the
//! statements of a stored program, shows in the server's counters ([`super::state`]).

use std::collections::BTreeSet;

/// A limit on remembered variable names, per session.
pub(super) const MAX_NAMES: usize = 500;

/// A user variable's name has at most 64 characters, and may be quoted.
const MAX_NAME_BYTES: usize = 3 + 64 * 4;

/// The variables that decide how a statement is parsed.
pub(super) const PARSING: [&str; 3] = ["character_set_client", "collation_connection", "sql_mode"];

/// Statements, as the server's session status counts them.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Counts {
    /// At most `Questions`.
    pub(super) queries: u64,
    /// `Com_select`.
    pub(super) selects: u64,
    /// `Com_set_option`.
    pub(super) sets: u64,
    /// `Com_create_table`, without the temporary tables.
    pub(super) creates: u64,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.queries += other.queries;
        self.selects += other.selects;
        self.sets += other.sets;
        self.creates += other.creates;
    }
}

/// What the statements of one command may do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Effects {
    /// The user variables that it mentions, as written.
    pub(super) user_variables: BTreeSet<Vec<u8>>,
    /// The session variables that it sets, in lower case.
    pub(super) variables: BTreeSet<String>,
    pub(super) counts: Counts,
    /// Whether it takes table locks, or else releases them.
    pub(super) locks_tables: Option<bool>,
    /// Whether it configures the next transaction, or else ends one.
    pub(super) configures_transaction: Option<bool>,
    /// It may change the schema or one of [`PARSING`].
    pub(super) changes_context: bool,
    pub(super) reads_row_count: bool,
    pub(super) reads_found_rows: bool,
    pub(super) reads_warnings: bool,
    pub(super) takes_user_lock: bool,
    /// Whether it is `KILL QUERY`, and the connection id.
    pub(super) kills: Option<(bool, u32)>,
    pub(super) statements: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    /// A keyword, number or identifier.
    Word(&'a [u8]),
    /// `@name`, with its quotes.
    UserVariable(&'a [u8]),
    /// `@@`.
    SystemVariable,
    Symbol(u8),
}

impl Token<'_> {
    fn is(self, word: &str) -> bool {
        matches!(self, Self::Word(text) if text.eq_ignore_ascii_case(word.as_bytes()))
    }

    fn is_any(self, words: &[&str]) -> bool {
        words.iter().any(|word| self.is(word))
    }
}

#[derive(Clone)]
struct Lexer<'a> {
    rest: &'a [u8],
    backslash_escapes: bool,
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | 0x80..)
}

impl<'a> Lexer<'a> {
    fn take(&mut self, length: usize) -> &'a [u8] {
        let (taken, rest) = self.rest.split_at(length.min(self.rest.len()));
        self.rest = rest;
        taken
    }

    /// Returns the position of the first byte from `start` on that does not match.
    fn end_of(&self, start: usize, matches: impl Fn(u8) -> bool) -> usize {
        start + self.rest[start..].iter().take_while(|byte| matches(**byte)).count()
    }

    /// Returns the position after the quoted text that opens at `start`.
    fn end_of_quoted(&self, start: usize) -> usize {
        let (quote, mut at) = (self.rest[start], start + 1);
        while let Some(&byte) = self.rest.get(at) {
            let is_escape = byte == b'\\' && self.backslash_escapes && quote != b'`';
            if byte == quote && self.rest.get(at + 1) != Some(&quote) {
                break;
            }
            at += 1 + usize::from(is_escape || byte == quote);
        }
        at + 1
    }
}

impl<'a> Iterator for Lexer<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        loop {
            let skip = match *self.rest {
                [] => return None,
                [..=b' ', ..] => 1,
                // The server executes the text of a versioned comment.
                [b'/', b'*', b'!', ..] => self.end_of(3, |byte| byte.is_ascii_digit()),
                [b'*', b'/', next, ..] if next != b'*' => 2,
                [b'*', b'/'] => 2,
                [b'/', b'*', ..] => {
                    self.rest[2..].windows(2).position(|end| end == b"*/").map_or(usize::MAX, |at| at + 4)
                }
                [b'#', ..] | [b'-', b'-', ..=b' ', ..] => self.end_of(0, |byte| byte != b'\n'),
                _ => break,
            };
            self.take(skip);
        }
        let (length, token): (usize, fn(&'a [u8]) -> Token<'a>) = match *self.rest {
            [b'@', b'@', ..] => (2, |_| Token::SystemVariable),
            [b'@', b'\'' | b'"' | b'`', ..] => (self.end_of_quoted(1), Token::UserVariable),
            [b'@', ..] => (self.end_of(1, |byte| is_word(byte) || byte == b'.'), Token::UserVariable),
            [b'`', ..] => (self.end_of_quoted(0), |text| Token::Word(text.get(1..text.len() - 1).unwrap_or_default())),
            [b'\'' | b'"', ..] => (self.end_of_quoted(0), |_| Token::Symbol(b'\'')),
            [byte, ..] if is_word(byte) => (self.end_of(0, is_word), Token::Word),
            _ => (1, |text| Token::Symbol(text[0])),
        };
        Some(token(self.take(length)))
    }
}

impl Effects {
    /// `backslash_escapes` is false under the SQL mode `NO_BACKSLASH_ESCAPES`.
    pub(super) fn of(text: &[u8], backslash_escapes: bool) -> Self {
        let (mut effects, mut lexer) = (Self::default(), Lexer { rest: text, backslash_escapes });
        let mut is_definition = false;
        while !lexer.rest.is_empty() {
            let statement = lexer.clone().take_while(|token| *token != Token::Symbol(b';'));
            // Semicolons after CREATE may be in the body of a stored program, whose statements do not run now.
            let counted = effects.counts;
            let defines = effects.read_beginning(statement);
            if is_definition {
                effects.counts = counted;
            }
            is_definition |= defines;
            lexer.by_ref().take_while(|token| *token != Token::Symbol(b';')).for_each(|token| effects.read(token));
        }
        effects.kills.take_if(|_| effects.statements > 1);
        effects
    }

    /// Notes a token that matters anywhere in a statement.
    fn read(&mut self, token: Token<'_>) {
        match token {
            Token::UserVariable(name)
                if (2..=MAX_NAME_BYTES).contains(&name.len()) && self.user_variables.len() <= MAX_NAMES =>
            {
                self.user_variables.insert(name.to_vec());
            }
            Token::Word(word) if word.len() >= 8 => {
                self.reads_row_count |= token.is("row_count");
                self.reads_found_rows |= token.is("found_rows");
                self.reads_warnings |= token.is_any(&["warning_count", "error_count"]);
                self.takes_user_lock |= token.is("get_lock");
            }
            _ => {}
        }
    }

    /// Classifies a statement by its first tokens. Returns whether it may define a stored program.
    fn read_beginning<'a>(&mut self, statement: impl Iterator<Item = Token<'a>> + Clone) -> bool {
        let mut tokens = statement.clone();
        let Some(Token::Word(first)) = tokens.find(|token| *token != Token::Symbol(b'(')) else { return false };
        self.statements += 1;
        let mut next = || tokens.next().unwrap_or(Token::Symbol(b';'));
        match &first[..first.len().min(10)].to_ascii_lowercase()[..] {
            b"set" => self.read_set(statement.skip(1)),
            b"select" | b"table" | b"values" => self.counts.selects += 1,
            b"with" | b"explain" | b"describe" | b"desc" => {
                let mut keywords =
                    statement.filter(|it| it.is_any(&["select", "table", "values", "insert", "replace"]));
                self.counts.selects += u64::from(keywords.next().is_some_and(|it| !it.is_any(&["insert", "replace"])));
            }
            b"use" => self.changes_context = true,
            b"create" if next().is("table") => self.counts.creates += 1,
            b"create" | b"alter" => return true,
            b"lock" => self.locks_tables = Some(true),
            b"unlock" if next().is_any(&["table", "tables"]) => self.locks_tables = Some(false),
            b"commit" => self.configures_transaction = Some(false),
            b"get" => (self.reads_warnings, self.reads_row_count) = (true, true),
            b"show" => self.reads_warnings |= next().is_any(&["warnings", "errors", "count"]),
            b"kill" => {
                let kind = next();
                let id = if kind.is_any(&["query", "connection"]) { next() } else { kind };
                if let (Token::Word(id), Token::Symbol(b';')) = (id, next()) {
                    self.kills = String::from_utf8_lossy(id).parse().ok().map(|id| (kind.is("query"), id));
                }
            }
            _ => {}
        }
        false
    }

    /// Reads what follows `SET` ("SET Syntax for Variable Assignment" in the manual).
    fn read_set<'a>(&mut self, tokens: impl Iterator<Item = Token<'a>>) {
        let mut tokens = tokens.peekable();
        if tokens.peek().is_some_and(|first| first.is_any(&["role", "password", "default", "resource"])) {
            return;
        }
        self.counts.sets += 1;
        const GLOBAL: [&str; 3] = ["global", "persist", "persist_only"];
        let is_scope = |token: &Token<'_>| token.is_any(&GLOBAL) || token.is_any(&["session", "local"]);
        // A scope keyword also applies to the assignments after it. `@@scope.` does not.
        let mut keyword = None;
        loop {
            let has_prefix = tokens.next_if_eq(&Token::SystemVariable).is_some();
            let scope = tokens.next_if(is_scope);
            tokens.next_if_eq(&Token::Symbol(b'.'));
            keyword = if has_prefix { keyword } else { scope.or(keyword) };
            let scope = if has_prefix { scope } else { keyword };
            match tokens.next() {
                None => return,
                Some(_) if scope.is_some_and(|scope| scope.is_any(&GLOBAL)) => {}
                Some(name) if name.is_any(&["names", "character", "char", "charset"]) => self.changes_context = true,
                Some(name) if name.is("transaction") => return self.set_transaction(scope.is_none()),
                Some(name) if name.is_any(&["transaction_isolation", "transaction_read_only"]) => {
                    self.set_transaction(has_prefix && scope.is_none());
                }
                Some(token @ Token::Word(name)) if self.variables.len() <= MAX_NAMES => {
                    self.changes_context |= token.is_any(&PARSING) || token.is("character_set_connection");
                    let mut name = name.to_vec();
                    if let (Some(_), Some(Token::Word(rest))) =
                        (tokens.next_if_eq(&Token::Symbol(b'.')), tokens.peek().copied())
                    {
                        name.extend([b".", rest].concat());
                    }
                    self.variables.insert(String::from_utf8_lossy(&name).to_ascii_lowercase());
                }
                Some(_) => {}
            }
            let mut depth = 0_i64;
            tokens.find(|token| {
                depth += i64::from(*token == Token::Symbol(b'(')) - i64::from(*token == Token::Symbol(b')'));
                depth == 0 && *token == Token::Symbol(b',')
            });
        }
    }

    /// The session's own characteristics always move, so only those of the next transaction need a note.
    fn set_transaction(&mut self, is_next_only: bool) {
        if is_next_only {
            self.configures_transaction = Some(true);
        }
    }
}

//! Splits SQL text into tokens as MySQL does. The library, the router and the agent each classify statements with it.
//!
//! It does not know the character set or the server's version. Each caller decides what it may conclude from bytes
//! beyond ASCII and from executable comments.

/// A part of an SQL text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Token {
    /// Whitespace or a comment, including an optimizer hint.
    Blank,
    /// ASCII letters, digits and underscores.
    Word,
    /// A string or a quoted identifier, with its quotes.
    Quoted,
    /// `@` and a name, which may be quoted.
    UserVariable,
    /// `/*!` and the version number, if any. The tokens of the comment's code follow.
    ExecutableStart,
    /// The `*/` after that code.
    ExecutableEnd,
    /// The rest of the text, from a quote or a comment that is never closed.
    Unclosed,
    /// `@@`, or any other single byte.
    Symbol,
}

/// Yields each token with its text, in linear time.
#[derive(Debug)]
pub struct Lexer<'a> {
    rest: &'a [u8],
    /// The quotes within which a backslash escapes.
    escaping_quotes: &'static [u8],
    is_in_executable: bool,
    has_seen_word: bool,
}

impl<'a> Lexer<'a> {
    /// Reads `text` under the default `sql_mode`.
    pub fn new(text: &'a [u8]) -> Self {
        Self::with_mode(text, "")
    }

    /// Reads `text` under a session's `sql_mode`.
    pub fn with_mode(text: &'a [u8], sql_mode: &str) -> Self {
        let escaping_quotes: &[u8] = if sql_mode.contains("NO_BACKSLASH_ESCAPES") {
            b""
        } else if sql_mode.contains("ANSI_QUOTES") {
            // Double quotes then enclose identifiers, which have no escapes.
            b"'"
        } else {
            b"'\""
        };

        Self {
            rest: text,
            escaping_quotes,
            is_in_executable: false,
            has_seen_word: false,
        }
    }

    /// Returns the text that has not been read yet.
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Returns the next token and its length, or `None` if it is a quote or comment that is never closed.
    fn peek_token(&self) -> Option<(Token, usize)> {
        let text = self.rest;
        Some(match text {
            [first, ..] if is_word(first) => (Token::Word, self.scan_while(1, is_word)),
            [first, ..] if is_space(first) => (Token::Blank, self.scan_while(1, is_space)),
            [b'\'' | b'"' | b'`', ..] => (Token::Quoted, self.quoted_length(text)?),
            [b'@', b'@', ..] => (Token::Symbol, 2),
            [b'@', b'\'' | b'"' | b'`', ..] => (Token::UserVariable, 1 + self.quoted_length(&text[1..])?),
            [b'@', next, ..] if is_name(next) => (Token::UserVariable, self.scan_while(1, is_name)),
            [b'/', b'*', b'!', ..] => (Token::ExecutableStart, self.scan_while(3, u8::is_ascii_digit)),
            [b'*', b'/', ..] if self.is_in_executable => (Token::ExecutableEnd, 2),
            [b'/', b'*', inner @ ..] => {
                let inner_length = inner.windows(2).position(|pair| pair == b"*/")?;
                (Token::Blank, "/*".len() + inner_length + "*/".len())
            }
            _ if self.is_at_line_comment() => (Token::Blank, self.scan_while(1, |byte| *byte != b'\n')),
            _ => (Token::Symbol, 1),
        })
    }

    /// Returns the length of a token that consists of a prefix and all following bytes that satisfy `belongs`.
    fn scan_while(&self, prefix_length: usize, belongs: fn(&u8) -> bool) -> usize {
        match self.rest[prefix_length..].iter().position(|byte| !belongs(byte)) {
            Some(length) => prefix_length + length,
            None => self.rest.len(),
        }
    }

    fn is_at_line_comment(&self) -> bool {
        match self.rest {
            [b'#', ..] | [b'-', b'-'] => true,
            // `--` starts a comment only before a space, and some character sets have further spaces. No statement
            // begins with a minus sign, so any byte counts as a space before the first word.
            [b'-', b'-', next, ..] => *next == b' ' || next.is_ascii_control() || !self.has_seen_word,
            _ => false,
        }
    }

    /// Returns the length of the quoted token at the start of `text`, with its quotes. `None` if it is never closed.
    fn quoted_length(&self, text: &[u8]) -> Option<usize> {
        let quote = text[0];
        let backslash_escapes = self.escaping_quotes.contains(&quote);
        let is_quote_or_escape = |byte: &u8| *byte == quote || (backslash_escapes && *byte == b'\\');

        let mut at = 1;
        loop {
            at += text.get(at..)?.iter().position(is_quote_or_escape)?;

            let is_closing_quote = text[at] == quote && text.get(at + 1) != Some(&quote);
            if is_closing_quote {
                return Some(at + 1);
            }

            // Skip an escape sequence, or a doubled quote, which stands for itself.
            at += 2;
        }
    }
}

impl<'a> Iterator for Lexer<'a> {
    type Item = (Token, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let (token, length) = self.peek_token().unwrap_or((Token::Unclosed, self.rest.len()));
        // Every token has at least one byte, so this ends the iteration when no text is left.
        let (text, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;

        match token {
            Token::Word => self.has_seen_word = true,
            Token::ExecutableStart => self.is_in_executable = true,
            Token::ExecutableEnd => self.is_in_executable = false,
            _ => {}
        }
        Some((token, text))
    }
}

fn is_word(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

/// Whether `byte` may be part of the unquoted name of a user variable.
fn is_name(byte: &u8) -> bool {
    is_word(byte) || matches!(byte, b'$' | b'.' | 0x80..)
}

fn is_space(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

/// Returns the one or two words with which a statement begins, in upper case. `None` if it has none, or if an
/// executable comment or unclosed text may hide them.
pub fn keywords(statement: &[u8]) -> Option<Vec<String>> {
    let tokens = Lexer::new(statement).filter(|(token, _)| *token != Token::Blank);

    let mut words = Vec::new();
    for (token, text) in tokens.take(2) {
        match token {
            Token::Word => words.push(String::from_utf8_lossy(text).to_ascii_uppercase()),
            Token::ExecutableStart | Token::Unclosed => return None,
            _ => break,
        }
    }

    if words.is_empty() { None } else { Some(words) }
}

#[cfg(test)]
mod tests {
    use super::Token::*;
    use super::*;

    #[test]
    fn splits_text_as_the_server_does() {
        for (sql, expected) in [
            ("", &[][..]),
            (r#"a 'b''\'' "c" `d\`"#, &[Word, Quoted, Quoted, Quoted]),
            ("@a.b @'c' @@d", &[UserVariable, UserVariable, Symbol, Word]),
            ("a # b\n-- c\n--\x7f d\n/*+ e */ /*/ f */ --", &[Word]),
            ("1--1", &[Word, Symbol, Symbol, Word]),
            ("--\u{a0}a\nb", &[Word]),
            ("2*/* a */3", &[Word, Symbol, Word]),
            ("/*!80000a # */ b\n*//* c */", &[ExecutableStart, Word, ExecutableEnd]),
            (r"a '\'", &[Word, Unclosed]),
            ("/*/", &[Unclosed]),
        ] {
            let tokens = Lexer::new(sql.as_bytes())
                .map(|(token, _)| token)
                .filter(|token| *token != Blank);
            assert_eq!(Vec::from_iter(tokens), expected, "{sql}");
            assert_eq!(
                Vec::from_iter(Lexer::new(sql.as_bytes()).map(|(_, text)| text)).concat(),
                sql.as_bytes()
            );
        }
    }
}

//! Recovers the text that `mysqldump` wrote: without compression, a byte order mark, added carriage returns or warnings.

use std::io::{self, BufRead, BufReader, Read};

use crate::os::files::compression::decompressed;
use mysql_ha_core::model::message::Message;

/// The most bytes of a line that are held at once.
const PIECE_BYTES: usize = 1 << 20;
/// MySQL takes no longer statement.
const MAX_LINE_BYTES: usize = 1 << 30;

const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";
const UTF16_MARKS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];
/// How the lines begin that `2>&1` or a terminal puts before a dump.
const WARNINGS: [&[u8]; 3] = [b"mysqldump: [Warning]", b"Warning: ", b"In order to ensure "];

#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub(crate) enum TextError {
    Unreadable(#[from] io::Error),
    Utf16,
    LongLine,
}

impl TextError {
    pub(crate) fn message(&self) -> Message {
        match self {
            Self::Unreadable(error) => Message::new(format!("the backup is damaged or incomplete: {error}"))
                .with_hint("copy it again, or use another one"),
            Self::Utf16 => Message::new("the backup is in UTF-16, as PowerShell's > writes it, which damages its rows")
                .with_hint("use a dump that was taken with --result-file"),
            Self::LongLine => Message::new("the backup has a line of more than 1 GiB, which MySQL cannot load")
                .with_hint("check that it is the output of mysqldump"),
        }
    }
}

/// A line, or a part of a long one.
pub(crate) struct Piece<'a> {
    pub bytes: &'a [u8],
    pub starts_line: bool,
}

/// Where a [`Text`] is, and what it knows about the line ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// Before the dump's first line.
    Preamble,
    Lf,
    /// The dump's first line ends with CRLF, so something has converted them all.
    Crlf,
}

/// The text of a dump. Its lines keep their numbers.
pub(crate) struct Text<'a> {
    input: BufReader<Box<dyn Read + 'a>>,
    piece: Vec<u8>,
    /// How much of the current line has been returned.
    line_bytes: usize,
    place: Place,
}

impl<'a> Text<'a> {
    pub(crate) fn new(input: impl Read + 'a) -> Result<Self, TextError> {
        Ok(Self {
            input: BufReader::with_capacity(PIECE_BYTES, decompressed(input)?),
            piece: Vec::new(),
            line_bytes: 0,
            place: Place::Preamble,
        })
    }

    /// Returns the next piece, or `None` at the end.
    pub(crate) fn next(&mut self) -> Result<Option<Piece<'_>>, TextError> {
        self.read_piece()?;
        if self.piece.is_empty() {
            return Ok(None);
        }

        let starts_line = self.line_bytes == 0;
        self.line_bytes += self.piece.len();
        if self.line_bytes > MAX_LINE_BYTES {
            return Err(TextError::LongLine);
        }
        if self.piece.ends_with(b"\n") {
            self.line_bytes = 0;
        }

        if self.place == Place::Preamble {
            self.read_preamble()?;
        }
        if self.place == Place::Crlf && self.piece.ends_with(b"\r\n") {
            self.piece.remove(self.piece.len() - 2);
        }

        Ok(Some(Piece {
            bytes: &self.piece,
            starts_line,
        }))
    }

    /// Reads up to the end of the line, or [`PIECE_BYTES`]. It never separates the two bytes of a CRLF.
    fn read_piece(&mut self) -> io::Result<()> {
        self.piece.clear();
        let mut limited = self.input.by_ref().take(PIECE_BYTES as u64);
        limited.read_until(b'\n', &mut self.piece)?;

        if self.piece.ends_with(b"\r") && self.input.fill_buf()?.starts_with(b"\n") {
            self.input.read_until(b'\n', &mut self.piece)?;
        }
        Ok(())
    }

    /// Empties a line that precedes the dump, or else notes that the dump has begun.
    fn read_preamble(&mut self) -> Result<(), TextError> {
        if UTF16_MARKS.iter().any(|mark| self.piece.starts_with(mark)) {
            return Err(TextError::Utf16);
        }
        if self.piece.starts_with(UTF8_MARK) {
            self.piece.drain(..UTF8_MARK.len());
        }

        let is_warning = WARNINGS.iter().any(|warning| self.piece.starts_with(warning));
        if is_warning || self.piece.trim_ascii().is_empty() {
            self.piece = b"\n".to_vec();
        } else if self.piece.ends_with(b"\r\n") {
            self.place = Place::Crlf;
        } else {
            self.place = Place::Lf;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(input: impl Read) -> Result<String, TextError> {
        let mut text = Text::new(input)?;
        let mut all = Vec::new();
        while let Some(piece) = text.next()? {
            all.extend(piece.bytes);
        }
        Ok(String::from_utf8(all).unwrap())
    }

    #[test]
    fn a_saved_dump_reads_as_the_clean_one() {
        // The long line's CRLF lies across two pieces. The routine has a carriage return of its own.
        let clean = format!("-- dump\n{}\nBEGIN\r\nEND;\n", "x".repeat(PIECE_BYTES - 1));
        let converted = clean.replace('\n', "\r\n");

        assert_eq!(read(clean.as_bytes()).unwrap(), clean);
        assert_eq!(read(format!("\u{feff}{converted}").as_bytes()).unwrap(), clean);

        let warned = format!("mysqldump: [Warning] Using a password\r\nWarning: A partial dump\r\n{converted}");
        assert_eq!(read(warned.as_bytes()).unwrap(), format!("\n\n{clean}"));
    }

    #[test]
    fn zstd_may_have_a_long_window() {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(28).unwrap();
        io::Write::write_all(&mut encoder, b"-- dump\n").unwrap();
        io::Write::flush(&mut encoder).unwrap();
        assert_eq!(read(&encoder.finish().unwrap()[..]).unwrap(), "-- dump\n");
    }

    #[test]
    fn an_endless_line_and_utf16_are_refused() {
        let mut text = Text::new(io::repeat(b'-')).unwrap();
        let error = loop {
            match text.next() {
                Ok(piece) => assert!(piece.unwrap().bytes.len() <= PIECE_BYTES),
                Err(error) => break error,
            }
        };
        assert!(matches!(error, TextError::LongLine));
        assert!(matches!(read(&b"\xff\xfe-\0-\0"[..]), Err(TextError::Utf16)));
    }
}

//! Subcommand output. On a terminal, stdout uses colours and can redraw in place.

use std::io::{self, IsTerminal, Write};

use crate::os::runtime::hint;

/// Prints an error or a progress message to stderr, with each hint on its own line.
pub(crate) fn print_stderr(message: &str) {
    // A subcommand may outlive its terminal.
    let _ = writeln!(io::stderr(), "{}", hint::on_own_line(message.trim_end()));
}

/// The output mode for stdout. The default appends plain text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Screen {
    pub(crate) colours: bool,
    /// Whether each text replaces the previous one.
    in_place: bool,
}

impl Screen {
    /// Detects the mode for stdout. `watch` means that the output will be refreshed.
    pub(crate) fn of_stdout(watch: bool) -> Self {
        let no_color = std::env::var("NO_COLOR").ok();
        let term = std::env::var("TERM").ok();
        Self::of(io::stdout().is_terminal(), watch, no_color.as_deref(), term.as_deref())
    }

    /// Chooses the mode, given the variables `NO_COLOR` and `TERM`. `NO_COLOR` applies if it is set and not empty
    /// (no-color.org).
    fn of(terminal: bool, watch: bool, no_color: Option<&str>, term: Option<&str>) -> Self {
        let supports_ansi = terminal && term != Some("dumb");
        Self {
            colours: supports_ansi && no_color.is_none_or(str::is_empty),
            in_place: supports_ansi && watch,
        }
    }

    /// Writes `text` to stdout.
    ///
    /// # Errors
    /// The write fails, usually because the pipe is closed.
    pub(crate) fn show(self, text: &str) -> io::Result<()> {
        let mut stdout = io::stdout().lock();
        stdout.write_all(self.frame(text).as_bytes())?;
        stdout.flush()
    }

    /// Returns `text` with the escape sequences that redraw it in place, if this mode does so. They overwrite each line
    /// and clear the rest, because clearing the screen first would flicker.
    fn frame(self, text: &str) -> String {
        const CURSOR_HOME: &str = "\x1b[H";
        const CLEAR_REST_OF_LINE: &str = "\x1b[K";
        const CLEAR_REST_OF_SCREEN: &str = "\x1b[J";

        if !self.in_place {
            return text.to_owned();
        }

        let lines = text.replace('\n', &format!("{CLEAR_REST_OF_LINE}\n"));
        format!("{CURSOR_HOME}{lines}{CLEAR_REST_OF_SCREEN}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_need_a_terminal_and_respect_no_color() {
        let colours = |terminal, no_color, term| Screen::of(terminal, false, no_color, term).colours;
        assert!(colours(true, None, Some("xterm")) && colours(true, Some(""), None));
        assert!(!colours(true, Some("1"), Some("xterm")), "NO_COLOR");
        assert!(!colours(true, None, Some("dumb")) && !colours(false, None, Some("xterm")));
    }

    #[test]
    fn watch_redraws_in_place() {
        assert_eq!(
            Screen::of(true, true, Some("1"), None).frame("a\nb\n"),
            "\x1b[Ha\x1b[K\nb\x1b[K\n\x1b[J"
        );
        assert_eq!(
            Screen::of(false, true, None, None).frame("a\n"),
            "a\n",
            "output to a file is appended"
        );
    }
}

//! Subcommand output. On a terminal, stdout uses colours and can redraw in place.

use std::io::{self, IsTerminal, Write};

use crate::os::runtime::hint;

/// Prints an error or a progress message to stderr, with each hint on its own line.
pub(crate) fn print_stderr(message: &str) {
    eprintln!("{}", hint::on_own_line(message.trim_end()));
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
        let variable = |name| std::env::var(name).ok();
        Self::of(
            io::stdout().is_terminal(),
            watch,
            variable("NO_COLOR").as_deref(),
            variable("TERM").as_deref(),
        )
    }

    /// `NO_COLOR` applies if it is set and not empty (no-color.org).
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

    /// Redraws by overwriting each line and clearing the rest. Clearing the screen first would flicker.
    fn frame(self, text: &str) -> String {
        if self.in_place {
            format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\n"))
        } else {
            text.to_owned()
        }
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

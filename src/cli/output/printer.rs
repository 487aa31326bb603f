//! Prints a subcommand's progress and result, as text or JSON.

use std::cell::{Cell, RefCell};
use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::screen::{Screen, print_stderr};
use crate::operations::Reporter;
use crate::os::runtime::exit::Exit;
use crate::os::runtime::hint;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::RejoinRecord;

/// How often progress is printed if stderr is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The most characters in a progress line on a terminal.
const PROGRESS_WIDTH: usize = 79;
/// The number of characters between the brackets of a progress bar.
const BAR_WIDTH: usize = 40;
/// Moves a terminal's cursor to the start of the line, and erases the line.
const CLEAR_LINE: &str = "\r\x1b[K";

/// Prints results to stdout, and steps too except with `--json`. All else goes to stderr.
pub(crate) struct Printer {
    json: bool,
    rejoin: RefCell<ProgressDisplay>,
    /// When a progress report was last shown, or the first one was made.
    progress_at: Cell<Option<Instant>>,
}

impl Printer {
    pub(crate) fn new(json: bool) -> Self {
        Self {
            json,
            rejoin: RefCell::default(),
            progress_at: Cell::default(),
        }
    }

    /// Prints `value` with `--json` and otherwise `text`, and returns `exit`.
    pub(crate) fn show(&self, value: &impl Serialize, text: &str, exit: Exit) -> ExitCode {
        let output = if self.json {
            to_json(value)
        } else {
            hint::on_own_line(text)
        };

        // Ignore a closed pipe (`| head`).
        let _ = Screen::default().show(&output);
        exit.into()
    }

    /// Prints a success that has only a text.
    pub(crate) fn done(&self, text: &str) -> ExitCode {
        self.show(&serde_json::json!({ "done": text.trim_end() }), text, Exit::Done)
    }
}

/// Returns `value` as indented JSON. If that fails, prints the error and returns an empty string.
pub(crate) fn to_json(value: &impl Serialize) -> String {
    match serde_json::to_string_pretty(value) {
        Ok(json) => json + "\n",
        Err(error) => {
            print_stderr(&format!("cannot serialize the result as JSON: {error}"));
            String::new()
        }
    }
}

impl Reporter for Printer {
    fn step(&self, text: &str) {
        if !self.json {
            let _ = Screen::default().show(text);
        }
    }

    fn note(&self, text: &str) {
        // Erase the progress line, so that the note does not continue it.
        if self.progress_at.get().is_some() {
            self.progress("");
        }
        print_stderr(text);
    }

    /// Rewrites one line on a terminal, and otherwise prints a line every 10 s.
    fn progress(&self, text: &str) {
        let now = Instant::now();
        let last_shown = self.progress_at.get().unwrap_or(now);
        let is_due = !text.is_empty() && now - last_shown >= PROGRESS_INTERVAL;
        if is_due || self.progress_at.get().is_none() {
            self.progress_at.set(Some(now));
        }

        let mut stderr = std::io::stderr();
        if stderr.is_terminal() {
            let line = text.replace(char::is_control, " ");
            let _ = write!(stderr, "{CLEAR_LINE}{line:.PROGRESS_WIDTH$}");
        } else if is_due {
            print_stderr(text);
        }
    }

    fn rejoin(&self, record: Option<&RejoinRecord>) {
        match record {
            Some(record) => self.rejoin.borrow_mut().show(record),
            None => self.rejoin.take().end(),
        }
    }
}

/// Shows the progress of a rejoin on stderr.
#[derive(Default)]
struct ProgressDisplay {
    /// Whether the terminal's current line holds a progress bar.
    is_bar_shown: bool,
    /// The last message that was printed, without its digits.
    last_text: String,
}

impl ProgressDisplay {
    /// Shows a progress bar on a terminal. Otherwise prints a line when more than the numbers change.
    fn show(&mut self, record: &RejoinRecord) {
        let mut stderr = std::io::stderr();
        if stderr.is_terminal()
            && let Some(bytes) = record.bytes
            && let Some(total) = record.of
            && total > 0
        {
            let _ = write!(stderr, "{CLEAR_LINE}{}", bar(bytes, total));
            self.is_bar_shown = true;
            return;
        }

        if let Some(line) = self.changed_line(&record.detail) {
            self.end();
            print_stderr(&line);
        }
    }

    /// Returns `detail` as a line if more than its digits changed. It is not truncated, since hints come last.
    fn changed_line(&mut self, detail: &Message) -> Option<String> {
        let without_digits: String = detail.to_string().chars().filter(|c| !c.is_ascii_digit()).collect();
        if without_digits == self.last_text {
            return None;
        }
        self.last_text = without_digits;

        let line = detail.clone().map_text(|progress| format!("{progress} ..."));
        Some(line.to_string().replace('\n', " "))
    }

    /// Ends the progress bar's line.
    fn end(&mut self) {
        if self.is_bar_shown {
            self.is_bar_shown = false;
            print_stderr("");
        }
    }
}

/// Renders the progress bar. `total` is the estimated total and must not be 0.
fn bar(bytes: u64, total: u64) -> String {
    const MB: u64 = 1_000_000;

    let filled_width = bytes.min(total) * BAR_WIDTH as u64 / total;
    let filled = "#".repeat(filled_width as usize);
    format!("[{filled:<BAR_WIDTH$}] {} of {} MB", bytes / MB, total / MB)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_bar_is_proportional() {
        const GB: u64 = 1_000_000_000;
        for (bytes, done, megabytes) in [
            (0, 0, "0"),
            (GB / 2, 10, "500"),
            (2 * GB, 40, "2000"),
            (3 * GB, 40, "3000"),
        ] {
            let expected = format!("[{}{}] {megabytes} of 2000 MB", "#".repeat(done), " ".repeat(40 - done));
            assert_eq!(bar(bytes, 2 * GB), expected);
        }
    }

    #[test]
    fn progress_prints_a_line_when_more_than_the_numbers_change() {
        let mut display = ProgressDisplay::default();
        let cloning = |mb: u32| Message::new(format!("cloning from db3 ({mb} MB)"));
        assert_eq!(
            display.changed_line(&cloning(7)).as_deref(),
            Some("cloning from db3 (7 MB) ...")
        );
        assert_eq!(display.changed_line(&cloning(1_024)), None);
        let exited = Message::new("cloning from db3: mysqld exited after the clone").with_hint("systemctl start mysql");
        assert_eq!(
            display.changed_line(&exited),
            Some(exited.to_string().replace("; hint: ", " ...; hint: "))
        );
        assert_eq!(display.changed_line(&exited), None);
        assert!(display.changed_line(&"replicating from db1".into()).is_some());
    }
}

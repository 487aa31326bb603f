//! The demo's output: log lines and, on a terminal, a live table below them.

use std::fmt::Write as _;
use std::io::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// Where the demo prints. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Screen(Arc<Inner>);

struct Inner {
    started: Instant,
    terminal: bool,
    table: Mutex<Table>,
}

/// The table at the bottom of a terminal.
#[derive(Default)]
struct Table {
    lines: Vec<String>,
    /// The number of lines currently on screen.
    drawn: usize,
}

impl Table {
    /// Returns the escape sequence that erases the table.
    fn erase(&mut self) -> String {
        match std::mem::take(&mut self.drawn) {
            0 => String::new(),
            lines => format!("\x1b[{lines}F\x1b[J"),
        }
    }

    /// Renders the table with wrapping disabled, because a wrapped line would break the line count.
    fn put(&mut self) -> String {
        self.drawn = self.lines.len();
        match self.drawn {
            0 => String::new(),
            _ => format!("\x1b[?7l{}\n\x1b[?7h", self.lines.join("\n")),
        }
    }
}

impl Screen {
    /// `terminal`: whether a table can be drawn.
    pub(crate) fn new(terminal: bool) -> Self {
        Self(Arc::new(Inner {
            started: Instant::now(),
            terminal,
            table: Mutex::default(),
        }))
    }

    /// Whether there is a live table.
    pub(crate) fn is_terminal(&self) -> bool {
        self.0.terminal
    }

    /// Prints an event with the elapsed time.
    pub(crate) fn say(&self, text: &str) {
        self.print(&format!("{:6.1} s  {text}\n", self.0.started.elapsed().as_secs_f64()));
    }

    /// Prints complete lines above the table.
    pub(crate) fn print(&self, text: &str) {
        let mut table = self.table();
        let (erase, put) = (table.erase(), table.put());
        emit(&format!("{erase}{text}{put}"));
    }

    /// Replaces the table.
    pub(crate) fn draw(&self, lines: Vec<String>) {
        if !self.0.terminal {
            return;
        }
        let mut table = self.table();
        let mut text = table.erase();
        table.lines = lines;
        let _ = write!(text, "{}", table.put());
        emit(&text);
    }

    /// Leaves the table on the screen as it is, and forgets it.
    pub(crate) fn leave_table(&self) {
        *self.table() = Table::default();
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Writes everything at once, so that no partial table is shown. Ignores errors, so that cleanup still runs if stdout
/// is closed.
fn emit(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

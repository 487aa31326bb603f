//! The demo's output: log lines and, on a terminal, a live table below them.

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
    fn render(&mut self) -> String {
        const DISABLE_WRAPPING: &str = "\x1b[?7l";
        const ENABLE_WRAPPING: &str = "\x1b[?7h";

        self.drawn = self.lines.len();
        if self.lines.is_empty() {
            return String::new();
        }
        format!("{DISABLE_WRAPPING}{}\n{ENABLE_WRAPPING}", self.lines.join("\n"))
    }
}

impl Screen {
    /// Creates the screen. The live table is drawn only if the output is a `terminal`.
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
        let erase = table.erase();
        let redraw = table.render();
        emit(&format!("{erase}{text}{redraw}"));
    }

    /// Replaces the table.
    pub(crate) fn draw(&self, lines: Vec<String>) {
        if !self.0.terminal {
            return;
        }
        let mut table = self.table();
        let erase = table.erase();
        table.lines = lines;
        let redraw = table.render();
        emit(&format!("{erase}{redraw}"));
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

//! Sizes the ranges of a table's key, so that reading one takes a given time.

use std::time::Duration;

use super::column::Column;
use super::table::Table;

/// The most rows in a range.
pub(crate) const MAX_ROWS: u64 = 1_000_000;

/// The fewest rows in a range.
const MIN_ROWS: u64 = 1000;

/// The same for a table whose rows may have megabytes.
const MIN_LARGE_ROWS: u64 = 8;

/// The largest factor by which the size changes in one step.
const MAX_GROWTH: f64 = 4.0;

/// A range takes at least as long as this many trivial statements, up to [`MAX_TIME`].
const OTHER_STATEMENTS: u32 = 20;
const MAX_TIME: Duration = Duration::from_millis(200);

/// How many rows the next range should have.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RangeSize {
    pub rows: u64,
    min_rows: u64,
    time: Duration,
}

impl RangeSize {
    /// Starts with the smallest size. Each range should take `time`.
    pub(crate) fn new(table: &Table, time: Duration) -> Self {
        let has_large_rows = table.columns.iter().any(Column::may_be_large);
        let min_rows = if has_large_rows { MIN_LARGE_ROWS } else { MIN_ROWS };
        Self {
            rows: min_rows,
            min_rows,
            time,
        }
    }

    /// Adapts the size, given that reading `rows` took `elapsed`, and that a trivial statement takes `latency`.
    pub(crate) fn adjust(&mut self, rows: u64, elapsed: Duration, latency: Duration) {
        // Each range needs several other statements, which would be most of the work on a busy or distant server.
        let time = self.time.max((latency * OTHER_STATEMENTS).min(MAX_TIME));
        let factor = time
            .div_duration_f64(elapsed.saturating_sub(latency))
            .clamp(1.0 / MAX_GROWTH, MAX_GROWTH);
        let scaled_rows = (rows as f64 * factor) as u64;
        self.rows = scaled_rows.clamp(self.min_rows, MAX_ROWS);
    }

    /// Goes back to the smallest size.
    pub(crate) fn reset(&mut self) {
        self.rows = self.min_rows;
    }
}

//! Writes to a terminal or a pipe.

pub(super) mod progress;
pub(super) mod screen;
pub(super) mod wrap;

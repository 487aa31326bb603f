//! Writes to a terminal or a pipe.

pub(super) mod printer;
pub(super) mod screen;
pub(super) mod wrap;

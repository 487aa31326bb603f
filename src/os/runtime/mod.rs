//! This process: its exit code, messages, limits and memory.

pub(crate) mod exit;
pub(crate) mod hint;
pub mod limits;
pub(crate) mod memory;
pub(crate) mod queue;

//! Recovering a failed or diverged server: restart, rewind and clone.

pub(super) mod clone;
pub(crate) mod divergence;
pub(super) mod errant;
pub(crate) mod preconditions;
pub mod restart;
pub mod rewind;
pub mod successor;

//! Recovering a failed or diverged server: restart, rewind and clone.

pub(super) mod clone;
pub mod divergence;
pub(super) mod errant;
pub mod gate;
pub mod layout;
pub mod preconditions;
pub(crate) mod restart;
pub mod rewind;
pub mod successor;

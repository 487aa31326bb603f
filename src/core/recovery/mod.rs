//! Recovering a failed or diverged server: restart and clone. See also [`super::rewind`].

pub(super) mod clone;
pub(crate) mod divergence;
pub(super) mod errant;
pub(crate) mod preconditions;
pub mod restart;

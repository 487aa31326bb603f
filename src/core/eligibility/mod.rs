//! Which servers may vote and be promoted. To add a rule, see [`problems`].

pub mod candidates;
pub mod filters;
pub mod no_ops;
pub mod problems;
pub(crate) mod rehearsals;
pub(crate) mod requirements;

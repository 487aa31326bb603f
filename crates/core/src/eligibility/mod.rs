//! Which servers may vote and be promoted, and whether a promotion is allowed now. To add a rule, see [`problems`].

pub mod candidates;
pub mod filters;
pub mod no_ops;
pub mod non_sync;
pub mod policy;
pub mod problems;
mod progress;
pub(crate) mod ranking;
pub(crate) mod rehearsals;
pub mod requirements;
pub(crate) mod skips;
pub(crate) mod stalls;
pub mod upstream_replicas;

//! Fences the local server: within a time budget, or before a clean shutdown.

pub(crate) mod containment;
pub mod fence;
pub(crate) mod stop;

//! Fences the local server: within a time budget, or before a clean shutdown.

pub mod fence;
pub(crate) mod stop;

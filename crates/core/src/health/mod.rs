//! The failure detector.

pub mod detector;
pub(crate) mod freshness;
pub mod write_progress;

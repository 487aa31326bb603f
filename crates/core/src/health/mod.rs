//! The failure detector.

pub mod detector;
pub(crate) mod freshness;
pub(crate) mod renewals;
pub mod write_progress;

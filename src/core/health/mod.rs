//! The failure detector.

pub mod detector;
pub mod write_progress;

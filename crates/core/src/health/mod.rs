//! What the probes show about the local server.

pub mod ack_monitor;
pub mod detector;
pub(crate) mod freshness;
pub mod write_progress;

//! What the agent tells operators: logs, HTTP answers and metrics.

pub mod bypasses;
pub(crate) mod decision_log;
pub(crate) mod http;
pub(crate) mod log;
pub mod role_changes;

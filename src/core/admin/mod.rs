//! What operators request: the decisions behind `bootstrap`, `promote`, `maintenance`, `leave` and `remove`.

pub mod bootstrap;
pub mod maintenance;
pub(crate) mod membership;
pub(crate) mod promote;

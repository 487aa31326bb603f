//! What operators request: the decisions behind `bootstrap`, `degrade`, a restore, `promote`, `maintenance`, `leave`
//! and `remove`.

pub mod bootstrap;
pub mod degrade;
pub mod maintenance;
pub mod membership;
pub mod promote;
pub mod restore;

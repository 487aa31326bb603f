//! The roles that the controller dispatches to. Each `step` function lists its rules in order.

pub mod adoption;
pub mod election;
pub mod primary;
pub(super) mod rebuilding;
pub mod replica;
pub(super) mod resume;

//! The roles that the controller dispatches to. Each `step` function lists its rules in order.

pub(crate) mod adoption;
pub(crate) mod election;
pub(crate) mod primary;
pub(super) mod rebuilding;
pub(crate) mod replica;
pub(super) mod resume;

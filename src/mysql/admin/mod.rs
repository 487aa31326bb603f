//! The agent's accounts and privileges, the checks before a clone, and the statements of `init`, `rotate` and `leave`.

pub(crate) mod clone_checks;
pub mod clone_layout;
pub mod grants;
pub(crate) mod leave;
pub(crate) mod provision;
pub(crate) mod restored;
pub(crate) mod rotation;
pub(crate) mod standby;
pub(crate) mod tables;

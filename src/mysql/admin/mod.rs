//! The agent's accounts and privileges, and the statements of `init`, `rotate` and `leave`.

pub mod grants;
pub(crate) mod leave;
pub(crate) mod provision;
pub(crate) mod restored;
pub(crate) mod rotation;
pub(crate) mod standby;

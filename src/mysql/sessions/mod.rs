//! Finds, waits for and ends the sessions on a server.

pub mod blockers;
pub(crate) mod drain;
pub(super) mod dump_threads;
pub(crate) mod limits;
pub(super) mod lock_waits;
pub(super) mod spared;
pub(crate) mod unlogged;
pub(super) mod xa;

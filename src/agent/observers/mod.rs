//! Tasks that observe the local server and its peers, and publish what they see in [`super::shared`].

pub(crate) mod addresses;
pub(crate) mod disk_space;
pub mod diverged;
mod errant_binlogs;
pub(crate) mod last_seen;
pub(crate) mod lifecycle;
mod log_index;
pub(crate) mod no_ops;
pub(crate) mod rehearsal;
pub(crate) mod remote;
mod shutdown_log;
pub(crate) mod suspicions;
pub(crate) mod watcher;

//! Runs commands and hooks as child processes.

pub(crate) mod command;
pub(crate) mod hook;

//! The host: its clocks, the mysqld process, the agent's own files.
//!
//! What lives here: [`clock`] (moments, wall time, boot and instance ids), [`process`] (the mysqld behind a socket:
//! found, watched, killed), [`state_dir`] (what outlives a restart, one `run` at a time), [`datadir`] and [`rewind`] (a stopped
//! mysqld's files, and what is kept for `prestart`), [`diverged`] (copies of what only this server holds), [`decrypted`] (encrypted files, read through their server), [`lease_file`] (the lease as the guard
//! sees it), [`presence`] (whether agent and guard live, and what the guard says), [`private`] (whether others could write in their place), [`notify`] (what systemd is told), [`queue`] (words for who may not listen), [`beside`] (work on
//! files for those who may not wait), [`command`] (programs that we run), [`hook`] (those that the operator has named for an event), [`systemctl`] (mysqld's unit). What may not: decisions, MySQL's protocol, ZooKeeper. System calls go through `rustix`;
//! [`memory`] (what stays in it) has the only unsafe code of the program.

pub mod beside;
pub mod clock;
pub mod command;
pub mod datadir;
pub mod decrypted;
pub mod diverged;
pub mod hint;
pub mod hook;
pub mod killed;
pub mod lease_file;
pub mod limits;
pub mod memory;
pub mod notify;
pub mod presence;
pub mod private;
pub mod process;
pub mod queue;
pub mod rewind;
pub mod shutdown;
pub mod state_dir;
pub mod systemctl;
mod untrusted;

//! Access to the local host.
//!
//! - Time: [`clock`].
//! - mysqld: [`process`] finds, watches and kills it. [`socket`] verifies its socket. [`systemctl`] controls its unit.
//! - Binlog files: [`datadir`], [`decrypted`], [`crate::rewind::archive`] and [`diverged`].
//! - Files that are written in place: [`lease_file`] and [`presence`]. [`private`] checks permissions.
//! - Non-blocking I/O: [`background_io`] for files, [`queue`] for messages, [`notify`] for systemd.
//!   [`directory`] reports changes to files.
//! - Child processes: [`command`] and [`hook`].
//! - This process: its [`exit`] code.
//!
//! This module makes no decisions and connects to neither MySQL nor ZooKeeper. System calls go through `rustix`.
//! [`memory`] contains the program's only unsafe code.

pub(crate) mod background_io;
mod checksum;
pub mod clock;
pub(crate) mod command;
pub mod datadir;
pub mod decrypted;
pub(crate) mod directory;
pub(crate) mod diverged;
pub(crate) mod exit;
pub(crate) mod hint;
pub(crate) mod hook;
pub mod lease_file;
pub mod limits;
pub(crate) mod memory;
pub(crate) mod notify;
pub mod presence;
pub(crate) mod private;
pub mod process;
pub(crate) mod queue;
pub mod shutdown;
pub(crate) mod socket;
pub(crate) mod systemctl;
mod untrusted;

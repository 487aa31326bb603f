//! Access to the local host.
//!
//! - Time: [`clock`].
//! - mysqld: [`process`] finds, watches and kills it. [`systemctl`] controls its unit.
//! - Binlog files: [`datadir`], [`decrypted`], [`rewind`] and [`diverged`].
//! - Files that are written in place: [`lease_file`] and [`presence`]. [`private`] checks permissions.
//! - Non-blocking I/O: [`background_io`] for files, [`queue`] for messages, [`notify`] for systemd.
//! - Child processes: [`command`] and [`hook`].
//! - This process: its [`exit`] code.
//!
//! This module makes no decisions and connects to neither MySQL nor ZooKeeper. System calls go through `rustix`.
//! [`memory`] contains the program's only unsafe code.

pub mod background_io;
mod checksum;
pub mod clock;
pub mod command;
pub mod datadir;
pub mod decrypted;
pub mod diverged;
pub mod exit;
pub mod hint;
pub mod hook;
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
pub mod systemctl;
mod untrusted;

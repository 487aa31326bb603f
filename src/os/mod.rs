//! The operating system: clock, files, processes and systemd.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`clock`] | time, the boot id and instance ids |
//! | [`runtime`] | this process |
//! | [`files`] | the lease file, liveness locks and permissions |
//! | [`mysqld`] | its process, socket and data directory |
//! | [`diverged`] | saved copies of errant transactions |
//! | `procfs` | what `/proc` says about other processes |
//! | [`programs`] | commands and hooks |
//! | [`systemd`] | notifications and `systemctl` |
//!
//! This module makes no decisions and connects to neither MySQL nor ZooKeeper. System calls go through `rustix`.
//! [`runtime::memory`] contains the program's only unsafe code.

pub mod clock;
pub mod diverged;
pub mod files;
pub mod mysqld;
mod procfs;
pub(crate) mod programs;
pub mod runtime;
pub(crate) mod systemd;

//! mysqld as the operating system sees it: its process, socket and data directory.

pub mod datadir;
pub mod process;
pub mod shutdown;
pub(crate) mod socket;
mod untrusted;

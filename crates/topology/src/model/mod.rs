//! The data that agents and clients share. It uses no clock, I/O, async or logging.

pub mod format;
pub mod gtid;
pub mod gtid_base;
pub mod lifecycle;
pub mod link;
pub mod message;
pub mod path;
pub mod reason;
pub mod records;
pub mod snapshot;
pub mod time;
pub mod unknown;
pub mod unverified;

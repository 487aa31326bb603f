//! What mysql-ha-agent shares with its clients: the records in ZooKeeper, and the session that watches them.
//!
//! Applications use `mysql-ha-client`. This crate's Rust API may change in any release, but the JSON form of
//! [`model::records`] is stable. Nothing here decides a role or writes a node.

pub mod model;
#[cfg(feature = "session")]
pub mod tls;
#[cfg(feature = "session")]
#[doc(hidden)]
pub mod zookeeper;

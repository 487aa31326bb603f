//! The agent's side of ZooKeeper. It builds on [`mysql_ha_topology::zookeeper`], whose rules apply here too.
//!
//! It covers the watched snapshot ([`viewer`]), transactions ([`writer`]), the lease ([`lease_keeper`]), agent
//! registration ([`registration`]) and history and incidents ([`archive`]). Decisions belong in the core.

mod acl;
mod acl_repair;
pub mod archive;
mod contents;
mod encoding;
pub(crate) mod fleet;
pub mod lease_keeper;
pub mod registration;
mod removal;
#[cfg(test)]
mod stored_tests;
pub mod viewer;
pub mod writer;

pub use mysql_ha_topology::zookeeper::{Clock, session, tree};

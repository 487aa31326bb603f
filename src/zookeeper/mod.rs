//! The ZooKeeper adapter, and the only user of the client crate.
//!
//! It covers the [`session`], node paths and encoding ([`tree`]), the watched snapshot ([`viewer`]), transactions
//! ([`writer`]), the lease ([`lease_keeper`]), agent registration ([`registration`]) and history and incidents
//! ([`archive`]). Decisions belong in the core. This module also builds without the `agent` feature, so the clock is
//! passed in.
//!
//! Three rules apply throughout:
//!
//! - Every call has a timeout, because the crate queues calls indefinitely while disconnected.
//! - A write without a response is *unknown*, never failed.
//! - Every read-back follows a `sync`, because a different server may answer it.

mod acl;
mod acl_repair;
pub mod archive;
mod contents;
mod engine;
#[cfg(feature = "agent")]
pub(crate) mod fleet;
pub mod lease_keeper;
mod reads;
pub mod registration;
mod removal;
pub mod session;
pub mod tree;
pub mod viewer;
pub mod writer;

/// Reads the clock that all decisions use ([`crate::model::time`]).
pub type Clock = fn() -> crate::model::time::Moment;

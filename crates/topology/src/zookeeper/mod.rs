//! Reads a cluster's nodes: the [`session`], node paths and parsing ([`tree`]), and the watched snapshot ([`viewer`]).
//!
//! Three rules apply here and to the agent's writes:
//!
//! - Every call has a timeout, because `zookeeper-client` queues calls indefinitely while disconnected.
//! - A write without a response is *unknown*, never failed.
//! - Every read-back follows a `sync`, because a different server may answer it.

mod engine;
pub mod published;
pub mod reads;
pub mod session;
pub mod tree;
pub mod viewer;

/// Reads the clock that all decisions use ([`crate::model::time`]).
pub type Clock = fn() -> crate::model::time::Moment;

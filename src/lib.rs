//! A failover agent for MySQL replica sets.
//!
//! Applications use the crate `mysql-ha-client`. The hidden modules are public only for the binary and its tests, and
//! may change in any release. `docs/architecture.md` describes them.

// The hidden modules are read with `--document-private-items`.
#![allow(rustdoc::private_intra_doc_links)]

#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod agent;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod binlog;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod config;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod core;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod guard;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod host;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod http;
#[cfg(feature = "agent")]
mod local;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod model;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod mysql;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod rewind;
#[cfg(feature = "agent")]
mod route;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod store;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod zookeeper;

/// The client library, under the path that it had before it became a crate.
pub use mysql_ha_client as datasource;

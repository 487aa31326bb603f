//! A failover agent for MySQL replica sets.
//!
//! Applications use the crate `mysql-ha-client`. The hidden modules are public only for the binary and its tests, and
//! may change in any release. `docs/architecture.md` describes them.

// The hidden modules are read with `--document-private-items`.
#![allow(rustdoc::private_intra_doc_links)]

#[doc(hidden)]
pub mod agent;
#[doc(hidden)]
pub mod binlog;
mod check;
#[doc(hidden)]
pub mod cli;
#[doc(hidden)]
pub mod config;
mod container;
#[doc(hidden)]
pub mod guard;
#[doc(hidden)]
pub mod http;
mod init;
mod input;
mod local_server;
#[doc(hidden)]
pub mod mysql;
mod operations;
#[doc(hidden)]
pub mod os;
mod restore;
#[doc(hidden)]
pub mod rewind;
mod rotate;
mod route;
#[doc(hidden)]
pub mod store;
mod verify;
#[doc(hidden)]
pub mod zookeeper;

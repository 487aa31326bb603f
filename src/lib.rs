//! A failover agent for MySQL replica sets, and the client library that follows its topology.
//!
//! Applications use [`datasource`]. Build it alone with `default-features = false, features = ["datasource"]`.
//!
//! The hidden modules are public only for the binary and its tests, and may change in any release.
//! `docs/architecture.md` describes them.

// The hidden modules are read with `--document-private-items`. `datasource` enables this lint again.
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
#[cfg_attr(not(feature = "agent"), allow(dead_code))]
#[doc(hidden)]
pub mod core;
#[cfg(feature = "datasource")]
#[warn(rustdoc::private_intra_doc_links)]
pub mod datasource;
#[cfg(feature = "datasource")]
mod driver;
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
#[doc(hidden)]
pub mod model;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod mysql;
#[cfg(feature = "agent")]
mod router;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod store;
#[cfg(feature = "agent")]
#[doc(hidden)]
pub mod zookeeper;

// Compiles the guide's Rust example. Every other code block on that page must name its language.
#[cfg(all(doctest, feature = "datasource"))]
#[doc = include_str!("../docs/applications.md")]
pub struct ApplicationsGuide;

//! mysql-ha-agent: a failover agent for MySQL replica sets.
//!
//! | module | holds | may use |
//! | --- | --- | --- |
//! | [`core`] | every decision, pure | std, serde derives |
//! | [`binlog`] | binary log files, read from their bytes | core types |
//! | [`zookeeper`] | the tree, the only user of the ZooKeeper client crate | core types, tls |
//! | [`mysql`] | probes and control, the only user of the MySQL client crate | core types, tls |
//! | `driver` | turns panics of the MySQL client crate into errors | nothing |
//! | [`tls`] | certificate files, and failed handshakes in words | nothing |
//! | [`datasource`] | the client side: connections that follow `topology` | core, tls, zookeeper |
//! | [`config`] | the file as typed → the validated configuration | core |
//! | [`agent`] | observe → step → execute → publish | all of these |
//! | [`guard`] | the third party on the host that fences when the lease ends | config, mysql, host, parts of agent |
//! | [`router`] | leads applications to the right server | config, datasource, host, http |
//! | [`cli`] | verbs, rendering, exit codes | agent, config |
//! | [`host`] | the host: clock, process, systemd, state directory | core types |
//! | [`http`] | pure path and status → answer, the metrics' text, the sockets | core |

#[cfg(feature = "agent")]
pub mod agent;
#[cfg(feature = "agent")]
pub mod binlog;
#[cfg(feature = "agent")]
pub mod cli;
#[cfg(feature = "agent")]
pub mod config;
pub mod core;
#[cfg(feature = "datasource")]
pub mod datasource;
#[cfg(feature = "datasource")]
mod driver;
#[cfg(feature = "agent")]
pub mod guard;
#[cfg(feature = "agent")]
pub mod host;
#[cfg(feature = "agent")]
pub mod http;
#[cfg(feature = "agent")]
pub mod mysql;
#[cfg(feature = "agent")]
pub mod router;
#[cfg(feature = "datasource")]
pub mod tls;
#[cfg(feature = "datasource")]
pub mod zookeeper;

// Compiles the guide's Rust example. Every other code block on that page must name its language.
#[cfg(all(doctest, feature = "datasource"))]
#[doc = include_str!("../docs/applications.md")]
pub struct ApplicationsGuide;

//! mysql-ha-agent: a failover agent for MySQL replica sets.
//!
//! | Module | Purpose | May use |
//! | --- | --- | --- |
//! | [`core`] | all decisions, without I/O | std, serde derives |
//! | [`binlog`] | binlog file parser | core types |
//! | [`zookeeper`] | cluster state; the only user of the ZooKeeper client crate | core types, tls |
//! | [`mysql`] | probes and controls MySQL servers | core types, tls |
//! | `driver` | turns panics of the MySQL client crate into errors | nothing |
//! | [`tls`] | certificate loading and handshake diagnostics | nothing |
//! | [`datasource`] | client library: connections that track `topology` | core, tls, zookeeper |
//! | [`config`] | configuration parsing and validation | core |
//! | [`local`] | the configured local server: accounts, process, directories | config, mysql, host |
//! | [`agent`] | control loop: observe, decide, execute, publish | all of these |
//! | [`guard`] | separate process that fences when the lease expires | config, local, mysql, host |
//! | [`router`] | routes application connections | config, datasource, host, http |
//! | [`cli`] | subcommands and their output | agent, config |
//! | [`host`] | clocks, processes, systemd, the lease file | core types |
//! | [`store`] | state files | core types, config, host |
//! | [`http`] | health checks, status and metrics | core |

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
pub mod local;
pub mod model;
#[cfg(feature = "agent")]
pub mod mysql;
#[cfg(feature = "agent")]
pub mod router;
#[cfg(feature = "agent")]
pub mod store;
#[cfg(feature = "datasource")]
pub mod tls;
#[cfg(feature = "datasource")]
pub mod zookeeper;

// Compiles the guide's Rust example. Every other code block on that page must name its language.
#[cfg(all(doctest, feature = "datasource"))]
#[doc = include_str!("../docs/applications.md")]
pub struct ApplicationsGuide;

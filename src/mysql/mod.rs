//! Reads and controls MySQL servers.
//!
//! Each directory uses only those above it.
//!
//! | Directory | Purpose |
//! | --- | --- |
//! | [`connection`] | connections with timeouts, errors, common queries and version differences |
//! | [`sessions`] | blocking sessions, open transactions and connected replicas |
//! | `replication` | the managed channel, semi-sync and the heartbeat table |
//! | `peer` | reaches, identifies, asks and fences other servers |
//! | [`facts`] | reads a server's state |
//! | [`admin`] | privileges, the checks before a clone, `init`, `rotate` and `leave` |
//! | `checksum` | digests of rows, definitions and accounts for `verify` and `restore` |
//! | [`fencing`] | makes the local server unable to commit |
//! | [`actions`] | executes the controller's actions |
//! | `dump` | reads and loads the output of `mysqldump` |
//! | `restore` | reads other members' logs, and erases and replays the local server |
//! | [`probe`] | health probes, the heartbeat, rehearsals and the certificate |
//!
//! This module makes no decisions (see [`mysql_ha_core`]) and does not access ZooKeeper. It does not expose the MySQL
//! client crate's types. It uses [`crate::os`] for the clock, state files and killing mysqld.

pub mod actions;
pub mod admin;
pub(crate) mod checksum;
pub mod connection;
pub(crate) mod dump;
pub mod facts;
pub mod fencing;
pub(crate) mod peer;
pub mod probe;
mod replication;
pub(crate) mod restore;
pub mod sessions;

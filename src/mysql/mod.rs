//! Reads and controls MySQL servers.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`connect`], [`error`] | connections with timeouts; error classification |
//! | [`dialect`] | version differences and unsupported servers |
//! | [`facts`], [`executed`] | read a server's state, or only its GTIDs |
//! | [`probe`] | health probes and the heartbeat |
//! | `job`, `activity` | statements that outlast a probe; what a slow server is doing |
//! | [`blockers`], `lock_waits` | find blocking sessions; end the waits that prolong a failover |
//! | [`control`], `outcome`, `peer` | what all actions share: connections, results, logins to other members |
//! | `actions` | executes actions, with [`follow`], [`open`], [`close`], [`events`] and `heartbeats` |
//! | [`accounts`] | evicts and readmits members |
//! | [`clone`] | CLONE |
//! | `binlog` | binlog rotation |
//! | `channel`, [`channel_options`] | finds the managed channel; carries its options over |
//! | `relay_log` | recovers from damaged relay logs |
//! | [`setup`] | reads settings that do not move with the primary role |
//! | `delay` | removes `SOURCE_DELAY` for an election |
//! | [`flushing`] | relaxes log flushing while an election leader catches up |
//! | `dump_threads` | lists connected replicas and whether they use semi-sync |
//! | [`no_ops`] | reads and reconciles errant transactions that change no data |
//! | [`grants`] | the agent's privileges |
//! | [`provision`] | inspects a server and creates the accounts, for `init` |
//! | [`rotation`] | changes passwords and certificates, for `rotate` |
//! | [`leave`] | reverts the agent's settings |
//! | `drain`, `xa` | wait for open transactions in a switchover |
//! | `semisync`, `plugins` | both sides of semi-synchronous replication; loading their plugins |
//! | [`fence`], `spared` | fencing, and the clients that it leaves connected |
//! | [`stop`] | fencing before a shutdown |
//!
//! This module makes no decisions (see [`crate::core`]) and does not access ZooKeeper. It does not expose the MySQL
//! client crate's types. It uses [`crate::host`] for the clock, state files and killing mysqld.

pub(crate) mod accounts;
mod actions;
mod activity;
mod binlog;
pub mod blockers;
mod channel;
mod channel_options;
pub mod clone;
mod close;
pub mod connect;
pub mod control;
mod delay;
pub(crate) mod dialect;
pub(crate) mod drain;
mod dump_threads;
pub mod error;
pub mod events;
pub(crate) mod executed;
pub mod facts;
pub mod fence;
pub(crate) mod flushing;
mod follow;
pub mod grants;
mod heartbeats;
mod job;
pub(crate) mod leave;
mod lock_waits;
pub(crate) mod no_ops;
pub mod open;
mod outcome;
mod partial_transaction;
mod peer;
mod plugins;
pub mod probe;
pub(crate) mod provision;
pub(crate) mod rehearsal;
mod relay_log;
pub(crate) mod rotation;
mod semisync;
pub mod setup;
mod spared;
pub(crate) mod stop;
mod xa;

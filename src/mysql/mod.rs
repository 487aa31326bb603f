//! MySQL: reading a server and changing it.
//!
//! | module | does |
//! | --- | --- |
//! | [`connect`], [`fault`] | connections with a limit on every statement, errors that say what to do |
//! | [`wording`] | what differs between versions; servers that are not for us |
//! | [`facts`] | one complete reading of a server; changes nothing |
//! | [`probe`] | the heartbeat: single tries and what each showed |
//! | `job`, `activity` | statements that outlast a probe; what a slow server is doing |
//! | [`blockers`] | who holds a statement up, in words |
//! | [`control`] | executes the decisions' actions ([`follow`], [`open`], [`close`], [`events`], `heartbeats` hold the larger ones) |
//! | [`accounts`] | shuts a member out by its replication account, and lets it in again |
//! | [`copy`] | replaces our data by another server's (CLONE) |
//! | `binlog` | where replicas begin to read |
//! | `channel`, [`channel_options`] | finds the managed channel; carries its options over |
//! | `relay_log` | recovers from damaged relay logs |
//! | [`setup`] | reads what does not move with the primary role |
//! | `delay` | takes the delay from a replica that alone has what others need |
//! | `dump_threads` | lists connected replicas and whether they use semi-sync |
//! | [`executed`] | what another server has, asked once |
//! | [`no_ops`] | reads and reconciles errant transactions that change no data |
//! | [`grants`] | what our account may do, by itself and by its roles |
//! | [`leave`] | a server leaves the product's care |
//! | `xa` | keeps two-phase commits from slipping through a planned switch |
//! | `semisync` | both sides of semi-synchronous replication |
//! | [`fence`] | makes our server read-only whatever it takes, on connections of its own |
//! | `spared` | whom that leaves connected |
//! | [`stop`] | the same before mysqld is stopped, with another end |
//!
//! What may not live here: decisions (they are in [`crate::core`]) and ZooKeeper. This is the only user of the MySQL
//! client crate, and no type of that crate leaves it. From [`crate::host`] the clock and the mysqld process are used, for the last
//! rung of the ladder.

pub mod accounts;
mod activity;
mod binlog;
pub mod blockers;
mod channel;
pub mod channel_options;
pub mod close;
pub mod connect;
pub mod control;
pub mod copy;
mod delay;
mod dump_threads;
pub mod events;
pub mod executed;
pub mod facts;
pub mod fault;
pub mod fence;
pub mod follow;
pub mod grants;
mod heartbeats;
mod job;
pub mod leave;
pub mod no_ops;
pub mod open;
mod partial_transaction;
pub mod probe;
mod relay_log;
mod semisync;
pub mod setup;
mod spared;
pub mod stop;
pub mod wording;
mod xa;

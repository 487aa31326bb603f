//! The data that all layers share: GTID sets, time, ZooKeeper records, observations and actions.
//!
//! Like [`crate::core`], this module uses no clock, I/O, async or logging.

pub mod action;
pub mod duration;
pub mod facts;
pub mod filtered;
pub mod gtid;
pub mod high_water_mark;
pub mod node_config;
pub mod phase_code;
pub mod reason;
pub mod records;
pub mod rejoin;
pub mod rule;
pub mod server;
pub mod snapshot;
pub mod time;
pub mod timing;
pub mod unit;
pub mod view;

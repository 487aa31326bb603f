//! The data that all layers share: GTID sets, time, ZooKeeper records, observations and actions.
//!
//! What clients need too is in `crates/topology`.

pub mod ack_evidence;
pub mod action;
pub mod backlog;
pub mod duration;
pub mod facts;
pub mod fence;
pub mod filtered;
pub mod high_water_mark;
pub mod node_config;
pub mod password;
pub mod platform;
pub mod rejoin;
pub mod remote;
pub mod results;
pub mod rule;
pub mod server;
pub mod service;
pub mod timers;
pub mod timing;
pub mod unit;
pub mod view;
pub mod voting;

pub use mysql_ha_topology::model::{
    format, gtid, gtid_base, lifecycle, link, message, reason, records, snapshot, time, unknown, unverified,
};

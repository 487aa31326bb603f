//! The data that all layers share: GTID sets, time, ZooKeeper records, observations and actions.
//!
//! Like `core`, this module uses no clock, I/O, async or logging.

#[doc(hidden)]
pub mod action;
pub mod backlog;
#[doc(hidden)]
pub mod duration;
#[doc(hidden)]
pub mod facts;
#[doc(hidden)]
pub mod fence;
#[doc(hidden)]
pub mod filtered;
pub mod gtid;
#[doc(hidden)]
pub mod high_water_mark;
#[doc(hidden)]
pub mod node_config;
#[doc(hidden)]
pub mod phase_code;
pub mod reason;
pub mod records;
#[doc(hidden)]
pub mod rejoin;
#[doc(hidden)]
pub mod results;
#[doc(hidden)]
pub mod rule;
#[doc(hidden)]
pub mod server;
#[doc(hidden)]
pub mod snapshot;
pub mod time;
#[doc(hidden)]
pub mod timing;
#[doc(hidden)]
pub mod unit;
#[doc(hidden)]
pub mod view;
#[doc(hidden)]
pub mod voting;

//! All decisions of the agent, as pure functions of the observed state.
//!
//! [`table`] maps observations ([`view`]) and ZooKeeper [`records`] to an [`action`] and a [`reason`]. [`guard`] holds
//! the guard's much smaller rule set.
//!
//! This module must not use clocks, I/O, async, logging, randomness, or any crate other than `serde` (derives) and
//! `thiserror`. Time is passed in as a [`time::Moment`]. The `layers` test enforces this.

pub mod action;
pub mod bootstrap;
pub mod bounds;
pub mod case;
pub mod changes;
pub mod consent;
pub mod degrade;
pub mod divergence;
pub mod duration;
pub mod election;
pub mod failsafe;
pub mod fenced;
pub mod fencing;
pub mod filters;
pub mod fitness;
pub mod gtid;
pub mod guard;
pub mod health;
pub mod holdings;
pub mod hooks;
pub mod lease;
pub mod left_out;
pub mod memory;
pub mod no_ops;
pub mod observe;
pub mod outcome;
pub mod permission;
pub mod phase;
pub mod prospects;
pub mod published;
pub mod reason;
pub mod records;
pub mod rejoin;
pub mod rewind;
pub mod rows;
pub mod rule;
pub mod serving;
pub mod status;
pub mod successor;
pub mod table;
pub mod time;
pub mod timing;
pub mod unit;
pub mod unmanaged;
pub mod view;
pub mod write_progress;

//! All decisions of the agent and the guard, as pure functions of the observed state. Start at [`controller`].
//!
//! This module must not use clocks, I/O, async, logging, randomness, or any crate other than the derives of `serde`,
//! `strum` and `thiserror`. Time is passed in. The `layers` test enforces this, and that no modules import each other.

pub mod admin;
pub mod attempts;
pub mod backoff;
pub mod context;
pub mod controller;
pub mod decision;
pub mod durability;
pub mod eligibility;
pub mod fencing;
pub(crate) mod findings;
pub mod flow_control;
pub(crate) mod flushing;
pub mod health;
pub mod hooks;
pub mod lease;
pub mod local_state;
pub(crate) mod message;
mod plan;
pub(crate) mod quorum;
pub mod readiness;
pub(crate) mod records;
pub mod recovery;
pub mod report;
pub mod roles;
pub mod standby;
pub mod switchover;

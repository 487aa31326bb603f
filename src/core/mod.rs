//! All decisions of the agent and the guard, as pure functions of the observed state. Start at [`controller`].
//!
//! This module must not use clocks, I/O, async, logging, randomness, or any crate other than `serde` (derives) and
//! `thiserror`. Time is passed in. The `layers` test enforces this, and that no modules import each other.

pub(crate) mod admin;
pub mod adoption;
pub mod backoff;
pub mod bootstrap;
pub mod context;
pub mod controller;
pub mod decision;
pub mod dispatcher;
pub mod durability;
pub mod election;
pub mod eligibility;
pub mod execution;
pub mod failsafe;
pub mod fencing;
pub(crate) mod flushing;
pub mod health;
pub mod history;
pub mod hooks;
pub mod lease;
pub mod local_state;
pub mod maintenance;
pub(crate) mod message;
pub(crate) mod non_sync;
mod observe;
mod ownership;
pub mod policy;
pub mod primary;
pub(crate) mod quorum;
pub mod readiness;
mod rebuilding;
pub mod recovery;
pub mod replica;
pub mod report;
mod resume;
mod safety;
pub mod switchover;
mod takeover;
pub(crate) mod topology;

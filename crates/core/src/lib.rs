//! All decisions of mysql-ha-agent and its guard, as pure functions of the observed state. Start at [`controller`].
//!
//! This crate uses no clock, I/O, async, logging or randomness. Time is passed in, and actions are returned as data.
//! Its API serves only the agent, and may change in any release.

#![deny(clippy::print_stdout, clippy::print_stderr)]
// The crate is read with `--document-private-items`.
#![allow(rustdoc::private_intra_doc_links)]

pub mod admin;
pub mod admission;
pub mod context;
pub mod controller;
pub mod decision;
pub mod durability;
pub mod eligibility;
pub mod fencing;
pub mod findings;
pub mod flow_control;
pub(crate) mod flushing;
pub mod health;
pub mod hooks;
pub mod lease;
pub mod local_state;
pub mod message;
pub mod model;
mod plan;
pub mod quorum;
pub mod readiness;
mod reads;
pub mod records;
pub mod recovery;
pub mod report;
mod retry;
mod roles;
mod setup;
pub mod standby;
pub mod switchover;
pub mod verification;

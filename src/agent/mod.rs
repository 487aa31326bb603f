//! The agent: observe → step → execute → publish.
//!
//! [`run`] starts the tasks. [`observers`] and [`cluster`] write what they see to [`shared`]. The [`control_loop`]
//! steps the core with that, and passes its commands to [`effects`].
//!
//! Renewal, observation, execution and fencing are separate tasks. A hung MySQL therefore cannot block renewals, and a
//! hung ZooKeeper cannot block fencing. Decisions belong in [`mysql_ha_core`].

#[cfg(debug_assertions)]
mod breakpoint;
pub mod cluster;
mod context;
mod control_loop;
pub(crate) mod copies;
pub mod effects;
mod node_config;
pub mod observers;
mod reload;
pub mod reporting;
pub mod run;
pub mod shared;
mod startup;

//! The agent: observe → step → execute → publish.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`run`] | startup, task setup, reloads and shutdown |
//! | [`context`] | what the tasks start with |
//! | [`control_loop`] | the control loop: builds a view, steps the core, dispatches actions |
//! | [`coordination`] | starts the ZooKeeper session and its tasks |
//! | [`executors`] | executors for MySQL, ZooKeeper and background records |
//! | [`renewal`] | renews the lease and publishes the observation |
//! | [`watcher`] | probes the local server |
//! | [`fencer`] | fences the server, with dedicated connections and its own deadline |
//! | [`flow_control`] | applies the commit delay |
//! | [`rehearsal`] | tests the logins that a failover needs |
//! | [`events`] | records disabled scheduled events for the next primary |
//! | [`persistence`] | restores and persists state across restarts |
//! | [`role_changes`] | role change metrics |
//! | [`hooks`] | runs the operator's hooks |
//! | [`http`] | the HTTP server's thread |
//! | [`rejoin`] | rejoin requests and clone progress |
//! | [`shared`] | state shared between tasks |
//! | [`diverged`] | examines and saves errant transactions |
//! | [`no_ops`] | finds errant transactions that change no data |
//! | [`last_seen`] | records what `prestart` needs after a crash |
//! | [`disk_space`] | free disk space |
//! | `addresses` | finds and fences servers that have taken a member's place |
//! | [`mod@unit`] | starts mysqld's systemd unit after a fence or clone |
//! | [`log`] | `tracing` output |
//!
//! Renewal, observation, execution and fencing are separate tasks. A hung MySQL therefore cannot block renewals, and a
//! hung ZooKeeper cannot block fencing. Decisions belong in [`crate::core`].

mod acl;
mod addresses;
#[cfg(debug_assertions)]
mod breakpoint;
mod context;
mod control_loop;
pub mod coordination;
mod decision_log;
mod disk_space;
pub mod diverged;
pub(crate) mod events;
mod executors;
pub mod fencer;
mod flow_control;
pub mod hooks;
pub(crate) mod http;
mod last_seen;
pub(crate) mod log;
mod no_ops;
pub mod persistence;
mod rehearsal;
pub(crate) mod rejoin;
pub mod renewal;
pub mod role_changes;
pub mod run;
pub mod shared;
pub(crate) mod unit;
mod watcher;

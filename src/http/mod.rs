//! The agent's HTTP API (`docs/reference/http.md`), and the parts that [`crate::route`] shares.
//!
//! Health decisions belong in [`mysql_ha_core::report::health_checks`]. Handlers must not change state or wait for
//! MySQL or ZooKeeper. The rest of the agent never waits for this module.

mod events;
mod host;
pub mod metrics;
mod query;
pub mod response;
pub mod routes;
pub(crate) mod scrape;
pub mod server;
mod ui;

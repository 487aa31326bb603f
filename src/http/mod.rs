//! The agent's HTTP API (`docs/reference/http.md`), and the parts that [`crate::router`] shares.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`answer`] | pure mapping from requests to responses |
//! | [`query`] | parsing of paths and replica filters |
//! | [`metrics`] | `/metrics` |
//! | [`page`] | the Prometheus text format |
//! | [`tally`] | histograms and counters |
//! | [`server`] | sockets, with time and size limits |
//!
//! Health decisions belong in [`crate::core::serving`]. Handlers must not change state or wait for MySQL or ZooKeeper.
//! The rest of the agent never waits for this module.

pub mod answer;
pub mod metrics;
pub mod page;
pub mod query;
pub mod server;
pub mod tally;

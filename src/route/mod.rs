//! The `route` process: runs [`mysql_ha_router`] with a configuration file and HTTP endpoints.
//!
//! - SIGHUP reloads the configuration, or starts the new program after an upgrade. It closes no connection.
//! - The last `topology` is cached, so the router can restart without ZooKeeper.

mod instance;
mod pages;
mod run;
mod upgrade;

pub(crate) use run::run;

//! The `route` process: runs [`mysql_ha_router`] with a configuration file and HTTP endpoints.
//!
//! - SIGHUP is ignored, because it may be meant for an agent on the same host.
//! - The last `topology` is cached, so the router can restart without ZooKeeper.

mod pages;
mod run;

pub(crate) use run::run;

//! A local proxy that routes application connections to a suitable server.
//!
//! It forwards authentication, TLS and SQL unchanged, and chooses a server once per connection. Topology tracking and
//! server selection belong in [`mysql_ha_client`]. `mysql-ha-agent route` runs a [`Router`], and adds the configuration
//! file, signals and the HTTP server. The Rust API may change in any release.
//!
//! - Without a primary, new write connections wait until one is published.
//! - A connection is established only once the server sends its greeting, so a frozen server can be skipped.
//! - A client that disconnects while waiting is not forwarded. MySQL blocks hosts with many aborted logins.
//! - Connections to a lost server (`NA`) are closed at once.
//! - If only the router's network path fails, connections close after a minute: by TCP keepalive while awaiting a
//!   response, and by the TCP user timeout while sending.
//! - While a primary drains for a switchover, its connections stay open and new ones wait.
//! - A demoted primary gets no new statements. Pending responses are delivered within `route.drain`.
//! - Read connections to the primary end in the same way, `route.drain` after a replica becomes available.
//! - The port for binary log clients leads to a member of the sync set, and resets its connections when that changes.
//! - A single active connection busy-polls for fast responses (`busy_poll`).
//! - Without ZooKeeper, the last `topology` stays in use. With a [`TopologyCache`], it also survives a restart.
//!
//! With [`Sessions`] it speaks the MySQL protocol instead, and moves sessions that it would otherwise close in a
//! switchover (`session`).

mod balance;
mod busy_poll;
mod connect;
mod events;
mod listeners;
mod metrics;
mod port;
mod proxied;
mod relay;
mod router;
mod session;
mod socket;
mod status;
mod topology_cache;

pub use listeners::{BindError, Listeners};
pub use port::{Listen, Options};
pub use router::{Draining, Router};
pub use session::{SessionOptions, Sessions};
pub use status::Status;
pub use topology_cache::{TopologyCache, WriteTopology};

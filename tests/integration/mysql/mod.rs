//! Tests actions, fencing and probes on real servers. Each test starts and stops its own servers on loopback.
//!
//! Uses `MYSQLD` with `MYSQLD_TEMPLATE` (an initialised data directory), or the installation that `tests/servers` put
//! in `target/servers`.

mod channels;
mod clone;
mod clone_layout;
mod containment;
mod control;
mod diverged;
mod drain;
mod eviction;
mod failed_steps;
mod fence;
mod fence_budget;
mod hostile_clients;
mod interleavings;
mod large_data;
mod panic;
mod plugins;
mod prestart;
mod probe;
mod quoting;
mod roles;
mod stop;
mod stored;
mod tls;
mod xa;

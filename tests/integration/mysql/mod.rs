//! The actions, the fence and the probes against real servers. `MYSQLD` (with `MYSQLD_TEMPLATE`, an initialised data folder) or what `tests/servers` has
//! put under `target/servers`. Every test starts the servers that it needs, on loopback, and ends them.

mod channels;
mod control;
mod copy;
mod diverged;
mod fence;
mod fence_budget;
mod interleavings;
mod large_data;
mod panic;
mod plugins;
mod prestart;
mod probe;
mod quoting;
mod roles;
mod shut_out;
mod stop;
mod tls;
mod xa;

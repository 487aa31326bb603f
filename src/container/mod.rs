//! `container`: does in a container what systemd and an operator do on a host (`docs/reference/containers.md`).
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `configure` | writes `agent.yaml` and the option files, before the agent starts |
//! | `supervisor` | keeps the container's processes running |
//! | `start` | prepares the data directory, and hands over to the stock image |
//! | `lifecycle` | repeats `observe`, `plan` and `apply` while mysqld runs |
//! | `dump` | takes a dump, and loads one into a new cluster |
//! | `state`, `volume` | the one state file, and the data directory that it describes |
//!
//! Every decision is in `plan`, which is pure. Every step can be interrupted and repeated.

mod accounts;
mod apply;
pub(crate) mod certificates;
mod client;
pub(crate) mod configure;
pub(crate) mod dump;
mod environment;
mod files;
mod initial_data;
pub(crate) mod install;
mod kubernetes;
pub(crate) mod lifecycle;
mod log;
mod observe;
pub(crate) mod passwords;
mod plan;
pub(crate) mod start;
mod state;
pub(crate) mod supervisor;
mod volume;

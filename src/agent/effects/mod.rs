//! Tasks that carry out decisions: on MySQL, in ZooKeeper, on disk and through hooks and systemd.

pub(crate) mod certificate;
pub(crate) mod comparison;
pub(crate) mod connections;
pub(crate) mod ensemble_certificates;
pub(crate) mod events;
pub(crate) mod executors;
pub mod fencer;
pub(crate) mod flow_control;
pub mod hooks;
pub mod persistence;
pub(crate) mod rejoin;
mod relay_log;
pub(crate) mod saved_data;
pub(crate) mod unit;

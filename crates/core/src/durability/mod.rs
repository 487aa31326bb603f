//! Keeps every acknowledged write on enough replicas in `lossless` mode.

mod ack_count;
pub(super) mod acks;
pub(crate) mod bypass;
pub(crate) mod counters;
pub(crate) mod deadlock;
pub(crate) mod eviction;
pub(crate) mod history;
pub(crate) mod log_order;
pub(super) mod members;
pub(super) mod plugins;
pub(super) mod semi_sync;
pub(super) mod settings;
pub(crate) mod shutdown;
pub(crate) mod state;
pub(super) mod sync_set;
pub mod unmanaged;
pub(super) mod zones;

//! The managed replication channel, its options, semi-sync and the heartbeat table.

pub(super) mod channel;
pub(super) mod channel_options;
pub(super) mod heartbeat_table;
pub(super) mod semisync;

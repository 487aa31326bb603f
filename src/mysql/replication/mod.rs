//! The managed replication channel, its options and semi-sync.

pub(super) mod channel;
pub(super) mod channel_options;
pub(super) mod semisync;

//! Per-port metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use super::balance::Open;

/// Counters that connections update and the HTTP endpoints read.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) open: Open,
    /// Connections that are waiting for a server.
    pub(super) held: AtomicU64,
    pub(super) led: AtomicU64,
    /// Connections refused because all slots were in use.
    pub(super) refused_max_connections: AtomicU64,
    /// Connections refused because no server was available within `route.wait`.
    pub(super) refused_no_server: AtomicU64,
    /// Bytes from applications to servers.
    pub(super) asked: AtomicU64,
    /// Bytes from servers to applications.
    pub(super) answered: AtomicU64,
}

/// Counts a connection as waiting until dropped.
pub(super) struct Held<'a>(&'a AtomicU64);

impl Tally {
    pub(super) fn new(open: Open) -> Self {
        Self { open, ..Self::default() }
    }

    pub(super) fn hold(&self) -> Held<'_> {
        self.held.fetch_add(1, Ordering::Relaxed);
        Held(&self.held)
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

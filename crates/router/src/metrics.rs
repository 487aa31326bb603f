//! Per-port metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use super::balance::OpenConnections;

/// Counters that connections update and the HTTP endpoints read.
#[derive(Debug, Default)]
pub(super) struct PortMetrics {
    pub(super) open: OpenConnections,
    /// Connections that are waiting for a server.
    pub(super) waiting: AtomicU64,
    pub(super) forwarded: AtomicU64,
    /// Connections refused because all slots were in use.
    pub(super) refused_max_connections: AtomicU64,
    /// Connections refused because no server was available within `route.wait`.
    pub(super) refused_no_server: AtomicU64,
    /// Sessions that moved to another server.
    pub(super) moved: AtomicU64,
    /// Sessions that were closed because they could not move, by reason.
    closed: Mutex<BTreeMap<&'static str, u64>>,
    /// Bytes from applications to servers.
    pub(super) bytes_to_servers: AtomicU64,
    /// Bytes from servers to applications.
    pub(super) bytes_to_clients: AtomicU64,
}

/// Counts a connection as waiting until dropped.
pub(super) struct WaitingGuard<'a>(&'a AtomicU64);

impl PortMetrics {
    pub(super) fn new(open: OpenConnections) -> Self {
        Self { open, ..Self::default() }
    }

    pub(super) fn count_closed(&self, reason: &'static str) {
        *self.closed.lock().unwrap_or_else(PoisonError::into_inner).entry(reason).or_default() += 1;
    }

    pub(super) fn closed(&self, reason: &str) -> u64 {
        self.closed.lock().unwrap_or_else(PoisonError::into_inner).get(reason).copied().unwrap_or_default()
    }

    pub(super) fn start_waiting(&self) -> WaitingGuard<'_> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        WaitingGuard(&self.waiting)
    }
}

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

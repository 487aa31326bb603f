//! Per-port metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use super::balance::Open;
use crate::http::tally::Counts;

/// `refused_total{reason}`: all connection slots were in use.
pub(super) const NO_PLACE: &str = "max_connections";
/// `refused_total{reason}`: no server within `route.wait`.
pub(super) const NONE_IN_TIME: &str = "no_server";

/// Counters that connections update and the HTTP endpoints read.
#[derive(Debug)]
pub(super) struct Tally {
    pub(super) open: Open,
    /// Connections that are waiting for a server.
    pub(super) held: AtomicU64,
    pub(super) led: AtomicU64,
    pub(super) refused: Counts,
    /// Bytes from applications to servers.
    pub(super) asked: AtomicU64,
    /// Bytes from servers to applications.
    pub(super) answered: AtomicU64,
}

/// Counts a connection as waiting until dropped.
pub(super) struct Held<'a>(&'a AtomicU64);

impl Tally {
    pub(super) fn new(open: Open) -> Self {
        Self {
            open,
            held: AtomicU64::default(),
            led: AtomicU64::default(),
            refused: Counts::starting([NO_PLACE, NONE_IN_TIME]),
            asked: AtomicU64::default(),
            answered: AtomicU64::default(),
        }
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

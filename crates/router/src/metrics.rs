//! Per-port metrics.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Serialize, Serializer};

/// Locks `mutex`, even if a thread has panicked while holding it.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A gauge whose value is the number of live guards from [`Gauge::count`].
#[derive(Debug, Default)]
pub(super) struct Gauge(Arc<()>);

impl Gauge {
    /// Returns a guard that raises the gauge by one until it is dropped.
    pub(super) fn count(&self) -> Arc<()> {
        Arc::clone(&self.0)
    }

    pub(super) fn get(&self) -> usize {
        // The gauge itself holds one reference.
        Arc::strong_count(&self.0) - 1
    }
}

impl Serialize for Gauge {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.get().serialize(serializer)
    }
}

/// A metric with one label. A value stays once it has been used.
#[derive(Debug, Default, Serialize)]
pub(super) struct Labelled<T>(Mutex<BTreeMap<String, T>>);

impl<T: Default> Labelled<T> {
    /// Gives each of `labels` the default value, unless it already has a value.
    pub(super) fn initialize(&self, labels: &[&str]) {
        for label in labels {
            self.with(label, |_| ());
        }
    }

    /// Calls `work` with the value of `label`, which is created if it is missing.
    pub(super) fn with<R>(&self, label: &str, work: impl FnOnce(&mut T) -> R) -> R {
        work(locked(&self.0).entry(label.to_owned()).or_default())
    }

    /// Calls `work` with each label and its value.
    pub(super) fn each(&self, work: impl Fn(&str, &T)) {
        for (label, value) in locked(&self.0).iter() {
            work(label, value);
        }
    }
}

/// The metrics of one port. Their JSON form is part of `/status`, a stable interface.
#[derive(Debug, Default, Serialize)]
pub(super) struct PortMetrics {
    /// Open connections by server.
    pub(super) open: Arc<Labelled<Gauge>>,
    /// Connections that are waiting for a server.
    #[serde(rename = "held")]
    pub(super) waiting: Gauge,
    #[serde(rename = "led")]
    pub(super) forwarded: AtomicU64,
    /// Refused connections by reason.
    pub(super) refused: Labelled<u64>,
    /// Only with `route.keep_sessions`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sessions_moved: Option<AtomicU64>,
    /// Sessions that could not move, by reason.
    pub(super) sessions_closed: Labelled<u64>,
    pub(super) bytes_to_servers: AtomicU64,
    #[serde(rename = "bytes_to_applications")]
    pub(super) bytes_to_clients: AtomicU64,
}

impl PortMetrics {
    /// Counts an open connection to `server` until the returned guard is dropped.
    pub(super) fn count_connection(&self, server: &str) -> Arc<()> {
        self.open.with(server, |open| open.count())
    }
}

//! Per-port metrics.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Serialize, Serializer};

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Counts the guards that exist.
#[derive(Debug, Default)]
pub(super) struct Gauge(Arc<()>);

impl Gauge {
    /// Counts one until the result is dropped.
    pub(super) fn count(&self) -> Arc<()> {
        Arc::clone(&self.0)
    }

    pub(super) fn get(&self) -> usize {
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
    pub(super) fn with<R>(&self, label: &str, work: impl FnOnce(&mut T) -> R) -> R {
        work(locked(&self.0).entry(label.to_owned()).or_default())
    }

    pub(super) fn each(&self, work: impl Fn(&str, &T)) {
        locked(&self.0).iter().for_each(|(label, value)| work(label, value));
    }
}

/// What connections update. Its JSON form is part of `/status`, a stable interface.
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

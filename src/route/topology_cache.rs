//! Caches `topology` on disk, so that a router can start during a ZooKeeper outage.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mysql_ha_client::{DataSource, DsChangeEvent, GroupDataSource, LastTopology, ZkWatcher};
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::warn;

use crate::host::files::private;
use crate::store::{self, StateDir, StateFile};

/// How often an unchanged cache's modification time is refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The cache file. Its modification time is when it was last known to be current.
pub(super) struct TopologyCache {
    file: StateFile<LastTopology>,
    contents: Option<LastTopology>,
    _lock: StateDir,
}

impl TopologyCache {
    /// Locks `dir`. Returns `None` if it is unusable, and the router then runs without a cache.
    pub(super) fn open(dir: &Path) -> Option<Self> {
        // Check only our files. Other routers may have subdirectories here, owned by other users.
        let checked = private::check(dir, "topology");
        match checked.and_then(|()| StateDir::take(dir).map_err(|error| error.to_string())) {
            Ok(lock) => Some(Self { file: store::topology_cache(dir), contents: None, _lock: lock }),
            Err(why) => {
                warn!(event = "not_kept", "{NOT_CACHED}: route.state_dir is unusable: {why}");
                None
            }
        }
    }

    /// Returns the cached topology and the time since it was last confirmed.
    pub(super) fn read(&mut self) -> Option<(LastTopology, Duration)> {
        let unreadable =
            |error: &store::StoreError| warn!(event = "not_kept", %error, "ignoring the unreadable topology cache");
        let last = self.file.try_read().inspect_err(unreadable).ok()??;
        let age = fs::metadata(self.file.path()).ok()?.modified().ok()?.elapsed().unwrap_or_default();
        self.contents = Some(last.clone());
        Some((last, age))
    }

    /// Saves the topology from `watcher` whenever `group` reports a change. Never returns.
    pub(super) async fn keep_updated(mut self, watcher: ZkWatcher, group: GroupDataSource) {
        let changed = Arc::<Notify>::default();
        let notify = Arc::clone(&changed);
        group.add_listener(Arc::new(move |_: DsChangeEvent| notify.notify_one()));
        let mut warned = false;
        loop {
            // Do not refresh the timestamp while ZooKeeper is unavailable.
            if let Some(last) = watcher.last_topology().filter(|_| watcher.age().is_zero()) {
                let written = tokio::task::block_in_place(|| self.confirm(last));
                if let (Err(error), false) = (&written, warned) {
                    warn!(event = "not_kept", %error, "{NOT_CACHED}: cannot write {}", self.file.path().display());
                }
                warned = written.is_err();
            }
            let _ = timeout(REFRESH_INTERVAL, changed.notified()).await;
        }
    }

    fn confirm(&mut self, last: LastTopology) -> io::Result<()> {
        if self.contents.as_ref() == Some(&last) {
            match File::options().write(true).open(self.file.path()) {
                // Recreate a deleted file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => return file?.set_modified(SystemTime::now()),
            }
        }
        self.file.write(&last).map_err(io::Error::other)?;
        self.contents = Some(last);
        Ok(())
    }
}

const NOT_CACHED: &str = "the topology is not cached, so a restarted router must wait for ZooKeeper";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn deleted_cache_is_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let mut cache = TopologyCache::open(dir.path()).unwrap();
        let topology = json!({
            "format": 1, "cluster": "orders", "epoch": 1, "primary": null, "since": "", "reason": "adopted",
            "members": {}, "last_writer": null, "durability": {"mode": "async", "sync_replicas": 1},
        });
        let last = json!({"stamp": {"created": 1, "version": 0, "epoch": 1}, "topology": topology});
        let last: LastTopology = serde_json::from_value(last).unwrap();
        for _ in 0..2 {
            cache.confirm(last.clone()).unwrap();
            fs::remove_file(cache.file.path()).expect("the cache was written");
        }
    }
}

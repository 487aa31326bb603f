//! Caches `topology` on disk, so that a router can start during a ZooKeeper outage.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::warn;

use crate::datasource::{DataSource, DsChangeEvent, GroupDataSource, LastTopology, ZkWatcher};
use crate::host::private;
use crate::store::{self, StateDir, StateFile};

/// How often an unchanged cache's modification time is refreshed.
const CONFIRMED_EVERY: Duration = Duration::from_secs(60);

/// The cache file. Its modification time is when it was last known to be current.
pub(super) struct TopologyCache {
    file: StateFile<LastTopology>,
    holds: Option<LastTopology>,
    _folder: StateDir,
}

impl TopologyCache {
    /// Locks `folder`. Returns `None` if it is unusable, and the router then runs without a cache.
    pub(super) fn within(folder: &Path) -> Option<Self> {
        // Check only our files. Other routers may have subdirectories here, owned by other users.
        let taken = private::check(folder, "topology").map_err(|exposed| exposed.to_string());
        match taken.and_then(|()| StateDir::take(folder).map_err(|error| error.to_string())) {
            Ok(lock) => Some(Self { file: store::topology_cache(folder), holds: None, _folder: lock }),
            Err(why) => {
                warn!(event = "not_kept", "{WITHOUT}: route.state_dir is unusable: {why}");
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
        self.holds = Some(last.clone());
        Some((last, age))
    }

    /// Saves the topology from `watcher` whenever `group` reports a change. Never returns.
    pub(super) async fn follow(mut self, watcher: ZkWatcher, group: GroupDataSource) {
        let changed = Arc::<Notify>::default();
        let tell = Arc::clone(&changed);
        group.add_listener(Arc::new(move |_: DsChangeEvent| tell.notify_one()));
        let mut complained = false;
        loop {
            // Do not refresh the timestamp while ZooKeeper is unavailable.
            if let Some(last) = watcher.last_topology().filter(|_| watcher.age().is_zero()) {
                let written = tokio::task::block_in_place(|| self.confirm(last));
                if let (Err(error), false) = (&written, complained) {
                    warn!(event = "not_kept", %error, "{WITHOUT}: cannot write {}", self.file.path().display());
                }
                complained = written.is_err();
            }
            let _ = timeout(CONFIRMED_EVERY, changed.notified()).await;
        }
    }

    fn confirm(&mut self, last: LastTopology) -> io::Result<()> {
        if self.holds.as_ref() == Some(&last) {
            match File::options().write(true).open(self.file.path()) {
                // Recreate a deleted file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => return file?.set_modified(SystemTime::now()),
            }
        }
        self.file.write(&last).map_err(io::Error::other)?;
        self.holds = Some(last);
        Ok(())
    }
}

const WITHOUT: &str = "the topology is not cached, so a restarted router must wait for ZooKeeper";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn deleted_cache_is_rewritten() {
        let folder = tempfile::tempdir().unwrap();
        let mut kept = TopologyCache::within(folder.path()).unwrap();
        let topology = json!({
            "format": 1, "cluster": "orders", "epoch": 1, "primary": null, "since": "", "reason": "adopted",
            "members": {}, "last_writer": null, "durability": {"mode": "async", "sync_replicas": 1},
        });
        let last = json!({"stamp": {"created": 1, "version": 0, "epoch": 1}, "topology": topology});
        let last: LastTopology = serde_json::from_value(last).unwrap();
        for _ in 0..2 {
            kept.confirm(last.clone()).unwrap();
            fs::remove_file(kept.file.path()).expect("it is there");
        }
    }
}

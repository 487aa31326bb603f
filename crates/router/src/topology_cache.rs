//! Caches `topology` on disk, so that a router can start during a ZooKeeper outage.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mysql_ha_client::{DataSource, DsChangeEvent, GroupDataSource, LastTopology, WatchOptions, ZkWatcher};
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::warn;

/// How often an unchanged cache's modification time is refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Replaces the cache file atomically.
pub type WriteTopology = Box<dyn Fn(&LastTopology) -> io::Result<()> + Send>;

/// The cache file. Its modification time is when it was last known to be current.
pub struct TopologyCache {
    path: PathBuf,
    contents: Option<LastTopology>,
    write: WriteTopology,
}

impl TopologyCache {
    /// Creates the cache from the result of reading the file at `path`. The caller must keep other processes away from
    /// the file.
    pub fn new(path: PathBuf, read: io::Result<Option<LastTopology>>, write: WriteTopology) -> Self {
        let contents = match read {
            Ok(contents) => contents,
            Err(error) => {
                warn!(event = "not_kept", %error, "ignoring the unreadable topology cache");
                None
            }
        };
        Self { path, contents, write }
    }

    /// Makes a watcher begin with the cached topology, if there is one.
    pub(super) fn seed(&self, options: WatchOptions) -> WatchOptions {
        let Ok(modified) = fs::metadata(&self.path).and_then(|file| file.modified()) else {
            return options;
        };
        let Some(topology) = &self.contents else {
            return options;
        };

        let age = modified.elapsed().unwrap_or_default();
        options.beginning_with(topology.clone(), age)
    }

    /// Saves the topology from `watcher` whenever `group` reports a change. Never returns.
    pub(super) async fn keep_updated(mut self, watcher: ZkWatcher, group: GroupDataSource) {
        let changed = Arc::<Notify>::default();
        let notify = Arc::clone(&changed);
        group.add_listener(Arc::new(move |_: DsChangeEvent| notify.notify_one()));

        let mut warned = false;
        loop {
            // Do not refresh the timestamp while ZooKeeper is unavailable.
            if let Some(last) = watcher.last_topology()
                && watcher.age().is_zero()
            {
                let written = tokio::task::block_in_place(|| self.confirm(last));
                if let Err(error) = &written
                    && !warned
                {
                    warn!(event = "not_kept", %error, "{NOT_CACHED}: cannot write {}", self.path.display());
                }
                warned = written.is_err();
            }

            let _ = timeout(REFRESH_INTERVAL, changed.notified()).await;
        }
    }

    /// Records that `last` is current. If the file already contains it, only the modification time changes.
    fn confirm(&mut self, last: LastTopology) -> io::Result<()> {
        if self.contents.as_ref() == Some(&last) {
            match File::options().write(true).open(&self.path) {
                // Recreate a deleted file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
                Ok(file) => return file.set_modified(SystemTime::now()),
            }
        }

        (self.write)(&last)?;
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
        let path = std::env::temp_dir().join(format!("mysql-ha-topology-{}.json", std::process::id()));
        let target = path.clone();
        let write = move |_: &LastTopology| fs::write(&target, "{}");
        let mut cache = TopologyCache::new(path, Ok(None), Box::new(write));
        let topology = json!({
            "format": 1, "cluster": "orders", "epoch": 1, "primary": null, "since": "", "reason": "adopted",
            "members": {}, "last_writer": null, "durability": {"mode": "async", "sync_replicas": 1},
        });
        let last = json!({"stamp": {"created": 1, "version": 0, "epoch": 1}, "topology": topology});
        let last: LastTopology = serde_json::from_value(last).unwrap();
        for _ in 0..2 {
            cache.confirm(last.clone()).unwrap();
            fs::remove_file(&cache.path).expect("the cache was written");
        }
    }
}

//! The configuration and handles that every task needs to work on the local server.

use std::sync::Arc;

use tokio::sync::watch;

use super::shared::Shared;
use crate::config::Config;
use crate::local_server::mysqld::{MysqldWatch, current_incarnation};
use crate::mysql::connection::Target;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

#[derive(Debug, Clone)]
pub(crate) struct TaskContext {
    /// The configuration at startup. [`Shared::config`] has the keys that a reload changes.
    pub config: Arc<Config>,
    pub shared: Shared,
    /// The local server. Every connection uses a clone of this target, so that a rotation reaches it.
    pub target: Target,
    pub mysqld: MysqldWatch,
    /// The latest ZooKeeper snapshot.
    pub snapshot: watch::Receiver<Arc<ClusterSnapshot>>,
}

impl TaskContext {
    /// Identifies mysqld's current process lifetime.
    pub(super) fn incarnation(&self) -> String {
        current_incarnation(&self.mysqld, &self.shared.boot_id())
    }
}

#[cfg(test)]
impl TaskContext {
    /// Returns a context that no other task updates.
    pub(super) fn idle(config: Config, node: mysql_ha_core::model::node_config::NodeConfig) -> Self {
        use super::shared::{GuardFile, ServerCell};
        let shared = Shared {
            config: watch::channel(Arc::new(node)).1,
            server: ServerCell::default(),
            decision: watch::channel(None).1,
            watermark: watch::channel(mysql_ha_core::model::gtid::GtidSet::new()).1,
            guard: GuardFile::new("/nowhere".into(), "boot"),
            metrics: Arc::default(),
            classify: tokio::sync::mpsc::channel(1).0,
        };
        Self {
            target: crate::local_server::target::own_target(&config),
            config: Arc::new(config),
            shared,
            mysqld: watch::channel(None).1,
            snapshot: watch::channel(Arc::new(ClusterSnapshot::default())).1,
        }
    }
}

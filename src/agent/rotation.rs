//! Hands rotated secrets to the running tasks. A restart would interrupt the health checks and failover readiness.

use std::sync::Arc;

use tokio::sync::{Mutex, watch};

use super::coordination::logins;
use super::shared::ServerCell;
use super::watcher::ServerHandle;
use crate::config::Config;
use crate::local::target::own_target;
use crate::model::records::Stage;
use crate::mysql::connection::Target;
use crate::zookeeper::writer::Writer;

/// Everything in the agent that holds a secret.
pub(super) struct SecretHolders {
    /// The target that all tasks have cloned.
    pub own: Target,
    pub writer: Writer,
    pub handle: Arc<Mutex<ServerHandle>>,
    pub rehearsed: watch::Sender<Config>,
    pub server: ServerCell,
}

impl SecretHolders {
    /// Applies the secrets of `config`, and then publishes its `rotation`. Other hosts rely on that order.
    pub(super) async fn update(&self, config: &Config) {
        let mut handle = self.handle.lock().await;
        let (control, replication) = (handle.control(), &config.mysql.replication);
        control.settings.replication_password = replication.password.reveal().to_owned();
        control.settings.replication_tls = replication.tls;
        control.has_old_password |= config.rotation.as_ref().is_some_and(|it| it.stage == Stage::Switching);
        self.own.rotate(&own_target(config));
        self.writer.set_logins(logins(config));
        self.rehearsed.send_replace(config.clone());
        self.server.update(|server| server.rotation.clone_from(&config.rotation));
    }
}

//! Applies a reloaded configuration to the running agent.

use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::watch;
use tracing::{info, warn};

use super::cluster::coordination::logins;
use super::effects::executors::MysqlExecutor;
use super::node_config::reconfigured;
use super::reporting::http;
use crate::config::Config;
use crate::config::sections::{Hooks, Verify};
use crate::http::server::Endpoint;
use crate::local_server::fingerprint;
use crate::local_server::reload::reloads;
use crate::local_server::target::own_target;
use crate::os::runtime::exit::SubcommandError;
use crate::zookeeper::writer::Writer;
use mysql_ha_core::model::node_config::NodeConfig;
use mysql_ha_core::model::records::Stage;

/// Distributes reloadable settings and rotated secrets to the running tasks.
pub(super) struct Reloader {
    pub node: watch::Sender<Arc<NodeConfig>>,
    pub hooks: watch::Sender<Hooks>,
    pub verify: watch::Sender<Verify>,
    pub listen: watch::Sender<Option<Endpoint>>,
    /// The configuration as of the last rotation of secrets.
    pub rotated_config: watch::Sender<Config>,
    pub writer: Writer,
    pub mysql: MysqlExecutor,
}

impl Reloader {
    /// Applies each configuration reloaded on SIGHUP. Never completes.
    pub(super) async fn run(self, mut config: Config, path: PathBuf) -> SubcommandError {
        let mut reloads = reloads(path);

        let fingerprints = fingerprint::of_agent(&config);
        let server = &self.mysql.ctx.shared.server;
        server.update(|server| server.fingerprints = fingerprints);
        if config.rotation().is_some() {
            self.rotate(&config).await;
        }

        while let Some(next) = reloads.recv().await {
            let changes = config.reload_differences(&next);
            info!(
                event = "reloaded",
                applied = changes.applied.join(","),
                "configuration reloaded"
            );
            if !changes.needs_restart.is_empty() {
                let keys = changes.needs_restart.join(",");
                warn!(event = "needs_restart", keys, "some changed keys require a restart");
            }

            let previous_rotation = config.rotation();
            config = config.reloaded(&next);

            // Hooks first: a promotion that requests `pre_promote` must find its command.
            self.hooks.send_replace(config.hooks.clone());
            self.node
                .send_modify(|node| *node = Arc::new(reconfigured(node, &config)));
            self.verify.send_replace(config.verify.clone());
            http::listen_at(&self.listen, &config);
            if config.rotation() != previous_rotation {
                self.rotate(&config).await;
            }
        }

        std::future::pending().await
    }

    /// Applies the secrets of `config`, and then publishes its `rotation`. Other hosts rely on that order. A restart
    /// would interrupt the health checks and failover readiness.
    async fn rotate(&self, config: &Config) {
        let MysqlExecutor { ctx, control, .. } = &self.mysql;
        let mut control = control.lock().await;
        control.settings.replication_password = config.mysql.replication.password.reveal().to_owned();
        control.settings.replication_tls = config.mysql.replication.tls;
        if config
            .rotation()
            .is_some_and(|rotation| rotation.stage == Stage::Switching)
        {
            control.has_old_password = true;
        }

        ctx.target.rotate(&own_target(config));
        self.writer.set_logins(logins(config));
        self.rotated_config.send_replace(config.clone());

        let rotation = config.rotation();
        let fingerprints = fingerprint::of_agent(config);
        ctx.shared.server.update(|server| {
            server.rotation = rotation;
            server.fingerprints = fingerprints;
        });
    }
}

//! The router process, and what it does on SIGHUP.

use std::path::Path;
use std::time::Duration;

use mysql_ha_core::model::message::Message;
use mysql_ha_router::Draining;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tracing::{info, warn};

use super::instance::Instance;
use super::upgrade::{Predecessor, Program};
use crate::config::{self, Config};
use crate::os::clock;
use crate::os::runtime::exit::{Exit, SubcommandError};
use crate::os::systemd::notify::{self, Notifier};

const DRAIN_POLL: Duration = Duration::from_millis(200);

/// Runs the router until it is told to stop, or has been upgraded and has no connection left. `path` is the file of
/// `config`.
pub(crate) async fn run(config: Config, path: &Path) -> Result<(), SubcommandError> {
    tokio::select! {
        result = serve(config, path) => result,
        () = notify::stop_signal() => {
            notify::stopping();
            info!(event = "stopped", "stopping the router and closing its connections");
            Ok(())
        }
    }
}

async fn serve(config: Config, path: &Path) -> Result<(), SubcommandError> {
    let failed = |error: std::io::Error| SubcommandError::new(Exit::No, format!("cannot start the router: {error}"));
    let mut hangups = signal(SignalKind::hangup()).map_err(failed)?;
    let program = Program::running().map_err(failed)?;

    let mut current = match Predecessor::of_this_process().map_err(failed)? {
        Some(predecessor) => predecessor.replace(config).await?,
        None => Instance::start(config).await?,
    };
    // The first completed cycle tells systemd that the service is ready.
    Notifier::default().cycle_completed(clock::now());

    let mut draining: Vec<Draining> = Vec::new();
    let successor = loop {
        hangups.recv().await;
        draining.retain(|old| old.connections() > 0);

        if program.is_replaced() {
            match program.start_successor(&current.listeners).await {
                Ok(successor) => break successor,
                Err(why) => warn!(event = "not_reloaded", "the router keeps its version: {why}"),
            }
            continue;
        }

        match reload(&current, path, connections(&draining)).await {
            Ok(Some(mut next)) => {
                draining.push(current.stop().await);
                next.succeed();
                current = next;
                info!(event = "reloaded", "new connections use the new configuration");
            }
            Ok(None) => info!(event = "reloaded", "the configuration is unchanged"),
            Err(why) => warn!(event = "not_reloaded", "the router keeps its configuration: {why}"),
        }
    };

    let pid = successor.pid;
    draining.push(current.stop().await);
    successor.take_over().await;

    info!(
        event = "upgraded",
        "process {pid} has the ports; this one ends with its last connection"
    );
    while connections(&draining) > 0 {
        sleep(DRAIN_POLL).await;
    }
    Ok(())
}

fn connections(draining: &[Draining]) -> usize {
    draining.iter().map(Draining::connections).sum()
}

/// Returns a router that accepts clients with the configuration at `path`, or `None` if that has not changed.
async fn reload(current: &Instance, path: &Path, draining: usize) -> Result<Option<Instance>, Message> {
    let config = config::load_as(path, config::Program::Router).map_err(|errors| errors.to_string())?;
    // Only a new router reads the certificate for clients again.
    if config == current.config && !config.route.keep_sessions {
        return Ok(None);
    }

    let prepared = Instance::prepare(config, &current.listeners, draining + current.connections()).await;
    let mut next = prepared.map_err(|error| error.message)?;
    next.accept().map_err(|error| error.message)?;
    Ok(Some(next))
}

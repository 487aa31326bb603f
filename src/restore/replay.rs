//! Rolls the local server forward by replication.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::error::RestoreError;
use super::restorer::Restorer;
use super::sources::{Source, Sources};
use crate::local_server::target::control_settings;
use crate::mysql::restore::server::Filters;
use mysql_ha_core::findings;
use mysql_ha_core::model::facts::IoThread;
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::message::Message;

const POLL: Duration = Duration::from_millis(100);
/// How long the IO thread may be without its source.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// A row is missing, is already there, or violates a foreign key.
const CONFLICTS: [u32; 4] = [1032, 1062, 1451, 1452];

/// Applies the transactions of `goal`, and no others. A source that fails midway is replaced.
///
/// # Errors
/// [`RestoreError::Mismatch`] or [`RestoreError::Conflict`] if the logs are gone, or do not fit the data.
pub(super) async fn roll_forward(
    restorer: &mut Restorer<'_>,
    goal: &GtidSet,
    filters: &Filters,
) -> Result<(), RestoreError> {
    let mut tried = Vec::new();
    let mut last_failure = None;
    let mut resolved_at = None;
    loop {
        let executed = restorer.server.executed().await?;
        let extra = executed.subtract(goal);
        if !extra.is_empty() {
            return Err(mismatch(format!(
                "the server has other transactions ({})",
                extra.first_intervals(3)
            )));
        }
        if executed == *goal {
            return Ok(());
        }

        // A failover may be under way.
        restorer.wait_for_primary().await?;
        let sources = Sources::read(restorer.config, &restorer.cluster()).await?;
        let is_useful = |source: &&Source| source.has_logs_after(&executed) && !tried.contains(&source.name);
        let Some(source) = sources.all.iter().find(is_useful) else {
            return Err(last_failure.unwrap_or_else(|| mismatch("no reachable member has the binary logs".to_owned())));
        };

        last_failure = replay_from(restorer, source, goal, filters).await.err();

        // A backup without the heartbeat table is not the source's fault. Each position gets one more attempt.
        let schema = &restorer.config.heartbeat.schema;
        let stopped_at = Some(restorer.server.executed().await?);
        if stopped_at != resolved_at
            && restorer
                .server
                .resolve_heartbeat_conflict(&source.target, schema)
                .await?
        {
            resolved_at = stopped_at;
        } else {
            tried.push(source.name.clone());
        }
        restorer.server.remove_channels().await?;
    }
}

/// Applies as much of `goal` as `source` has.
async fn replay_from(
    restorer: &mut Restorer<'_>,
    source: &Source,
    goal: &GtidSet,
    filters: &Filters,
) -> Result<(), RestoreError> {
    start_replay(restorer, source, goal, filters).await?;

    let wanted = goal.intersection(&source.logs.executed);
    let server = &mut restorer.server;
    let name = &source.name;
    let before = wanted.intersection(&server.executed().await?).count();
    let mut connected_at = Instant::now();
    loop {
        // Read the channel first. If the applier has stopped, the executed set is then final.
        let channel = server.channels().await?.pop();
        let missing = wanted.subtract(&server.executed().await?);
        if missing.is_empty() {
            return Ok(());
        }

        let channel = channel.ok_or_else(|| Message::new("another client has removed the replication channel"))?;
        if !channel.sql_running {
            let problem = format!(
                "the applier has stopped before {}: {}",
                missing.first_intervals(1),
                channel.sql_error
            );
            return Err(match channel.sql_errno {
                0 => RestoreError::Obstacle(problem.into()),
                code if CONFLICTS.contains(&code) => RestoreError::Conflict(problem.into()),
                _ => mismatch(problem),
            });
        }

        // Only the applier stops at `goal`. The IO thread would fill the disk with later transactions.
        let has_received_all = channel.retrieved.contains(&missing);
        if has_received_all && channel.io != IoThread::No {
            server.stop_receiving().await?;
        }

        if has_received_all || channel.io == IoThread::Yes {
            connected_at = Instant::now();
        } else if connected_at.elapsed() > CONNECT_TIMEOUT {
            return Err(RestoreError::Obstacle(
                format!("cannot replicate from {name}: {}", channel.io_error).into(),
            ));
        }

        let total = wanted.count();
        let step = format!("rolling forward from {name}");
        restorer
            .reporter
            .advance(&step, total - missing.count() - before, total - before);
        sleep(POLL).await;
    }
}

/// Starts replicating from `source`, until the first transaction that is not in `goal`.
async fn start_replay(
    restorer: &mut Restorer<'_>,
    source: &Source,
    goal: &GtidSet,
    filters: &Filters,
) -> Result<(), RestoreError> {
    let cluster = restorer.cluster();
    let topology = findings::topology(&cluster)?;

    // The source can send what it has now, and whatever a member commits later.
    let mut possible = source.logs.executed.clone();
    for member in topology.members.values() {
        possible = possible.union(&GtidSet::all_of(&member.server_uuid));
    }
    let stop_before = possible.subtract(goal);

    let config = restorer.config;
    let settings = control_settings(config);
    restorer
        .server
        .start_replay(&source.target, &settings, &config.state_dir, filters, &stop_before)
        .await?;
    Ok(())
}

fn mismatch(problem: String) -> RestoreError {
    RestoreError::Mismatch(Message::new(problem))
}

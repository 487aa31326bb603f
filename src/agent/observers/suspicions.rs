//! Watches for signs that the data differs although the GTIDs do not: unlogged writes
//! ([`mysql_ha_core::verification::unverified`]), and data conflicts on a replica
//! ([`mysql_ha_core::verification::conflicts`]).

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::debug;

use crate::agent::context::TaskContext;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT};
use crate::mysql::facts::conflicts;
use crate::mysql::sessions::unlogged::{self, Counter};
use crate::os::clock;
use mysql_ha_core::model::server::Health;
use mysql_ha_core::model::time::Wall;

const INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a round is at least this many times its duration. A full digest table takes 0.1 s to read.
const PAUSE_FACTOR: u32 = 50;
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// How many sessions one round looks at.
const MAX_SESSIONS: usize = 20;

/// Maintains `Server::unlogged_write_at` and `Server::conflict` until the program ends.
pub(crate) async fn watch_suspicions(ctx: TaskContext) {
    let server = &ctx.shared.server;
    let mut conn = LazyConnection::new(ctx.target.clone());
    let mut last_round = Round::default();
    let mut was_writable = false;
    let mut snapshots = ctx.snapshot.clone();

    loop {
        let started = Instant::now();
        let version = snapshots.borrow().topology.version();
        let is_writable = server.inspect(|server| server.facts.as_ref().is_some_and(|(facts, _)| facts.writable()));

        // Check once more after writes are disabled, because a script may load a dump and switch over at once.
        if is_writable || was_writable {
            match last_round.advance(&mut conn).await {
                Ok(latest_sign) => {
                    if server.inspect(|server| latest_sign > server.unlogged_write_at) {
                        server.update(|server| server.unlogged_write_at = latest_sign);
                    }
                }
                Err(error) => debug!(%error, "cannot look for unlogged writes"),
            }
        }
        was_writable = is_writable;

        if !is_writable && let Err(error) = examine_replica(&ctx, &mut conn).await {
            debug!(%error, "cannot look for data conflicts and unlogged sessions");
        }

        // When `verify` records its result in `topology`, check at once. The end of a session invalidates only the
        // comparisons that began before our last check.
        let has_unlogged_sessions = !last_round.sessions.is_empty();
        let pause = (started.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, MAX_PAUSE);
        tokio::select! {
            () = sleep(pause) => {}
            Ok(_) = snapshots.wait_for(|next| next.topology.version() != version), if has_unlogged_sessions => {}
        }
    }
}

/// Looks for the traces of a conflict or an unlogged session on a running replica. The probes would miss a script that
/// skips a transaction, or lifts read-only, between two of them.
async fn examine_replica(ctx: &TaskContext, conn: &mut LazyConnection) -> Result<(), MysqlError> {
    let server = &ctx.shared.server;
    let is_running_replica = server.inspect(|server| {
        let has_channel = server.facts.as_ref().is_some_and(|(facts, _)| facts.channel.is_some());
        has_channel && server.health == Health::Healthy
    });
    if !is_running_replica {
        return Ok(());
    }

    let known_at = server.inspect(|server| server.conflict.as_ref().map(|conflict| conflict.at.clone()));
    let conn = conn.open(STATEMENT_TIMEOUT).await?;
    if let Some(conflict) = conflicts::since(conn, known_at.as_ref(), &ctx.config.heartbeat.schema).await? {
        server.update(|server| server.conflict = Some(conflict));
    }

    let last_set = unlogged::read_counter(conn, STATEMENT_TIMEOUT).await?.last_set;
    if server.inspect(|server| last_set > server.unlogged_write_at) {
        server.update(|server| server.unlogged_write_at = last_set);
    }
    Ok(())
}

/// What the last round has seen.
#[derive(Default)]
struct Round {
    counter: Counter,
    /// The sessions with `sql_log_bin` off. They can go on writing without moving the counter.
    sessions: Vec<u64>,
    /// When they were listed.
    at: Wall,
}

impl Round {
    /// Runs the next round. Returns the time of the latest sign of an unlogged write, or `None` if there is none.
    async fn advance(&mut self, conn: &mut LazyConnection) -> Result<Option<Wall>, MysqlError> {
        let conn = conn.open(STATEMENT_TIMEOUT).await?;
        let counter = unlogged::read_counter(conn, STATEMENT_TIMEOUT).await?;
        let is_unchanged = counter.is_reliable && counter.last_set == self.counter.last_set;
        if is_unchanged && self.sessions.is_empty() {
            return Ok(counter.last_set);
        }

        let at = clock::wall();
        let sessions = unlogged::sessions(conn, &self.sessions, MAX_SESSIONS, STATEMENT_TIMEOUT).await?;

        let has_new_session = sessions.keys().any(|id| !self.sessions.contains(id));
        let has_ended_session = self.sessions.iter().any(|id| !sessions.contains_key(id));
        let latest_sign = if has_new_session && !counter.is_reliable {
            // Use the current time. The session's own time is rounded down, perhaps to before the last comparison.
            Some(at.clone())
        } else {
            let mut signs: Vec<&Wall> = sessions.values().chain(&counter.last_set).collect();
            // A session may have written between our last check and its end.
            if has_ended_session {
                signs.push(&self.at);
            }
            signs.into_iter().max().cloned()
        };

        *self = Self {
            counter,
            sessions: sessions.into_keys().collect(),
            at,
        };
        Ok(latest_sign)
    }
}

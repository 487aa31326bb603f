//! Proves that a server which is not read-only can acknowledge no write (`docs/internals/protocol.md#containment`).
//!
//! | Who | Is stopped by |
//! | --- | --- |
//! | a new write, whatever its account | the pending read-only statement, which it queues behind |
//! | a commit that needs an acknowledgement | the election, which leaves too few replicas to give one |
//! | any other commit, or an open transaction | `KILL`, which closes the socket even if the thread cannot end |
//! | ordinary readers | `offline_mode` |
//!
//! [`Inspection`] is the proof. It reads only `performance_schema`, in memory, because the disk may be what hangs.
//! [`disconnect`] and [`go_offline`] run on another connection, because `offline_mode` takes long on a busy server
//! (`docs/internals/hazards.md#40-busy-containment`).

use std::collections::BTreeSet;
use std::time::Duration;

use mysql_ha_core::fencing::kill::Blocker;

use crate::mysql::connection::dialect::SemiSync;
use crate::mysql::connection::error::{MysqlError, OrEmpty, code};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT};
use crate::mysql::replication::semisync::INFINITE_TIMEOUT;
use crate::mysql::sessions::blockers::{self, Session};

/// The local fence's statement. No other part of the agent spells it this way.
pub(crate) const READ_ONLY: &str = "SET GLOBAL super_read_only = ON";

/// Lists the running statements whose client has been disconnected. MySQL lists a socket until it closes it, even with
/// the instrument off (observed on 8.4.2). A missing socket proves nothing if the list is limited, or lacks our own.
const DISCONNECTED: &str = "SELECT PROCESSLIST_ID AS id FROM performance_schema.threads USE INDEX () \
     WHERE CONNECTION_TYPE IS NOT NULL AND PROCESSLIST_COMMAND <> 'Sleep' \
     AND THREAD_ID NOT IN (SELECT /*+ SUBQUERY(MATERIALIZATION) */ IFNULL(THREAD_ID, 0) \
      FROM performance_schema.socket_instances USE INDEX ()) \
     AND @@global.performance_schema_max_socket_instances < 0 \
     AND EXISTS (SELECT 1 FROM performance_schema.socket_instances WHERE THREAD_ID = PS_CURRENT_THREAD_ID())";

/// The state of a server on which the read-only statement is pending.
pub(super) struct Inspection {
    pub(super) is_offline: bool,
    /// The connected sessions that could commit.
    pub(super) writers: Vec<u64>,
    /// The connected sessions that are held up by the read-only statement, or by semi-sync.
    pub(super) blocked: Vec<u64>,
    /// What blocks read-only, for the log.
    pub(super) blockers: String,
    /// The worst of that, once the `writers` are disconnected.
    pub(super) blocker: Blocker,
}

impl Inspection {
    /// Lists and classifies the sessions, except those in `killed`, which are known to be disconnected. Returns `None`
    /// if no read-only statement is pending.
    pub(super) async fn read(
        conn: &mut LazyConnection,
        killed: &BTreeSet<u64>,
        limit: Duration,
    ) -> Result<Option<Self>, MysqlError> {
        let is_offline = conn.is_on("offline_mode", limit).await?;
        let mut sessions = blockers::active_sessions(conn, limit).await?;
        let Some(read_only_session) = sessions.iter().find(|session| is_pending_read_only(session)) else {
            return Ok(None);
        };

        // If that statement's own lock is not listed, the instrument is off, and any session may be writing.
        let lists_locks = read_only_session.may_write;
        if !lists_locks {
            sessions = blockers::sessions(conn, limit).await?;
        }

        // Killing a disconnected session again is cheap, unless `offline_mode` delays the KILL.
        let mut disconnected = BTreeSet::new();
        if is_offline {
            let rows = conn.rows(DISCONNECTED, limit).await?;
            disconnected.extend(rows.iter().filter_map(|row| row.number("id")));
        }

        let commits_need_acks = sessions.iter().any(Session::is_committing) && never_falls_back(conn, limit).await?;

        let mut inspection = Self {
            is_offline,
            writers: Vec::new(),
            blocked: Vec::new(),
            blockers: blockers::describe(&sessions),
            blocker: worst_blocker(&sessions, lists_locks),
        };
        for session in &sessions {
            if is_spared(session) || killed.contains(&session.id) || disconnected.contains(&session.id) {
                continue;
            }

            let may_hold_unlisted_lock = !lists_locks && session.user != conn.target().user();
            if commits_need_acks && session.is_committing() {
                inspection.blocked.push(session.id);
            } else if session.holds_write_lock || may_hold_unlisted_lock {
                inspection.writers.push(session.id);
            } else if session.may_write {
                inspection.blocked.push(session.id);
            }
        }
        Ok(Some(inspection))
    }
}

/// Returns the worst of what `sessions` do to block read-only. Unless MySQL `lists_locks`, any statement may hold one.
pub(super) fn worst_blocker(sessions: &[Session], lists_locks: bool) -> Blocker {
    let (heartbeats, others): (Vec<&Session>, Vec<&Session>) =
        sessions.iter().partition(|session| is_heartbeat(session));
    if others.iter().any(|session| session.is_committing()) {
        return Blocker::ClientCommit;
    }

    let may_hold_lock = |session: &Session| session.holds_write_lock || (!lists_locks && !session.is_idle());
    let has_other_blocker = others
        .iter()
        .any(|session| may_hold_lock(session) && !is_spared(session));
    if has_other_blocker || !heartbeats.iter().any(|session| session.waits_for_ack()) {
        return Blocker::Transient;
    }
    Blocker::Heartbeat
}

/// Returns whether a session writes to the heartbeat table for the agent: a heartbeat, the event records or a marker.
fn is_heartbeat(session: &Session) -> bool {
    let statement = session.agent_statement.trim();
    statement.starts_with("REPLACE ") || statement == "COMMIT"
}

/// Returns whether semi-sync is on, and set to wait for ever (`docs/internals/hazards.md#9-semi-sync-fallback`).
async fn never_falls_back(conn: &mut LazyConnection, limit: Duration) -> Result<bool, MysqlError> {
    for generation in [SemiSync::New, SemiSync::Old] {
        let prefix = generation.source();
        let sql = format!(
            "SELECT @@global.{prefix}_enabled AND @@global.{prefix}_timeout >= {INFINITE_TIMEOUT} \
             AND @@global.{prefix}_wait_no_{} AND @@global.binlog_error_action = 'ABORT_SERVER' AS waits",
            generation.replica_term()
        );

        match conn.row(&sql, limit).await {
            Err(error) if error.code() == Some(code::UNKNOWN_VARIABLE) => {}
            Err(error) => return Err(error),
            Ok(row) => return Ok(row.is_on("waits")),
        }
    }
    Ok(false)
}

fn is_pending_read_only(session: &Session) -> bool {
    session.agent_statement == READ_ONLY && session.waits_for_read_lock()
}

/// Returns whether containment leaves a session connected: a system thread, or the agent's heartbeat or `SET GLOBAL`.
/// A killed heartbeat would keep its row lock, and hide that it awaits an acknowledgement.
fn is_spared(session: &Session) -> bool {
    let writes_heartbeat = session.agent_statement.starts_with("REPLACE INTO `");
    let sets_variable = session.agent_statement.starts_with("SET GLOBAL ");
    session.is_system || writes_heartbeat || sets_variable
}

/// Kills the sessions, and returns them.
pub(super) async fn disconnect(conn: &mut LazyConnection, sessions: Vec<u64>) -> Result<Vec<u64>, MysqlError> {
    const KILLS_PER_REQUEST: usize = 50;

    for ids in sessions.chunks(KILLS_PER_REQUEST) {
        let statements: Vec<String> = ids.iter().map(|id| format!("KILL {id}")).collect();
        match conn.run(&statements.join("; "), STATEMENT_TIMEOUT).await {
            // An error skips the rest of the request, so kill these sessions one at a time.
            Err(error) if error.is_missing_session() => conn.kill(ids.to_vec()).await?,
            result => result?,
        }
    }
    Ok(sessions)
}

/// Sets `offline_mode`, unless the other fence has. It refuses logins at once, and returns when all clients are gone.
pub(crate) async fn go_offline(conn: &mut LazyConnection) -> Result<(), MysqlError> {
    const TIMEOUT: Duration = Duration::from_secs(60);
    // If the variable is already on, this assigns the invalid value 2, which fails without any effect.
    const SQL: &str = "SET GLOBAL offline_mode = IF(@@global.offline_mode, 2, 1)";

    let result = conn.run(SQL, TIMEOUT).await;
    result.or_empty_if(|error| error.code() == Some(code::WRONG_VALUE))
}

/// Cancels the pending read-only statements of all local fences, including those of processes that have ended. They
/// would block every write, and then take effect. Returns whether there were any.
pub(crate) async fn cancel_read_only(conn: &mut LazyConnection, limit: Duration) -> Result<bool, MysqlError> {
    let mut pending = blockers::active_sessions(conn, limit).await?;
    pending.retain(|session| session.agent_statement == READ_ONLY);

    for session in &pending {
        let cancelled = conn.run(&format!("KILL QUERY {}", session.id), limit).await;
        cancelled.or_empty_if(MysqlError::is_missing_session)?;
    }
    Ok(!pending.is_empty())
}

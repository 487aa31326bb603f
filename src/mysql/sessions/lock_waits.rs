//! Finds who holds up a waiting session, and ends the waits that would prolong a failover.
//!
//! A replica's clients only read, so they give way to its applier, to our statements and to the first writes after its
//! promotion. A primary's own clients are never disconnected here.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::blockers::{self, Session};
use super::spared::is_exempt;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, Target};

const METADATA_LOCKS: &str = "SELECT OWNER_THREAD_ID AS thread, OWNER_EVENT_ID AS event, \
     LOCK_STATUS = 'PENDING' AS pending, OBJECT_TYPE = 'TABLE' AS on_table, \
     CONCAT_WS('.', OBJECT_TYPE, OBJECT_SCHEMA, OBJECT_NAME) AS object FROM performance_schema.metadata_locks \
     WHERE NOT OBJECT_SCHEMA <=> 'performance_schema'";
const ROW_WAITS: &str = "SELECT DISTINCT REQUESTING_THREAD_ID AS waiter, BLOCKING_THREAD_ID AS holder \
     FROM performance_schema.data_lock_waits";

/// Matches the locks of `LOCK INSTANCE FOR BACKUP` and `FLUSH TABLES WITH READ LOCK`.
pub(crate) const BACKUP_LOCKS: &str = "LOCK_TYPE = 'SHARED' AND OBJECT_TYPE IN ('BACKUP LOCK', 'GLOBAL')";

/// How often our statement is checked for a lock wait. It gives up on most locks after a second.
const WATCH_INTERVAL: Duration = Duration::from_millis(700);
/// How long an action runs before it is assumed to wait for a replication thread.
const STALL_TIME: Duration = Duration::from_secs(2);

/// How long after a promotion the locks of earlier readers are watched, and how often.
const FIRST_WRITES: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(400);
/// How long listing those locks may delay a promotion.
const LISTING_TIMEOUT: Duration = Duration::from_millis(200);
/// The free connections that a new primary needs for its replicas, their agents and the first clients.
const SPARE_CONNECTIONS: u64 = 5;

/// A metadata lock that a thread holds, or waits for if it is `pending`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lock {
    thread: u64,
    /// The event id, which distinguishes this lock from the same thread's later locks on this object.
    event: u64,
    object: String,
    on_table: bool,
    pending: bool,
}

/// A wait for a row lock, with the ids of both threads.
struct RowWait {
    waiter: u64,
    holder: u64,
}

async fn metadata_locks(conn: &mut LazyConnection, limit: Duration) -> Result<BTreeSet<Lock>, MysqlError> {
    let lock = |row: &Row| Lock {
        thread: row.number("thread").unwrap_or(0),
        event: row.number("event").unwrap_or(0),
        object: row.lossy_text("object"),
        on_table: row.is_on("on_table"),
        pending: row.is_on("pending"),
    };
    Ok(conn.rows(METADATA_LOCKS, limit).await?.iter().map(lock).collect())
}

/// One sample of who waits and who holds what. It is joined here, because SQL would take quadratic time.
struct Waits {
    sessions: Vec<Session>,
    locks: BTreeSet<Lock>,
    rows: Vec<RowWait>,
}

impl Waits {
    async fn read(conn: &mut LazyConnection) -> Result<Self, MysqlError> {
        let sessions = blockers::sessions(conn, STATEMENT_TIMEOUT).await?;
        let locks = metadata_locks(conn, STATEMENT_TIMEOUT).await?;

        let mut rows = Vec::new();
        for row in conn.rows(ROW_WAITS, STATEMENT_TIMEOUT).await? {
            if let Some(waiter) = row.number("waiter")
                && let Some(holder) = row.number("holder")
            {
                rows.push(RowWait { waiter, holder });
            }
        }
        Ok(Self { sessions, locks, rows })
    }

    fn clients(&self) -> impl Iterator<Item = &Session> {
        self.sessions
            .iter()
            .filter(|session| !session.is_system && !session.replicates)
    }

    /// Returns the clients that hold a metadata lock or a row lock for which a session selected by `is_waiter` waits.
    fn holders(&self, is_waiter: impl Fn(&Session) -> bool) -> Vec<&Session> {
        let mut waiters = BTreeSet::new();
        // These threads get the table's metadata lock, and then wait for the sessions that have the table open.
        let mut table_openers = BTreeSet::new();
        for session in self.sessions.iter().filter(|session| is_waiter(session)) {
            waiters.insert(session.thread);
            if session.waits_for_open_table() {
                table_openers.insert(session.thread);
            }
        }

        let mut awaited_objects = BTreeSet::new();
        for lock in &self.locks {
            let awaits_lock = lock.pending && waiters.contains(&lock.thread);
            let awaits_table = !lock.pending && lock.on_table && table_openers.contains(&lock.thread);
            if awaits_lock || awaits_table {
                awaited_objects.insert(&lock.object);
            }
        }

        let mut holders = BTreeSet::new();
        for lock in &self.locks {
            if !lock.pending && awaited_objects.contains(&lock.object) {
                holders.insert(lock.thread);
            }
        }
        for row_wait in &self.rows {
            if waiters.contains(&row_wait.waiter) {
                holders.insert(row_wait.holder);
            }
        }

        self.clients()
            .filter(|session| holders.contains(&session.thread))
            .collect()
    }

    /// Returns the [`Self::holders`] that are not waiters themselves. If there are none although a waiter is blocked by
    /// a lock, the holder is unknown, so returns every client except the agent.
    fn suspects(&self, is_waiter: impl Fn(&Session) -> bool, agent_user: &str) -> Vec<&Session> {
        let mut holders = self.holders(&is_waiter);
        holders.retain(|session| !is_waiter(session));
        if !holders.is_empty() {
            return holders;
        }

        let is_blocked = self
            .sessions
            .iter()
            .any(|session| is_waiter(session) && session.waits_for_lock());
        if !is_blocked {
            return Vec::new();
        }
        self.clients().filter(|session| session.user != agent_user).collect()
    }
}

/// Logs and kills the sessions. `blocked` names what they hold up, such as "the applier".
async fn kill(conn: &mut LazyConnection, sessions: &[&Session], blocked: &str) -> Result<(), MysqlError> {
    for Session { id, user, .. } in sessions {
        tracing::warn!(
            event = "applier_freed",
            id,
            user,
            "killing a session whose lock blocks {blocked}"
        );
    }
    conn.kill(sessions.iter().map(|session| session.id).collect()).await
}

/// Kills the clients that hold up the sessions selected by `is_waiter`, which the log calls `blocked`. Returns whether
/// there were any.
pub(crate) async fn unblock(
    conn: &mut LazyConnection,
    is_waiter: impl Fn(&Session) -> bool,
    blocked: &str,
) -> Result<bool, MysqlError> {
    let waits = Waits::read(conn).await?;
    let suspects = waits.suspects(is_waiter, conn.target().user());
    kill(conn, &suspects, blocked).await?;
    Ok(!suspects.is_empty())
}

/// Keeps killing the clients that hold up our session `id`, directly or through a replication thread. Never returns.
pub(crate) async fn keep_unblocked<T>(target: Target, id: Option<u32>) -> T {
    let mut conn = LazyConnection::new(target);
    let started = Instant::now();
    let own_id = id.map(u64::from);

    loop {
        sleep(WATCH_INTERVAL).await;

        let is_stalled = started.elapsed() >= STALL_TIME;
        let is_waiter = |session: &Session| Some(session.id) == own_id || (is_stalled && session.replicates);
        if let Err(error) = unblock(&mut conn, is_waiter, "the failover").await {
            tracing::debug!(%error, "cannot look for sessions that block the failover");
        }
    }
}

/// Returns the locks on a replica that is about to be promoted, for [`unblock_first_writes`].
pub(crate) async fn reader_locks(conn: &mut LazyConnection) -> BTreeSet<Lock> {
    metadata_locks(conn, LISTING_TIMEOUT).await.unwrap_or_default()
}

/// Closes the idle client connections of a full server, so that its replicas can log in. Sessions with one of `locks`
/// are in a transaction or a backup, and stay.
pub(crate) async fn free_connections(
    conn: &mut LazyConnection,
    locks: &BTreeSet<Lock>,
    spare_users: &[String],
) -> Result<(), MysqlError> {
    const FREE: &str = "SELECT CAST(GREATEST(@@global.max_connections - VARIABLE_VALUE, 0) AS UNSIGNED) AS free \
         FROM performance_schema.global_status WHERE VARIABLE_NAME = 'Threads_connected'";

    let free = conn.row(FREE, LISTING_TIMEOUT).await?.number("free");
    let is_full = free.is_some_and(|free| free < SPARE_CONNECTIONS);
    if !is_full {
        return Ok(());
    }

    let holders: BTreeSet<u64> = locks.iter().map(|lock| lock.thread).collect();
    let mut sessions = blockers::sessions(conn, STATEMENT_TIMEOUT).await?;
    sessions.retain(|session| session.is_idle() && !session.is_system && !holders.contains(&session.thread));
    sessions.retain(|session| !is_exempt(session, conn.target().user(), spare_users));

    tracing::warn!(
        event = "make_room",
        count = sessions.len(),
        "the server is full; closing idle connections"
    );
    conn.kill(sessions.iter().map(|session| session.id).collect()).await
}

/// Kills the clients that hold up a statement on a new primary, if they have held a lock since before its promotion.
/// Whoever holds a row lock or has a table open also has a metadata lock.
pub(crate) async fn unblock_first_writes(target: Target, mut reader_locks: BTreeSet<Lock>) -> Result<(), MysqlError> {
    let mut conn = LazyConnection::new(target);
    let started = Instant::now();
    let mut previous_blockers = BTreeSet::new();

    while !reader_locks.is_empty() && started.elapsed() < FIRST_WRITES {
        sleep(POLL).await;
        let waits = Waits::read(&mut conn).await?;
        reader_locks.retain(|lock| waits.locks.contains(lock));
        let readers: BTreeSet<u64> = reader_locks.iter().map(|lock| lock.thread).collect();

        let mut holders = waits.holders(|waiter| !can_wait_for_backup(waiter) && !readers.contains(&waiter.thread));
        holders.retain(|session| readers.contains(&session.thread));
        let current_blockers = holders.iter().map(|session| session.id).collect();

        // A reader must block in two samples in a row, so that a brief wait costs nobody a connection.
        holders.retain(|session| previous_blockers.contains(&session.id));
        kill(&mut conn, &holders, "writes on the new primary").await?;
        previous_blockers = current_blockers;
    }
    Ok(())
}

/// Returns whether the session runs an account change or DDL, which can wait for a backup to finish.
fn can_wait_for_backup(session: &Session) -> bool {
    session.agent_statement.starts_with("ALTER") || session.state == "Waiting for backup lock"
}

/// Describes another session that holds a metadata lock which matches the SQL `condition`. `None` if there is none.
pub(crate) async fn holder(
    conn: &mut Connection,
    condition: &str,
    limit: Duration,
) -> Result<Option<String>, MysqlError> {
    let sql = format!(
        "SELECT PROCESSLIST_ID AS id, PROCESSLIST_USER AS user, OBJECT_TYPE AS kind \
         FROM performance_schema.metadata_locks JOIN performance_schema.threads ON THREAD_ID = OWNER_THREAD_ID \
         WHERE LOCK_STATUS = 'GRANTED' AND PROCESSLIST_ID <> CONNECTION_ID() AND ({condition}) LIMIT 1"
    );
    let rows = conn.rows(&sql, limit).await?;
    let Some(row) = rows.first() else { return Ok(None) };

    let lock = match row.text_or_empty("kind").as_str() {
        "BACKUP LOCK" => "a backup lock (LOCK INSTANCE FOR BACKUP)",
        "GLOBAL" => "a backup's global read lock (FLUSH TABLES WITH READ LOCK)",
        _ => "a metadata lock",
    };
    let id = row.text_or_empty("id");
    let user = row.text_or_empty("user");
    Ok(Some(format!("session {id} of {user}, which holds {lock}")))
}

/// Describes a running backup. `None` if there is none, or if the server rejects the queries.
pub(crate) async fn backup(conn: &mut Connection, limit: Duration) -> Result<Option<String>, MysqlError> {
    let mut found = holder(conn, BACKUP_LOCKS, limit).await;
    if matches!(found, Ok(None)) {
        found = backup_program(conn, limit).await;
    }

    // A missing privilege must not fail the probe.
    if matches!(found, Err(MysqlError::Server { .. })) {
        return Ok(None);
    }
    found
}

/// Describes a session of a backup tool, if any. A dump from a snapshot holds no backup lock, so it is recognized by
/// its program name. Any client can claim that name, so its account must also have stopped replication.
async fn backup_program(conn: &mut Connection, limit: Duration) -> Result<Option<String>, MysqlError> {
    const PROGRAMS: &str = "SELECT PROCESSLIST_ID AS id, ATTR_VALUE AS program \
         FROM performance_schema.session_connect_attrs JOIN performance_schema.threads USING (PROCESSLIST_ID) \
         WHERE ATTR_NAME = 'program_name' AND PROCESSLIST_USER IN (SELECT USER \
          FROM performance_schema.events_statements_summary_by_user_by_event_name WHERE COUNT_STAR > SUM_ERRORS \
          AND EVENT_NAME IN ('statement/sql/replica_stop', 'statement/sql/slave_stop')) \
         AND ATTR_VALUE IN ('mysqldump', 'mysqlpump', 'mydumper', 'xtrabackup', 'mysqlbackup') LIMIT 1";

    let rows = conn.rows(PROGRAMS, limit).await?;
    let Some(row) = rows.first() else { return Ok(None) };

    let id = row.text_or_empty("id");
    let program = row.text_or_empty("program");
    Ok(Some(format!("session {id}, which runs {program}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Thread 1 is the applier, and has this state. Returns the clients to kill.
    fn suspects(state: &str, locks: &[(u64, &str, bool)]) -> Vec<u64> {
        let session = |thread, user: &str| Session {
            thread,
            user: user.into(),
            ..Session::default()
        };
        let applier = Session {
            replicates: true,
            state: state.into(),
            ..session(1, "applier")
        };
        let lock = |&(thread, object, pending): &(u64, &str, bool)| Lock {
            thread,
            event: 0,
            object: object.into(),
            on_table: true,
            pending,
        };
        let sessions = vec![applier, session(2, "app"), session(3, "app"), session(4, "agent")];
        let waits = Waits {
            sessions,
            locks: locks.iter().map(lock).collect(),
            rows: Vec::new(),
        };
        waits
            .suspects(|session| session.replicates, "agent")
            .iter()
            .map(|session| session.thread)
            .collect()
    }

    #[test]
    fn bystanders_are_killed_only_if_the_holder_is_unknown() {
        let locks = |pending| [(1, "t", pending), (2, "t", false), (3, "u", false)];
        assert_eq!(suspects("Waiting for table metadata lock", &locks(true)), [2]);
        assert_eq!(suspects("Waiting for table flush", &locks(false)), [2]);
        assert_eq!(suspects("Waiting for table level lock", &locks(false)), [2]);
        assert_eq!(suspects("Waiting for tablespace metadata lock", &[]), [2, 3]);
        for busy in ["altering table", "Waiting for an event from Coordinator"] {
            assert_eq!(suspects(busy, &locks(false)), [0; 0], "{busy}");
        }
    }
}

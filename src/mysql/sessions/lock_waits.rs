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

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lock {
    thread: u64,
    /// Tells it from the same thread's later locks on this object.
    event: u64,
    object: String,
    on_table: bool,
    pending: bool,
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
    /// The threads that wait for a row lock, each with a holder.
    rows: Vec<(u64, u64)>,
}

impl Waits {
    async fn read(conn: &mut LazyConnection) -> Result<Self, MysqlError> {
        let sessions = blockers::sessions(conn, STATEMENT_TIMEOUT).await?;
        let locks = metadata_locks(conn, STATEMENT_TIMEOUT).await?;
        let rows = conn.rows(ROW_WAITS, STATEMENT_TIMEOUT).await?;
        let rows = rows
            .iter()
            .filter_map(|row| row.number("waiter").zip(row.number("holder")))
            .collect();
        Ok(Self { sessions, locks, rows })
    }

    fn clients(&self) -> impl Iterator<Item = &Session> {
        self.sessions
            .iter()
            .filter(|session| !session.is_system && !session.replicates)
    }

    /// Returns the clients that hold something for which one of these sessions waits.
    fn holders(&self, is_waiter: impl Fn(&Session) -> bool) -> Vec<&Session> {
        let waiters = self.sessions.iter().filter(|session| is_waiter(session));
        let all: BTreeSet<u64> = waiters.clone().map(|session| session.thread).collect();
        // These get the table's metadata lock, and then wait for those who have the table open.
        let opening: BTreeSet<u64> = waiters
            .filter(|session| session.waits_for_open_table())
            .map(|session| session.thread)
            .collect();
        let is_wanted = |lock: &&Lock| match lock.pending {
            true => all.contains(&lock.thread),
            false => lock.on_table && opening.contains(&lock.thread),
        };
        let wanted: BTreeSet<&str> = self
            .locks
            .iter()
            .filter(is_wanted)
            .map(|lock| lock.object.as_str())
            .collect();
        let held = self
            .locks
            .iter()
            .filter(|lock| !lock.pending && wanted.contains(lock.object.as_str()));
        let rows = self
            .rows
            .iter()
            .filter(|(waiter, _)| all.contains(waiter))
            .map(|(_, holder)| *holder);
        let holders: BTreeSet<u64> = held.map(|lock| lock.thread).chain(rows).collect();
        self.clients()
            .filter(|session| holders.contains(&session.thread))
            .collect()
    }

    /// Like [`Self::holders`], but if a lock's holder cannot be found, it may be any client except the agent.
    fn suspects(&self, is_waiter: impl Fn(&Session) -> bool, agent_user: &str) -> Vec<&Session> {
        let mut suspects = self.holders(&is_waiter);
        suspects.retain(|session| !is_waiter(session));
        if suspects.is_empty()
            && self
                .sessions
                .iter()
                .any(|session| is_waiter(session) && session.waits_for_lock())
        {
            suspects.extend(self.clients().filter(|session| session.user != agent_user));
        }
        suspects
    }
}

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

/// Kills the clients that hold up these sessions. Returns whether there were any.
pub(crate) async fn unblock(
    conn: &mut LazyConnection,
    is_waiter: impl Fn(&Session) -> bool,
    blocked: &str,
) -> Result<bool, MysqlError> {
    let waits = Waits::read(conn).await?;
    let suspects = waits.suspects(is_waiter, conn.target().user());
    kill(conn, &suspects, blocked).await.map(|()| !suspects.is_empty())
}

/// Keeps killing the clients that hold up our session `id`, directly or through a replication thread. Never returns.
pub(crate) async fn keep_unblocked<T>(target: Target, id: Option<u32>) -> T {
    let (mut conn, started) = (LazyConnection::new(target), Instant::now());
    loop {
        sleep(WATCH_INTERVAL).await;
        let is_stalled = started.elapsed() >= STALL_TIME;
        let is_waiter = |session: &Session| Some(session.id) == id.map(u64::from) || (is_stalled && session.replicates);
        if let Err(error) = unblock(&mut conn, is_waiter, "the failover").await {
            tracing::debug!(%error, "cannot look for sessions that block the failover");
        }
    }
}

/// Returns the locks on a replica that is about to be promoted, for [`unblock_first_writes`].
pub(crate) async fn of_readers(conn: &mut LazyConnection) -> BTreeSet<Lock> {
    metadata_locks(conn, LISTING_TIMEOUT).await.unwrap_or_default()
}

/// Closes the idle client connections of a full server, so that its replicas can log in. Sessions with one of `locks`
/// are in a transaction or a backup, and stay.
pub(crate) async fn make_room(
    conn: &mut LazyConnection,
    locks: &BTreeSet<Lock>,
    spare_users: &[String],
) -> Result<(), MysqlError> {
    const FREE: &str = "SELECT CAST(GREATEST(@@global.max_connections - VARIABLE_VALUE, 0) AS UNSIGNED) AS free \
         FROM performance_schema.global_status WHERE VARIABLE_NAME = 'Threads_connected'";
    if conn
        .row(FREE, LISTING_TIMEOUT)
        .await?
        .number("free")
        .is_none_or(|free| free >= SPARE_CONNECTIONS)
    {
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
pub(crate) async fn unblock_first_writes(target: Target, mut earlier: BTreeSet<Lock>) -> Result<(), MysqlError> {
    let (mut conn, started) = (LazyConnection::new(target), Instant::now());
    let mut blocking = BTreeSet::new();
    while !earlier.is_empty() && started.elapsed() < FIRST_WRITES {
        sleep(POLL).await;
        let waits = Waits::read(&mut conn).await?;
        earlier.retain(|lock| waits.locks.contains(lock));
        let readers: BTreeSet<u64> = earlier.iter().map(|lock| lock.thread).collect();
        // Account changes and DDL can wait for a backup to finish.
        let can_wait = |session: &Session| {
            session.agent_statement.starts_with("ALTER") || session.state == "Waiting for backup lock"
        };
        let mut holders = waits.holders(|session| !can_wait(session) && !readers.contains(&session.thread));
        holders.retain(|session| readers.contains(&session.thread));
        // Two samples, so that a brief wait costs nobody a connection.
        let before = std::mem::replace(&mut blocking, holders.iter().map(|session| session.id).collect());
        holders.retain(|session| before.contains(&session.id));
        kill(&mut conn, &holders, "writes on the new primary").await?;
    }
    Ok(())
}

/// Describes another session that holds a metadata lock which matches the SQL `condition`.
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
    Ok(conn.rows(&sql, limit).await?.first().map(|row| {
        let lock = match row.text_or_empty("kind").as_str() {
            "BACKUP LOCK" => "a backup lock (LOCK INSTANCE FOR BACKUP)",
            "GLOBAL" => "a backup's global read lock (FLUSH TABLES WITH READ LOCK)",
            _ => "a metadata lock",
        };
        format!(
            "session {} of {}, which holds {lock}",
            row.text_or_empty("id"),
            row.text_or_empty("user")
        )
    }))
}

/// Describes a running backup. A dump from a snapshot holds no such lock, so it is known by the name that it gives
/// itself. Any client can claim that name, so its account must also have stopped replication.
pub(crate) async fn backup(conn: &mut Connection, limit: Duration) -> Result<Option<String>, MysqlError> {
    const PROGRAMS: &str = "SELECT PROCESSLIST_ID AS id, ATTR_VALUE AS program \
         FROM performance_schema.session_connect_attrs JOIN performance_schema.threads USING (PROCESSLIST_ID) \
         WHERE ATTR_NAME = 'program_name' AND PROCESSLIST_USER IN (SELECT USER \
          FROM performance_schema.events_statements_summary_by_user_by_event_name WHERE COUNT_STAR > SUM_ERRORS \
          AND EVENT_NAME IN ('statement/sql/replica_stop', 'statement/sql/slave_stop')) \
         AND ATTR_VALUE IN ('mysqldump', 'mysqlpump', 'mydumper', 'xtrabackup', 'mysqlbackup') LIMIT 1";
    let found = match holder(conn, BACKUP_LOCKS, limit).await {
        Ok(None) => conn.rows(PROGRAMS, limit).await.map(|rows| {
            rows.first().map(|row| {
                format!(
                    "session {}, which runs {}",
                    row.text_or_empty("id"),
                    row.text_or_empty("program")
                )
            })
        }),
        found => found,
    };
    // A missing privilege must not fail the probe.
    if matches!(found, Err(MysqlError::Server { .. })) {
        Ok(None)
    } else {
        found
    }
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

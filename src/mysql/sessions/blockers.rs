//! Finds and describes the sessions that block a statement.
//!
//! A client chooses its command and its statement's text, so neither earns it any trust. The text may also contain
//! application data, and descriptions are published. It therefore does not leave this module.

use std::time::Duration;

use mysql_ha_client::lexer::keywords;
use mysql_ha_core::model::message::Message;

use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{LazyConnection, Row};

/// A session as the process list shows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Session {
    /// For `KILL`.
    pub id: u64,
    /// Its `THREAD_ID` in `performance_schema`.
    pub thread: u64,
    /// An applier or IO thread.
    pub replicates: bool,
    /// Account name; `system user` and `event_scheduler` for the server's own threads.
    pub user: String,
    /// A server thread, a dump thread or an unfinished login. These never count as blockers.
    pub is_system: bool,
    /// What the server does for it. Empty while it is idle.
    pub state: String,
    /// Holds a `GLOBAL` or `COMMIT` metadata lock, which can block read-only. Write statements, `LOCK TABLES … WRITE`
    /// and `FLUSH TABLES WITH READ LOCK` take these.
    pub holds_lock: bool,
    /// Holds or awaits a metadata lock that a write needs. A transaction keeps those on its tables until it ends.
    pub may_write: bool,
    /// Holds such a lock.
    pub holds_write_lock: bool,
    /// The beginning of its statement, if the session is the agent's. Empty otherwise.
    pub agent_statement: String,
    /// It appears to run an account statement. Only messages may depend on this.
    pub changes_accounts: bool,
    /// The `TIME` column. The server rounds it, so only 2 or more guarantees that a full second has passed.
    pub seconds: u64,
}

/// A commit waits for semi-sync.
pub const NO_ACKNOWLEDGEMENT: &str = "no replica acknowledges the commit (semi-sync)";
/// Appended if a blocked commit is an account statement. It holds the ACL lock
/// (`docs/internals/hazards.md#47-deadlocked-commits`).
const LOGINS_BLOCKED: &str = "a blocked account statement prevents all logins until a replica is back";

/// The beginning of the state of a session whose commit waits for semi-sync.
const WAITING_FOR_ACK: &str = "Waiting for semi-sync ACK";

/// Session states in which the agent's write can block on a healthy server, with their explanations.
const BENIGN_STATES: [(&str, &str); 7] = [
    (WAITING_FOR_ACK, NO_ACKNOWLEDGEMENT),
    (
        "Waiting for global read lock",
        "a global read lock (FLUSH TABLES WITH READ LOCK, a backup)",
    ),
    (
        "Waiting for commit lock",
        "a global read lock (FLUSH TABLES WITH READ LOCK, a backup)",
    ),
    ("Waiting for table flush", "FLUSH TABLES (a backup)"),
    ("Waiting for schema metadata lock", "DDL on the heartbeat schema"),
    ("Waiting for backup lock", "LOCK INSTANCE FOR BACKUP"),
    (
        "Waiting for table metadata lock",
        "a lock on the heartbeat table (LOCK TABLES, or DDL on it)",
    ),
];

/// Returns a benign explanation for a session state. There is none for a full disk or a hung storage engine.
pub fn benign_explanation(state: &str) -> Option<&'static str> {
    BENIGN_STATES
        .iter()
        .find(|(start, _)| state.starts_with(start))
        .map(|(_, explanation)| *explanation)
}

/// Explains a commit that waits for semi-sync, and says if an account statement among `sessions` also blocks logins.
pub fn describe_ack_wait(sessions: &[Session]) -> Message {
    let message = Message::new(NO_ACKNOWLEDGEMENT);

    // Match the statement. Behind another blocked commit, its state is just `waiting for handler commit`.
    if !sessions.iter().any(|session| session.changes_accounts) {
        return message;
    }

    message.and(LOGINS_BLOCKED)
}

impl Session {
    pub fn waits_for_ack(&self) -> bool {
        self.state.starts_with(WAITING_FOR_ACK)
    }

    /// Whether it waits for an acknowledgement, or is queued behind a commit that may.
    pub fn is_committing(&self) -> bool {
        self.waits_for_ack() || self.state == "waiting for handler commit"
    }

    /// Whether it waits for one of the two locks that make up a global read lock.
    pub(crate) fn waits_for_read_lock(&self) -> bool {
        matches!(
            self.state.as_str(),
            "Waiting for global read lock" | "Waiting for commit lock"
        )
    }

    /// Whether it waits for any lock but a row lock ("General Thread States" in the manual).
    pub(super) fn waits_for_lock(&self) -> bool {
        // A client owns its `gtid_next`. WAIT_FOR_EXECUTED_GTID_SET has the same state, but waits for no lock.
        let waits_for_gtid = self.replicates && self.state == "Waiting for GTID to be committed";
        let waits_for_metadata = self.state.starts_with("Waiting for ") && self.state.ends_with(" lock");
        self.waits_for_open_table() || waits_for_metadata || waits_for_gtid
    }

    /// Whether it waits for other sessions to close or unlock a table.
    pub(super) fn waits_for_open_table(&self) -> bool {
        matches!(
            self.state.as_str(),
            "Waiting for table flush" | "Waiting for table level lock"
        )
    }

    pub fn is_idle(&self) -> bool {
        self.state.is_empty()
    }

    /// Whether this session has held a lock that blocks read-only for over a second. Ordinary statements finish sooner.
    pub fn is_long_blocker(&self) -> bool {
        self.holds_lock && !self.is_system && self.seconds >= 2
    }

    pub fn describe_with_duration(&self) -> String {
        format!("{} (for {} s)", self.describe(), self.seconds)
    }

    fn describe(&self) -> String {
        let activity = if self.is_idle() {
            "idle in a transaction or holding locks"
        } else {
            &self.state
        };
        format!("session {} of {}: {activity}", self.id, self.user)
    }
}

/// SQL that tests whether the thread `t` of `performance_schema.threads` sends the binary log.
///
/// The command proves nothing: MySQL shows what a client has asked for, also while it sends the denial. These states
/// ("Replication Source Thread States" in the manual) are entered only after the privilege check.
macro_rules! is_dump_thread {
    () => {
        "(t.PROCESSLIST_STATE LIKE 'Sending binlog event to %' \
         OR t.PROCESSLIST_STATE LIKE '% has sent all binlog to %' \
         OR t.PROCESSLIST_STATE LIKE 'Finished reading one binlog%')"
    };
}
pub(in crate::mysql) use is_dump_thread;

/// Lists all other sessions. Reads only `performance_schema`, so their locks cannot block it.
pub async fn sessions(conn: &mut LazyConnection, limit: Duration) -> Result<Vec<Session>, MysqlError> {
    list(conn, "TRUE", limit).await
}

/// Like [`sessions`], without those that are idle and have not written. A pool can have thousands of them.
pub(crate) async fn active_sessions(conn: &mut LazyConnection, limit: Duration) -> Result<Vec<Session>, MysqlError> {
    let is_active = format!("t.PROCESSLIST_COMMAND <> 'Sleep' OR {}", has_lock(WRITE_LOCK));
    list(conn, &is_active, limit).await
}

/// SQL that tests whether the metadata lock `l` is one that a write needs.
const WRITE_LOCK: &str = "(l.OBJECT_TYPE IN ('GLOBAL', 'COMMIT') \
     OR (l.OBJECT_TYPE = 'TABLE' \
     AND l.LOCK_TYPE NOT IN ('SHARED', 'SHARED_HIGH_PRIO', 'SHARED_READ', 'SHARED_READ_ONLY')))";

/// Returns SQL that tests whether the thread `t` has a metadata lock `l` which meets `condition`.
fn has_lock(condition: &str) -> String {
    format!(
        "t.THREAD_ID IN (SELECT /*+ SUBQUERY(MATERIALIZATION) */ l.OWNER_THREAD_ID \
         FROM performance_schema.metadata_locks l USE INDEX () WHERE {condition})"
    )
}

/// Lists the other sessions whose thread `t` meets the SQL `condition`.
async fn list(conn: &mut LazyConnection, condition: &str, limit: Duration) -> Result<Vec<Session>, MysqlError> {
    let holds_lock = has_lock("l.LOCK_STATUS = 'GRANTED' AND l.OBJECT_TYPE IN ('GLOBAL', 'COMMIT')");
    let may_write = has_lock(WRITE_LOCK);
    let holds_write_lock = has_lock(&format!("l.LOCK_STATUS = 'GRANTED' AND {WRITE_LOCK}"));
    let is_dump_thread = is_dump_thread!();

    // Each index lookup in performance_schema scans the table, which is quadratic in a join. A hash join is linear.
    // With the default buffer, it would spill to disk. MySQL allocates only what it needs.
    let sql = format!(
        "SELECT /*+ SET_VAR(join_buffer_size = 256M) */ \
         p.ID = CONNECTION_ID() AS own, p.ID AS id, p.USER AS user, p.STATE AS state, \
         p.TIME AS seconds, LEFT(p.INFO, 120) AS statement, t.THREAD_ID AS thread, \
         t.NAME LIKE 'thread/sql/slave%' OR t.NAME LIKE 'thread/sql/replica%' AS replicates, \
         {holds_lock} AS holds_lock, {may_write} AS may_write, {holds_write_lock} AS holds_write_lock, \
         p.USER IN ('system user', 'event_scheduler', 'unauthenticated user') \
         OR (p.COMMAND = 'Daemon' AND t.CONNECTION_TYPE IS NULL) OR {is_dump_thread} AS is_system \
         FROM performance_schema.processlist p USE INDEX () \
         JOIN performance_schema.threads t USE INDEX () ON t.PROCESSLIST_ID = p.ID WHERE {condition}"
    );
    let rows = conn.rows(&sql, limit).await?;

    // Without our own session, the list is not working. Taking it as empty could let unacknowledged commits return OK
    // (`docs/internals/hazards.md#8-clean-shutdown`, `docs/internals/hazards.md#10-released-commits`).
    if !rows.iter().any(|row| row.is_on("own")) {
        return Err(MysqlError::NoProcessList {
            at: conn.target().location().to_string(),
        });
    }

    let others = rows.iter().filter(|row| !row.is_on("own"));
    Ok(others.map(|row| parse_session(row, conn.target().user())).collect())
}

const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the sessions that would block read-only. They must appear in two samples: locks and sessions are not read
/// atomically, so a long-idle session that just started writing can look like a long lock holder.
pub async fn long_blockers(conn: &mut LazyConnection, limit: Duration) -> Result<Vec<Session>, MysqlError> {
    let mut first = sessions(conn, limit).await?;
    first.retain(Session::is_long_blocker);
    if first.is_empty() {
        return Ok(first);
    }

    tokio::time::sleep(SAMPLE_INTERVAL).await;
    let mut second = sessions(conn, limit).await?;
    second.retain(|session| session.is_long_blocker() && first.iter().any(|before| before.id == session.id));
    Ok(second)
}

fn parse_session(row: &Row, agent_user: &str) -> Session {
    let user = row.text_or_empty("user");
    let statement = row.text_or_empty("statement");
    Session {
        id: row.number("id").unwrap_or(0),
        thread: row.number("thread").unwrap_or(0),
        replicates: row.is_on("replicates"),
        is_system: row.is_on("is_system"),
        state: row.text_or_empty("state"),
        holds_lock: row.is_on("holds_lock"),
        may_write: row.is_on("may_write"),
        holds_write_lock: row.is_on("holds_write_lock"),
        seconds: row.number("seconds").unwrap_or(0),
        changes_accounts: is_account_statement(&statement),
        agent_statement: if user == agent_user { statement } else { String::new() },
        user,
    }
}

/// Returns whether the statement's first keywords show that it changes a user, a role or their privileges.
fn is_account_statement(statement: &str) -> bool {
    let words = keywords(statement.as_bytes()).unwrap_or_default();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();

    matches!(
        words[..],
        ["CREATE" | "ALTER" | "DROP" | "RENAME", "USER" | "ROLE"]
            | ["GRANT" | "REVOKE", ..]
            | ["SET", "PASSWORD" | "DEFAULT"]
    )
}

/// Describes up to three lock holders that are not waiting themselves. Empty if there are none.
pub fn describe_holders(sessions: &[Session]) -> String {
    const MAX_LISTED: usize = 3;

    let holders = sessions
        .iter()
        .filter(|session| session.holds_lock && !session.is_system && !session.state.starts_with("Waiting for"));
    let descriptions: Vec<String> = holders.take(MAX_LISTED).map(Session::describe).collect();
    descriptions.join("; ")
}

/// Describes the likely blockers for an error message.
pub fn describe(sessions: &[Session]) -> String {
    const MAX_LISTED: usize = 5;

    let waiting_commits = sessions.iter().filter(|session| session.waits_for_ack()).count();
    if waiting_commits > 0 {
        return format!("{waiting_commits} commit(s) waiting for a semi-sync acknowledgement");
    }

    let busy = sessions
        .iter()
        .filter(|session| !session.is_system && (session.holds_lock || !session.is_idle()));
    let descriptions: Vec<String> = busy.take(MAX_LISTED).map(Session::describe).collect();
    if descriptions.is_empty() {
        return "no blocking session found".into();
    }
    descriptions.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_not_a_benign_wait() {
        assert!(benign_explanation("Waiting for semi-sync ACK from replica").is_some());
        assert!(benign_explanation("Waiting for semi-sync ACK from slave").is_some());
        for state in ["waiting for handler commit", "", "Waiting for disk space", "updating"] {
            assert_eq!(benign_explanation(state), None, "{state}");
        }
    }

    fn session(state: &str, seconds: u64) -> Session {
        Session {
            id: 7,
            user: "app".into(),
            state: state.into(),
            holds_lock: true,
            seconds,
            ..Session::default()
        }
    }

    #[test]
    fn waiting_account_statement_adds_a_hint() {
        let account = Session {
            changes_accounts: true,
            ..session("waiting for handler commit", 0)
        };
        let commit = session("Waiting for semi-sync ACK from replica", 0);
        let message = describe_ack_wait(&[commit.clone(), account]).to_string();
        assert!(
            message.starts_with(NO_ACKNOWLEDGEMENT) && message.contains("logins"),
            "{message}"
        );
        assert_eq!(describe_ack_wait(&[commit]).to_string(), NO_ACKNOWLEDGEMENT);
    }

    #[test]
    fn system_threads_are_never_reported() {
        let system = Session {
            is_system: true,
            ..session("Waiting on empty queue", 60)
        };
        assert!(!system.is_long_blocker());
        assert_eq!(
            describe(&[system, session("executing", 0)]),
            "session 7 of app: executing"
        );
    }

    #[test]
    fn distinguishes_long_lock_holders_from_short_writes() {
        assert!(session("", 2).is_long_blocker() && session("copy to tmp table", 60).is_long_blocker());
        // A TIME of 1 can mean anything from 0 to 2 seconds.
        assert!(!session("updating", 1).is_long_blocker());
        assert!(
            !Session {
                holds_lock: false,
                ..session("", 60)
            }
            .is_long_blocker()
        );
        assert_eq!(
            session("", 60).describe_with_duration(),
            "session 7 of app: idle in a transaction or holding locks (for 60 s)"
        );
        let all = [session("Waiting for global read lock", 60), session("", 3)];
        assert_eq!(
            describe_holders(&all),
            "session 7 of app: idle in a transaction or holding locks"
        );
    }
}

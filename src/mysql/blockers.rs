//! Finds and describes the sessions that block a statement.

use std::time::Duration;

use super::connect::{LazyConnection, Row, STATEMENT_TIMEOUT};
use super::error::{MysqlError, code};

/// A session as the process list shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// For `KILL`.
    pub id: u64,
    /// Account name; `system user` and `event_scheduler` for the server's own threads.
    pub user: String,
    /// `Query`, `Sleep`, `Binlog Dump GTID`, …
    pub command: String,
    pub state: String,
    /// Holds a `GLOBAL` or `COMMIT` metadata lock, which can block read-only. Write statements, `LOCK TABLES … WRITE`
    /// and `FLUSH TABLES WITH READ LOCK` take these.
    pub holds_lock: bool,
    /// The beginning of its statement.
    pub statement: String,
    /// The `TIME` column. The server rounds it, so only 2 or more guarantees that a full second has passed.
    pub seconds: u64,
}

/// A commit waits for semi-sync.
pub const NO_ACKNOWLEDGEMENT: &str = "no replica acknowledges the commit (semi-sync)";
/// Appended if a blocked commit is an account statement. It holds the ACL lock, so bringing a replica back does not
/// help (`docs/hazards.md#16-stuck-commits`).
const LOGINS_BLOCKED: &str = "a blocked account statement prevents all logins, including replicas; \
     hint: set degrade.allow_times above 0 and reload the agent, or kill -9 mysqld";
/// Prefixes of account statements.
const ACCOUNT_STATEMENTS: [&str; 10] = [
    "CREATE USER",
    "ALTER USER",
    "DROP USER",
    "RENAME USER",
    "CREATE ROLE",
    "DROP ROLE",
    "GRANT ",
    "REVOKE ",
    "SET PASSWORD",
    "SET DEFAULT ROLE",
];

/// Session states in which the agent's write can block on a healthy server, with their explanations.
const BENIGN_STATES: [(&str, &str); 7] = [
    ("Waiting for semi-sync ACK", NO_ACKNOWLEDGEMENT),
    ("Waiting for global read lock", "a global read lock (FLUSH TABLES WITH READ LOCK, a backup)"),
    ("Waiting for commit lock", "a global read lock (FLUSH TABLES WITH READ LOCK, a backup)"),
    ("Waiting for table flush", "FLUSH TABLES (a backup)"),
    ("Waiting for schema metadata lock", "DDL on the heartbeat schema"),
    ("Waiting for backup lock", "LOCK INSTANCE FOR BACKUP"),
    ("Waiting for table metadata lock", "a lock on the heartbeat table (LOCK TABLES, or DDL on it)"),
];

/// Returns a benign explanation for a session state. There is none for a full disk or a hung storage engine.
pub fn benign_explanation(state: &str) -> Option<&'static str> {
    BENIGN_STATES.iter().find(|(start, _)| state.starts_with(start)).map(|(_, explanation)| *explanation)
}

pub fn describe_ack_wait(sessions: &[Session]) -> String {
    // Match the statement. Behind another blocked commit, its state is just `waiting for handler commit`.
    match sessions.iter().any(Session::changes_accounts) {
        true => format!("{NO_ACKNOWLEDGEMENT}; {LOGINS_BLOCKED}"),
        false => NO_ACKNOWLEDGEMENT.to_owned(),
    }
}

impl Session {
    /// Whether this is an account statement. Never print its text, which may contain a password.
    fn changes_accounts(&self) -> bool {
        let statement = self.statement.to_ascii_uppercase();
        self.command == "Query" && ACCOUNT_STATEMENTS.iter().any(|prefix| statement.starts_with(prefix))
    }

    pub fn waits_for_ack(&self) -> bool {
        self.state.starts_with(BENIGN_STATES[0].0)
    }

    /// Whether this is a server thread, a dump thread or an unfinished login. These never count as blockers.
    pub fn is_system(&self) -> bool {
        matches!(self.user.as_str(), "system user" | "event_scheduler" | "unauthenticated user")
            || matches!(self.command.as_str(), "Daemon" | "Binlog Dump" | "Binlog Dump GTID" | "Register Replica")
    }

    /// Whether this session has held a lock that blocks read-only for over a second. Ordinary statements finish sooner.
    pub fn is_long_blocker(&self) -> bool {
        self.holds_lock && !self.is_system() && self.seconds >= 2
    }

    pub fn describe_with_duration(&self) -> String {
        format!("{} (for {} s)", self.describe(), self.seconds)
    }

    fn describe(&self) -> String {
        let activity = match (self.state.as_str(), self.statement.as_str()) {
            ("", "") => "idle in a transaction or holding locks".to_owned(),
            (state, "") => state.to_owned(),
            _ if self.changes_accounts() => "an account statement".to_owned(),
            (_, statement) => statement.to_owned(),
        };
        format!("session {} of {}: {activity}", self.id, self.user)
    }
}

/// Lists all other sessions. Reads only `performance_schema`, so their locks cannot block it.
pub async fn sessions(conn: &mut LazyConnection, limit: Duration) -> Result<Vec<Session>, MysqlError> {
    // Each index lookup in performance_schema scans the table, which is quadratic in a join. A hash join is linear.
    let sql = "SELECT p.ID = CONNECTION_ID() AS own, p.ID AS id, p.USER AS user, p.COMMAND AS command, p.STATE AS state, \
         p.TIME AS seconds, LEFT(p.INFO, 120) AS statement, \
         t.THREAD_ID IN (SELECT l.OWNER_THREAD_ID FROM performance_schema.metadata_locks l USE INDEX () \
         WHERE l.LOCK_STATUS = 'GRANTED' AND l.OBJECT_TYPE IN ('GLOBAL', 'COMMIT')) AS holds_lock \
         FROM performance_schema.processlist p USE INDEX () \
         JOIN performance_schema.threads t USE INDEX () ON t.PROCESSLIST_ID = p.ID";
    let (own, others): (Vec<Row>, Vec<Row>) =
        conn.rows(sql, limit).await?.into_iter().partition(|row| row.is_on("own"));
    // Mistaking this for an empty list could let unacknowledged commits return OK (`docs/hazards.md#8-clean-shutdown`,
    // `docs/hazards.md#10-released-commits`).
    if own.is_empty() {
        return Err(MysqlError::NoProcessList { at: conn.target().location().to_string() });
    }
    Ok(others.iter().map(session).collect())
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

fn session(row: &Row) -> Session {
    Session {
        id: row.number("id").unwrap_or(0),
        user: row.text_or_empty("user"),
        command: row.text_or_empty("command"),
        state: row.text_or_empty("state"),
        holds_lock: row.is_on("holds_lock"),
        seconds: row.number("seconds").unwrap_or(0),
        statement: row.text_or_empty("statement").split_whitespace().collect::<Vec<_>>().join(" "),
    }
}

/// Describes up to three lock holders that are not waiting themselves. Empty if there are none.
pub fn describe_holders(sessions: &[Session]) -> String {
    let is_holder =
        |session: &&Session| session.holds_lock && !session.is_system() && !session.state.starts_with("Waiting for");
    sessions.iter().filter(is_holder).take(3).map(Session::describe).collect::<Vec<_>>().join("; ")
}

/// Describes the likely blockers for an error message.
pub fn describe(sessions: &[Session]) -> String {
    let waits: Vec<_> = sessions.iter().filter(|session| session.waits_for_ack()).collect();
    if !waits.is_empty() {
        return format!("{} commit(s) waiting for a semi-sync acknowledgement", waits.len());
    }
    let busy = |session: &&Session| !session.is_system() && (session.holds_lock || session.command == "Query");
    let names: Vec<_> = sessions.iter().filter(busy).take(5).map(Session::describe).collect();
    if names.is_empty() { "no blocking session found".into() } else { names.join("; ") }
}

/// Kills the sessions with these ids. Ignores those that have ended already.
pub(crate) async fn end_sessions(conn: &mut LazyConnection, ids: Vec<u64>) -> Result<(), MysqlError> {
    for id in ids {
        match conn.run(&format!("KILL {id}"), STATEMENT_TIMEOUT).await {
            Err(MysqlError::Server { code: code::NO_SUCH_THREAD, .. }) => {}
            other => other?,
        }
    }
    Ok(())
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

    #[test]
    fn waiting_account_statement_is_described_without_its_text() {
        let session = |state: &str, statement: &str| Session {
            id: 1,
            user: "root".into(),
            command: "Query".into(),
            state: state.into(),
            holds_lock: true,
            seconds: 0,
            statement: statement.into(),
        };
        let account = session("waiting for handler commit", "create user late IDENTIFIED BY 'secret'");
        let commit = session("Waiting for semi-sync ACK from replica", "INSERT INTO grants VALUES (1)");
        let message = describe_ack_wait(&[commit.clone(), account.clone()]);
        assert!(
            message.starts_with(NO_ACKNOWLEDGEMENT) && message.contains("logins") && !message.contains("secret"),
            "{message}"
        );
        assert_eq!(describe_ack_wait(&[commit]), NO_ACKNOWLEDGEMENT);
        assert_eq!(describe(&[account]), "session 1 of root: an account statement");
    }

    #[test]
    fn system_threads_are_never_reported() {
        let session = |user: &str, command: &str| Session {
            id: 1,
            user: user.into(),
            command: command.into(),
            state: String::new(),
            holds_lock: true,
            statement: "SELECT 1".into(),
            seconds: 0,
        };
        let all = [session("repl", "Binlog Dump GTID"), session("event_scheduler", "Daemon"), session("app", "Sleep")];
        assert_eq!(describe(&all), "session 1 of app: SELECT 1");
    }

    #[test]
    fn distinguishes_long_lock_holders_from_short_writes() {
        let session = |command: &str, state: &str, seconds| Session {
            id: 7,
            user: "app".into(),
            command: command.into(),
            state: state.into(),
            holds_lock: true,
            statement: String::new(),
            seconds,
        };
        assert!(
            session("Sleep", "", 2).is_long_blocker() && session("Query", "copy to tmp table", 60).is_long_blocker()
        );
        // A TIME of 1 can mean anything from 0 to 2 seconds.
        assert!(
            !session("Query", "updating", 1).is_long_blocker()
                && !session("Binlog Dump GTID", "", 60).is_long_blocker()
        );
        assert!(!Session { holds_lock: false, ..session("Sleep", "", 60) }.is_long_blocker());
        assert_eq!(
            session("Sleep", "", 60).describe_with_duration(),
            "session 7 of app: idle in a transaction or holding locks (for 60 s)"
        );
        let all = [session("Query", "Waiting for global read lock", 60), session("Sleep", "", 3)];
        assert_eq!(describe_holders(&all), "session 7 of app: idle in a transaction or holding locks");
    }
}

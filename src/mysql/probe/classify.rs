//! Interprets the errors and waits of a probe's statements.

use crate::mysql::connection::error::{MysqlError, code};
use crate::mysql::fencing::containment::READ_ONLY;
use crate::mysql::sessions::blockers::{self, Session, benign_explanation};
use mysql_ha_core::health::detector::Outcome;
use mysql_ha_core::model::message::Message;

/// The explanation for a lock wait timeout or deadlock.
const ROW_LOCK: &str = "a lock on the heartbeat row or table";
/// The explanation while a fence's statement is pending.
const FENCE: &str = "a fence is waiting to make the server read-only";

/// Why a probe write is blocked, according to the process list.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// Another session holds a lock.
    Lock(&'static str),
    /// An acknowledgement is missing, for this write or for one before it.
    Acknowledgement,
    /// No benign cause was found. Contains the session's state.
    Server(String),
}

/// Finds out why the probe write whose statement starts with `prefix` is waiting.
pub(super) fn cause(sessions: &[Session], prefix: &str) -> Cause {
    let own_session = sessions
        .iter()
        .find(|session| session.agent_statement.starts_with(prefix));
    let own_state = own_session.map_or("not in the process list", |session| session.state.as_str());

    if let Some(lock) = benign_explanation(own_state) {
        let is_fence_pending = sessions.iter().any(|session| session.agent_statement == READ_ONLY);
        if is_fence_pending && own_session.is_some_and(Session::waits_for_read_lock) {
            return Cause::Lock(FENCE);
        }
        if !own_session.is_some_and(Session::waits_for_ack) {
            return Cause::Lock(lock);
        }
    }

    if sessions.iter().any(Session::waits_for_ack) {
        return Cause::Acknowledgement;
    }
    Cause::Server(own_state.to_owned())
}

/// Appends the lock holders to the description of a lock.
pub(super) fn with_holders(by: &str, sessions: &[Session]) -> Message {
    match blockers::describe_holders(sessions).as_str() {
        "" => Message::new(by),
        holders => Message::new(holders).context(by),
    }
}

/// Whether the error reports full or broken storage. Other errors, such as a shortage of memory, can be caused by load.
pub(super) fn is_storage_error(error: &MysqlError) -> bool {
    // EE_WRITE, ER_DISK_FULL, ER_ERROR_ON_WRITE, ER_GET_ERRNO, ER_RECORD_FILE_FULL, ER_ERROR_DURING_COMMIT,
    // ER_BINLOG_LOGGING_IMPOSSIBLE, ER_INNODB_READ_ONLY, ER_INNODB_FORCED_RECOVERY, ER_DISK_FULL_NOWAIT.
    matches!(
        error.code(),
        Some(3 | 1021 | 1026 | 1030 | 1114 | 1180 | 1598 | 1874 | 1881 | 3675)
    )
}

/// Whether the server has answered. An error message is an answer too.
pub(super) fn is_answer<T>(result: Option<&Result<T, MysqlError>>) -> bool {
    match result {
        Some(Ok(_)) => true,
        Some(Err(error)) => !error.is_unanswered(),
        None => false,
    }
}

/// Returns the outcome for a server that denies the agent access, or `None` for any other error. A refusal never causes
/// a failover.
pub(super) fn refusal(error: &MysqlError) -> Option<Outcome> {
    let why = match error {
        MysqlError::AccessDenied { .. } | MysqlError::TooManyConnections { .. } | MysqlError::Tls { .. } => {
            error.message()
        }
        _ if error.is_denied() => error
            .message()
            .with_hint("grant the privileges in packaging/grants.sql"),
        _ => return None,
    };

    Some(Outcome::Refused {
        why,
        login_denied: matches!(error, MysqlError::AccessDenied { .. }),
    })
}

/// Classifies a failed heartbeat write.
pub(super) fn write_error_outcome(error: &MysqlError) -> Outcome {
    let why = error.message().context("cannot write the heartbeat");
    match error {
        // The server became read-only. The controller learns that from the facts.
        MysqlError::ReadOnly { .. } => Outcome::Success,
        // The connection was killed, but the server responds. The next probe reconnects.
        MysqlError::Lost { .. } => Outcome::Success,
        // The query was killed, or the table was dropped, which the next facts will show.
        _ if error.code() == Some(code::INTERRUPTED) || error.is_missing_table() => Outcome::Success,
        _ if error.is_lock_wait() => Outcome::Blocked { by: ROW_LOCK.into() },
        _ if is_storage_error(error) => Outcome::Failure { why },
        _ if error.is_unanswered() => Outcome::Stalled { why },
        // A successor would usually give the same answer, as it does for a read-only schema or a trigger.
        _ => refusal(error).unwrap_or(Outcome::Rejected { why }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT_SQL: &str = "REPLACE INTO `mysql_ha`.heartbeat";

    fn session(statement: &str, state: &str) -> Session {
        Session {
            state: state.into(),
            agent_statement: statement.into(),
            ..Session::default()
        }
    }

    #[test]
    fn earlier_commit_waiting_for_an_ack_explains_the_wait() {
        let sessions = [
            session("COMMIT", "Waiting for semi-sync ACK from replica"),
            session(HEARTBEAT_SQL, "waiting for handler commit"),
        ];
        assert!(matches!(cause(&sessions, HEARTBEAT_SQL), Cause::Acknowledgement));
    }

    #[test]
    fn own_lock_wait_takes_precedence_over_ack_waits() {
        let sessions = [
            session("COMMIT", "Waiting for semi-sync ACK from replica"),
            session(HEARTBEAT_SQL, "Waiting for global read lock"),
        ];
        assert!(matches!(cause(&sessions, HEARTBEAT_SQL), Cause::Lock(_)));
    }

    #[test]
    fn lock_waits_of_others_do_not_explain_the_wait() {
        let sessions = [
            session("INSERT", "Waiting for table metadata lock"),
            session(HEARTBEAT_SQL, "waiting for handler commit"),
        ];
        assert_eq!(
            cause(&sessions, HEARTBEAT_SQL),
            Cause::Server("waiting for handler commit".into())
        );
    }

    #[test]
    fn full_disk_is_an_engine_failure_but_a_missing_privilege_is_not() {
        let server = |code| MysqlError::Server {
            at: "s".into(),
            code,
            message: "x".into(),
        };
        assert!(
            is_storage_error(&server(1114)) && matches!(write_error_outcome(&server(1114)), Outcome::Failure { .. })
        );
        // Out of memory, too many concurrent transactions, a read-only schema, a trigger's SIGNAL, a future code.
        for code in [1041, 1637, 3989, 1644, 60_000] {
            assert!(matches!(write_error_outcome(&server(code)), Outcome::Rejected { .. }));
        }
        for code in [1142, 1227] {
            assert!(
                !is_storage_error(&server(code))
                    && matches!(write_error_outcome(&server(code)), Outcome::Refused { .. })
            );
        }
    }
}

//! Decides which clients a fence leaves connected (`fencing.kill_connections`, `fencing.spare_users`).
//!
//! Normally `offline_mode` disconnects the clients. It is skipped if some are spared and read-only succeeded without
//! escalation, except in these cases:
//!
//! - XA is in use. Read-only allows `XA COMMIT` of an earlier transaction, so only CONNECTION_ADMIN sessions stay. The
//!   check runs after read-only takes effect, when new XA transactions cannot write.
//! - The fence cannot be recorded in a file ([`crate::mysql::fencing::fence::Fence::mark`]). A restarted agent would
//!   mistake read-only for an operator's change and never enable writes (rule `PrimaryReadOnly`).
//! - There are too many clients to kill individually in time.

use tokio::time::{Instant, timeout_at};

use super::blockers::{self, Session};
use super::xa;
use crate::mysql::connection::LazyConnection;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::queries::Queries;

/// The clients that an unblocked fence disconnects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DisconnectPolicy {
    /// All that `offline_mode` disconnects.
    All,
    /// All but `fencing.spare_users`.
    ExceptSpareUsers,
    Nobody,
}

impl DisconnectPolicy {
    pub(crate) fn new(kill_connections: bool, spare_users: &[String]) -> Self {
        if !kill_connections {
            Self::Nobody
        } else if spare_users.is_empty() {
            Self::All
        } else {
            Self::ExceptSpareUsers
        }
    }

    /// Kills the selected clients of a read-only server by `end`. Returns whether `offline_mode` can be skipped, which
    /// is not the case after an error or a timeout.
    pub(crate) async fn try_without_offline_mode(
        self,
        conn: &mut LazyConnection,
        spare_users: &[String],
        end: Instant,
    ) -> bool {
        let result = timeout_at(end, self.kill_individually(conn, spare_users, end)).await;
        matches!(result, Ok(Ok(true)))
    }

    /// Kills the selected clients. Returns false, without killing any, if the policy or XA requires `offline_mode`.
    async fn kill_individually(
        self,
        conn: &mut LazyConnection,
        spare_users: &[String],
        end: Instant,
    ) -> Result<bool, MysqlError> {
        if self == Self::All || xa::is_used(conn).await? {
            return Ok(false);
        }

        if self == Self::ExceptSpareUsers {
            let mut clients = blockers::sessions(conn, end.saturating_duration_since(Instant::now())).await?;
            clients.retain(|session| !session.is_system && !is_exempt(session, conn.target().user(), spare_users));
            conn.kill(clients.iter().map(|session| session.id).collect()).await?;
        }
        Ok(true)
    }
}

/// Returns whether the session belongs to the agent or a user in `spare_users`.
pub(crate) fn is_exempt(session: &Session, agent_user: &str, spare_users: &[String]) -> bool {
    session.user == agent_user || spare_users.contains(&session.user)
}

//! Why a session ends (`docs/reference/sessions.md#why-a-session-was-closed`).

use mysql_ha_topology::model::message::Message;
use strum::EnumMessage;

use super::wire::ErrorPacket;

/// Why a session cannot move. The names are the values of the metric's `reason` label, and the comments are the default
/// descriptions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumMessage, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Reason {
    /// it is in a transaction, or has run SET TRANSACTION for the next one
    Transaction,
    /// it holds a table lock or a user lock
    Lock,
    /// it has an open cursor or pending long data
    Cursor,
    /// its statement ran for longer than route.drain
    RunningStatement,
    /// it may have a temporary table
    TemporaryTable,
    /// it has changed a session tracker, `profiling` or `optimizer_trace`, or has over 8 MB of prepared statements
    Unsupported,
    /// it may have user variables that the router has not seen, such as a stored program's
    UserVariables,
    /// it asked for the row count or warnings of a statement on its previous server
    Diagnostics,
    /// the server's answer about its state was incomplete
    Failed,
    /// the login failed
    Login,
    /// no server was available
    NoServer,
}

/// Why a session ends.
#[derive(Debug, thiserror::Error)]
pub(super) enum End {
    /// Either side disconnected or broke the protocol, or the server is gone.
    #[error(transparent)]
    Disconnected(#[from] std::io::Error),
    /// The session cannot move. The message is for the log and the client.
    #[error("{1}")]
    Unmovable(Reason, Message),
}

impl Reason {
    /// Returns the end of a session for this reason, with `description` in place of the default one.
    pub(super) fn because(self, description: impl ToString) -> End {
        End::Unmovable(self, Message::new(description.to_string()))
    }
}

impl From<Reason> for End {
    fn from(reason: Reason) -> Self {
        let description = reason.get_documentation().unwrap_or_default();
        let mut message = Message::new(description.trim().replace('\n', " "));

        if reason == Reason::UserVariables {
            message = message.with_hint("grant the account SELECT on `performance_schema.user_variables_by_thread`");
        }
        Self::Unmovable(reason, message)
    }
}

impl From<ErrorPacket> for End {
    fn from(error: ErrorPacket) -> Self {
        Reason::Failed.because(error)
    }
}

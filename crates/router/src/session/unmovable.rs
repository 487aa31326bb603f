//! Why a session is closed instead of moved (`docs/sessions.md#why-a-session-was-closed`).

use super::wire::ErrorPacket;

/// Why a session cannot move. The names are the values of the metric's `reason` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Reason {
    Transaction,
    Lock,
    Cursor,
    RunningStatement,
    TemporaryTable,
    /// State that the router cannot read, such as that of `HANDLER` or of a `SET` in a stored program.
    Unsupported,
    UserVariables,
    Diagnostics,
    /// The state could not be read or restored.
    Failed,
    Login,
    NoServer,
}

/// A reason, and a description for the log and the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Unmovable(pub(super) Reason, pub(super) String);

impl From<Reason> for Unmovable {
    fn from(reason: Reason) -> Self {
        let text = match reason {
            Reason::Transaction => "it has begun or configured a transaction",
            Reason::Lock => "it may hold a lock",
            Reason::Cursor => "it has an open cursor or pending long data",
            Reason::RunningStatement => "its statement ran for longer than route.drain",
            Reason::TemporaryTable => "it has created a temporary table",
            Reason::Unsupported => "it has used HANDLER, PREPARE, a resource group or a replication variable",
            Reason::UserVariables => {
                "it may have user variables that the router has not seen, such as a stored program's; \
                 hint: grant the account SELECT on performance_schema.user_variables_by_thread"
            }
            Reason::Diagnostics => "it asked for the row count or warnings of a statement on its previous server",
            Reason::Failed => "the server's answer about its state was incomplete",
            Reason::Login => "the login failed",
            Reason::NoServer => "no server was available",
        };
        Self(reason, text.to_owned())
    }
}

impl From<ErrorPacket> for Unmovable {
    fn from(error: ErrorPacket) -> Self {
        Self(Reason::Failed, error.to_string())
    }
}

impl From<std::io::Error> for Unmovable {
    fn from(error: std::io::Error) -> Self {
        Self(Reason::Failed, error.to_string())
    }
}

//! Turns TLS on for a channel that replicates in clear text. The channel keeps it when its source changes.

use super::available::Available;
use super::retry_options::may_reconnect;
use crate::decision::Outcome;
use crate::model::action::{MysqlAction, MysqlKind};
use crate::model::facts::IoThread;
use crate::model::reason::Reason;
use crate::model::records::{AgentRecord, Role};
use crate::retry;

/// Returns whether the channel should be encrypted, and restarting its IO thread now risks nothing.
pub(super) fn is_due(server: Available<'_>) -> bool {
    let ctx = server.ctx;
    let Some(channel) = ctx.channel().filter(|channel| channel.lacks_tls_options) else {
        return false;
    };
    if !ctx.view.config.encrypts_replication || !ctx.attempts(MysqlKind::EncryptChannel).is_due(retry::ENCRYPT_CHANNEL)
    {
        return false;
    }

    // Any member may become the source.
    let agents = &ctx.view.snapshot.agents;
    let source = agents.get(server.upstream.name);
    let source_offers_tls = source.and_then(|agent| offers_tls(&agent.record)) == Some(true);
    let any_lacks_tls = agents.values().any(|agent| offers_tls(&agent.record) == Some(false));
    if !source_offers_tls || any_lacks_tls {
        return false;
    }

    channel.sql_running && channel.io == IoThread::Yes && may_reconnect(server, channel)
}

/// Returns whether an agent's server accepts TLS, or `None` if the agent has not read that yet.
fn offers_tls(agent: &AgentRecord) -> Option<bool> {
    let source = &agent.server.as_ref()?.rehearsals.as_ref()?.source;
    let has_been_read = !source.compression.is_empty();
    has_been_read.then_some(source.offers_tls)
}

/// Turns TLS on.
pub(super) fn encrypt(server: Available<'_>) -> Outcome {
    let text = format!("replicating from {}; turning TLS on", server.upstream.name);
    Outcome::wait(Role::Replica, Reason::Repointing, text).mysql(MysqlAction::EncryptChannel)
}
